"""Build the HTML of reports. A page needs no other files."""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Any

from rich.table import Table

from decent.observe import style
from decent.observe.report.css import CSS
from decent.observe.report.measures import Plot

WIDTH = 4.7
"""the width of a plot in inches, at which a phone shows its text in normal size"""


def html_document(title: str, body: str) -> str:
    """Return a complete page."""
    return (
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{escape(title)} · decent</title>\n<style>{CSS}</style>\n"
        f"<main>\n<h1>{escape(title)}</h1>\n{body}</main>\n</html>\n"
    )


def html_plots(drawings: Iterable[Plot]) -> str:
    """Return the plots, as many in a row as the screen has room for."""
    figures = []
    with style.use_plot_style():
        for k, plot in enumerate(drawings):
            drawing, axes = style.panels(1, width=WIDTH, height=plot.height)
            plot.draw(axes)
            figures.append(
                f"<figure>\n<h2>{escape(plot.title)}</h2>\n{style.figure_to_svg(drawing, f'p{k}')}"
                f"<figcaption>{escape(plot.caption)}</figcaption>\n</figure>\n"
            )
    return f'<div class="plots">\n{"".join(figures)}</div>\n'


def html_paragraph(words: str, kind: str = "") -> str:
    """Return a paragraph; `kind` is a class of the style sheet."""
    return f'<p class="{kind}">{escape(words)}</p>\n'


def html_folding_section(title: str, inner: str, is_open: bool = False) -> str:
    """Return a section that readers can open and close."""
    tag = "<details open>" if is_open else "<details>"
    return f"{tag}<summary>{escape(title)}</summary>\n{inner}</details>\n"


def html_table(shown: Table) -> str:
    """Return a terminal's table as HTML. Its alignment and colours become classes."""
    sides = [column.justify for column in shown.columns]
    head = ""
    if shown.show_header:
        headings = [str(column.header) for column in shown.columns]
        head = f"<thead><tr>{_html_cells('th', sides, headings)}</thead>"
    body = ""
    cells_by_row = zip(*(column.cells for column in shown.columns), strict=True)
    for row, cells in zip(shown.rows, cells_by_row, strict=True):
        body += f'<tr class="{row.style}">{_html_cells("td", sides, cells)}'
    return f'<div class="wide"><table>{head}<tbody>{body}</table></div>\n'


def _html_cells(tag: str, sides: Sequence[str], cells: Sequence[Any]) -> str:
    pairs = zip(sides, cells, strict=True)
    return "".join(f'<{tag} class="{side}">{escape(str(cell))}' for side, cell in pairs)
