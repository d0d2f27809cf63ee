"""The style of all plots: SVG, and colours that colour-blind readers can distinguish.

    figure, (left, right) = style.panels(2)
    left.plot(x, y)
    style.save(figure, folder / "convergence.svg")

The colours are those of Okabe and Ito ("Color Universal Design", 2008), in an order in which
neighbours also differ in lightness. matplotlib takes a second to import, so it is imported only
when something is drawn.
"""

import math
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import StringIO
from pathlib import Path
from textwrap import fill
from types import ModuleType
from typing import Any

BLUE, VERMILION, GREEN, PURPLE = "#0072B2", "#D55E00", "#009E73", "#CC79A7"
ORANGE, SKY, GREY, BLACK = "#E69F00", "#56B4E9", "#777777", "#000000"
CYCLE = (BLUE, VERMILION, GREEN, PURPLE, ORANGE, SKY, BLACK)
MARKERS = "osD^vPXp<"
DASHES = ((), (4, 1.5), (1, 1.2), (5, 1.2, 1, 1.2), (2.2, 1.2), (4, 1, 1, 1, 1, 1))
"""the patterns of lines, which also tell them apart in black and white"""
SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")

STYLE: dict[str, Any] = {
    "figure.facecolor": "white",
    "figure.dpi": 100,
    "figure.constrained_layout.use": False,  # see `fix_layout`
    "figure.autolayout": False,
    "font.family": "sans-serif",
    "font.size": 10,
    "axes.titlesize": 11,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": "#e5e5e5",
    "grid.linewidth": 0.8,
    "axes.axisbelow": True,
    "lines.linewidth": 1.8,
    "lines.markersize": 5,
    "legend.frameon": False,
    "legend.fontsize": 9,
    "text.parse_math": False,  # labels contain names that users choose, which may have a $
    "svg.fonttype": "none",
    "svg.hashsalt": "decent",
    "path.simplify_threshold": 0.3,
}
PAPER: dict[str, Any] = {
    **dict.fromkeys(("font.size", "legend.fontsize"), 8),
    **dict.fromkeys(("xtick.labelsize", "ytick.labelsize"), 7.5),
    **dict.fromkeys(("axes.linewidth", "xtick.major.width", "ytick.major.width"), 0.6),
    "axes.titlesize": 8.5,
    "axes.titleweight": "bold",
    "grid.linewidth": 0.5,
    "lines.linewidth": 1.3,
    "savefig.dpi": 300,
    "pdf.fonttype": 42,  # TrueType: publishers refuse the default, Type 3
    "svg.fonttype": "path",  # looks the same without the font
}
"""the changes to `STYLE` for a figure that is printed at its own size"""
FORMATS: dict[str, dict[str, None]] = {
    ".svg": {"Date": None, "Creator": None},
    ".pdf": {"CreationDate": None, "Creator": None, "Producer": None},
    ".png": {"Software": None},
}
"""the suffixes of figures → the metadata that are left out, so that files are reproducible"""


@contextmanager
def use_plot_style(changes: dict[str, Any] | None = None) -> Iterator[None]:
    """Apply the style, with these `changes`, to all plots in a `with` block."""
    from cycler import cycler

    look: Any = {**STYLE, "axes.prop_cycle": cycler(color=CYCLE), **(changes or {})}
    with _import_matplotlib().rc_context(look):
        yield


def _import_matplotlib() -> ModuleType:
    """Import matplotlib, even if MPLBACKEND names a backend that only a notebook's kernel has."""
    backend = os.environ.pop("MPLBACKEND", None) if "matplotlib" not in sys.modules else None
    try:
        import matplotlib
    finally:
        if backend is not None:
            os.environ["MPLBACKEND"] = backend
    if backend:
        with suppress(ValueError):  # for the plots of the program that calls decent
            matplotlib.rcParams["backend"] = backend
    return matplotlib


def panels(columns: int, rows: int = 1, width: float = 4.2, height: float = 3.3) -> tuple[Any, Any]:
    """Return a figure and its axes, as `pyplot.subplots` does; sizes are in inches per panel.

    pyplot does not know the figure, so the backend and the figures of a notebook stay as they are.
    """
    from matplotlib.backends.backend_svg import FigureCanvasSVG
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width * columns, height * rows), layout="constrained")
    FigureCanvasSVG(figure)
    return figure, figure.subplots(rows, columns)


def colour_of(number: int) -> str:
    """Return the colour of the line with this number. They repeat when all are used."""
    return CYCLE[number % len(CYCLE)]


def legend_above(axes: Any) -> None:
    """Put the legend above a figure's only axes, where it has the whole width and hides no data."""
    handles, labels = axes.get_legend_handles_labels()
    if labels:
        columns = max(1, 54 // (max(map(len, labels)) + 7))  # characters in a row
        labels = [fill(each, 44) for each in labels]
        axes.figure.legend(handles, labels, loc="outside upper center", ncols=columns)


def make_logarithmic(axes: Any, name: str) -> None:
    """Make the axis "x" or "y" logarithmic, with several labelled marks however short it is."""
    from matplotlib.ticker import LogLocator, NullFormatter

    getattr(axes, f"set_{name}scale")("log", nonpositive="mask")
    axis = getattr(axes, f"{name}axis")
    low, high = getattr(axes, f"get_{name}lim")()
    if high / low < 500:
        axis.set_major_locator(LogLocator(subs=(1, 2, 5) if high / low < 30 else (1, 3)))
    is_plain = high / low < 500 or 1e-3 < low < high < 1e5
    axis.set_major_formatter("{x:g}" if is_plain else format_power_of_ten)
    axis.set_minor_formatter(NullFormatter())


def format_power_of_ten(value: float, position: int | None = None) -> str:
    """Return the label of a mark on a logarithmic axis, such as 10⁻³."""
    exponent = round(math.log10(value))
    if not math.isclose(value, 10.0**exponent):
        return f"{value:g}"
    return "10" + str(exponent).translate(SUPERSCRIPTS)


def fix_layout(figure: Any) -> None:
    """Arrange the panels for good. With a layout engine, even "none", each file is drawn twice."""
    with suppress(ValueError):  # as in matplotlib's own drawing
        figure.get_layout_engine().execute(figure)
    figure.set_layout_engine(None)  # the style's engine, and it has none


def save(figure: Any, path: Path, suffix: str = ".svg") -> None:
    """Write the figure in one of the `FORMATS`. The same figure always gives the same bytes."""
    figure.savefig(path, format=suffix[1:], metadata=FORMATS[suffix])


def figure_to_svg(figure: Any, name: str) -> str:
    """Return the figure as SVG for an HTML page, as wide as its container.

    The background is transparent; black becomes the text colour of the page, and the grid gets the
    page's --line colour. Each id in the SVG starts with `name`, so that several fit on one page.
    """
    fix_layout(figure)
    text = StringIO()
    plain = dict.fromkeys(("Date", "Creator", "Format", "Type"))
    figure.savefig(text, format="svg", metadata=plain, transparent=True)
    _, start, svg = text.getvalue().partition("<svg ")
    svg = re.sub(r' (?:width|height)="[\d.]+pt"', "", start + svg, count=2)
    svg = re.sub(r'( id="|href="#|url\(#)', rf"\g<1>{name}-", svg)
    return svg.replace(BLACK, "currentColor").replace(STYLE["grid.color"], "var(--line)")
