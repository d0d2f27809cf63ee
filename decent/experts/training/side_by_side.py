"""Draw the samples of several models next to each other, from the same noise.

Each model has a panel. A row has one class or one caption, if the models get any.
"""

import textwrap
import warnings
from collections.abc import Mapping, Sequence
from io import BytesIO

import numpy as np
import torch
from torch import Tensor

from decent.experts.data.sources import CLASS_NAMES
from decent.experts.folder.partition import Partition
from decent.experts.folder.store import Pipeline
from decent.experts.model.flow import Model
from decent.experts.output import picture_grid
from decent.experts.training.quality import draw_decoded
from decent.observe import style

ROWS = 10
"""the most rows of a panel"""
COLUMNS = 6
IMAGE_INCHES = 0.5
NAME_WIDTH = 24
"""characters in a line of a row's name"""


def draw_panels(
    divided: Partition, pipeline: Pipeline, models: Mapping[str, Model]
) -> tuple[list[str], dict[str, Tensor]]:
    """Return the names of the rows, and each model's images [rows · COLUMNS, *S], row by row."""
    names, conditions = _rows(divided, pipeline)
    if conditions is not None:
        conditions = conditions.repeat_interleave(COLUMNS, 0)
    count = len(names) * COLUMNS
    return names, {
        title: draw_decoded(model, count, conditions, pipeline.latent, pipeline.settings)
        for title, model in models.items()
    }


def _rows(divided: Partition, pipeline: Pipeline) -> tuple[list[str], Tensor | None]:
    """Return the name and the condition of each row."""
    if divided.manifest.text and divided.data.texts is not None:
        samples = _evenly_spaced(len(divided.data))
        texts = [divided.data.texts[k] for k in samples]
        captions = [each.decode() if isinstance(each, bytes) else str(each) for each in texts]
        return [each.partition("\n")[0] for each in captions], divided.labels(np.array(samples))
    if not pipeline.labels:
        return [""] * COLUMNS, None
    every = [*pipeline.labels.items()]
    shown = dict(every[k] for k in _evenly_spaced(len(every)))
    known = dict(enumerate(CLASS_NAMES.get(divided.manifest.source, ())))
    names = [known.get(label, name) for name, label in shown.items()]
    return names, torch.tensor([*shown.values()])


def _evenly_spaced(count: int) -> list[int]:
    """Return at most `ROWS` of the numbers below `count`."""
    rows = min(count, ROWS)
    return [k * count // rows for k in range(rows)]


def panels_as_png(names: Sequence[str], panels: Mapping[str, Tensor]) -> bytes:
    """Return the result of `draw_panels` as one picture, with titles and the names of the rows."""
    height = next(iter(panels.values())).shape[-2]
    middles = [k * (height + picture_grid.GAP) + height / 2 for k in range(len(names))]
    labels = [textwrap.fill(name, NAME_WIDTH, max_lines=2, placeholder="…") for name in names]
    png = BytesIO()
    with style.use_plot_style({"text.parse_math": False}), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # such letters are drawn as boxes
        figure, _ = style.panels(
            len(panels), width=(COLUMNS + 1) * IMAGE_INCHES, height=(len(names) + 1) * IMAGE_INCHES
        )
        for axes, (title, images) in zip(figure.axes, panels.items(), strict=True):
            pixels = picture_grid.grid(images, COLUMNS).expand(-1, -1, 3)
            axes.imshow(pixels.numpy(), interpolation="nearest")
            axes.set(title=title, xticks=[], yticks=[], frame_on=False)
            axes.grid(visible=False)
        figure.axes[0].set_yticks(middles, labels)
        figure.axes[0].tick_params(length=0)
        dpi = max(height, picture_grid.SEEN) / IMAGE_INCHES
        figure.savefig(png, format="png", dpi=dpi, bbox_inches="tight", facecolor="white")
    return png.getvalue()
