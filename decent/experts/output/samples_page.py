"""Make the page about samples of an ensemble: which expert drew each, and when."""

from base64 import b64encode
from collections.abc import Mapping
from typing import Any

import numpy as np

from decent.observe import style
from decent.observe.formatting import format_count, make_label_table
from decent.observe.report import markup
from decent.observe.report.measures import Plot

SETTINGS = "strategy", "method", "steps", "guidance", "seed", "label", "text", "seconds"


def render_samples_page(
    name: str,
    description: str,
    metadata: Mapping[str, Any],
    leaders: np.ndarray[Any, Any],
    drawn: Mapping[int, tuple[int, bytes]],
) -> str:
    """Return the page as HTML.

    `leaders` [samples, parts] is the expert with the most weight in each part of the way from noise
    to data. `drawn` has for each expert how many samples it led most of the time, and these as PNG;
    the PNG is empty if they are not images.
    """
    settings = {key: str(metadata[key]) for key in SETTINGS if metadata.get(key) is not None}
    parts = [
        markup.html_paragraph(description),
        markup.html_table(make_label_table(settings)),
        markup.html_plots([_plot_leading_experts(leaders)]),
    ]
    for k, (number, png) in drawn.items():
        parts.append(f"<h2>Mostly drawn by expert {k}: {format_count(number, 'sample')}</h2>\n")
        if png:
            data = f"data:image/png;base64,{b64encode(png).decode()}"
            parts.append(f'<img alt="" src="{data}">\n')
    return markup.html_document(name, "".join(parts))


def _plot_leading_experts(leaders: np.ndarray[Any, Any]) -> Plot:
    def draw(axes: Any) -> None:
        from matplotlib import colormaps
        from matplotlib.colors import to_rgb
        from matplotlib.patches import Patch

        last = int(leaders.max())
        if last < len(style.CYCLE):
            colours: Any = style.CYCLE
        else:
            colours = [colormaps["tab20"](k % 20)[:3] for k in range(last + 1)]
        rows = leaders[np.lexsort(leaders.T)]  # by the expert that led at the end
        image = np.ones((*leaders.shape, 3))
        for k in range(last + 1):
            image[rows == k] = to_rgb(colours[k])
        axes.imshow(image, aspect="auto", interpolation="nearest", extent=(1, 0, len(leaders), 0))
        marks = [Patch(color=colours[k], label=f"expert {k}") for k in np.unique(leaders)]
        axes.legend(handles=marks, loc="center left", bbox_to_anchor=(1, 0.5))
        axes.set(xlabel="time, from noise at 1 to data at 0", ylabel="samples")
        axes.grid(visible=False)

    caption = "A row for each sample. The colour is the expert with the most weight at that time."
    return Plot("Which expert drew each sample", caption, draw)
