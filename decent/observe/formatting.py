"""Helpers for tables and words in the terminal."""

import math
from collections.abc import Mapping, Sequence
from itertools import chain, repeat

from rich import box
from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

ABSENT = "–"
"""what a cell shows if its value is unknown"""
TEXTS = "state", "arguments"
"""the headings of columns that are aligned left"""
Row = Mapping[str, RenderableType]
"""heading → cell"""


def make_table(*headings: str, gap: int = 2) -> Table:
    """Return an empty table whose first column is aligned left, the others right."""
    table = Table(
        box=box.SIMPLE_HEAD,
        padding=(0, gap, 0, 0),
        pad_edge=False,
        show_edge=False,
        header_style="dim",
    )
    for column, heading in enumerate(headings):
        table.add_column(heading, justify="right" if column else "left", no_wrap=True)
    return table


def status_table(
    rows: Sequence[Row], styles: Sequence[str] = (), hidden: int = 0, gap: int = 2
) -> Table:
    """Return a table of workers, machines or networks, which leaves out `hidden` further rows."""
    table = make_table(*rows[0] if rows else (), gap=gap)
    for column in table.columns:
        if column.header in TEXTS:
            column.justify = "left"
    for row, style in zip(rows, chain(styles, repeat("")), strict=False):
        table.add_row(*row.values(), style=style)
    if hidden > 0:
        table.add_row(f"… and {hidden} more", style="dim")
    return table


def make_label_table(rows: Mapping[str, str | Text]) -> Table:
    """Return a table of labels and their values, without headings."""
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="dim", no_wrap=True)
    table.add_column()
    for label, value in rows.items():
        table.add_row(label, value)
    return table


def format_value(value: float | None, form: str) -> str:
    """Return the value in this format, or a dash if it is None."""
    return ABSENT if value is None else format(value, form)


def format_metric(name: str, value: float | None) -> str:
    """Return the value of a metric in a readable format: an accuracy in percent, for example."""
    if value is not None and "accuracy" in name and 0 <= value <= 1:
        return f"{100 * value:.1f} %"
    readable = value is not None and 0.01 <= abs(value) < 1000
    return format_value(value, ".3f" if readable else ".3g")


def format_count(number: int, noun: str) -> str:
    """Return the number with its noun, such as "1 worker" or "2,000 workers"."""
    ending = "" if number == 1 else "s"
    return f"{number:,} {noun}{ending}"


def format_share(share: float | None) -> str:
    """Format a fraction as a percentage, rounded down so that 0.999 is not shown as 100 %."""
    return ABSENT if share is None else f"{math.floor(100 * share)} %"


def format_workers(ids: Sequence[int | str]) -> str:
    """Return a list of workers in words, such as "worker 3" or "workers 0, 2"."""
    noun = "worker" if len(ids) == 1 else "workers"
    return f"{noun} {', '.join(map(str, ids))}"
