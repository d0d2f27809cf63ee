"""Split the lines of a CSV or TSV file into cells.

A file that follows RFC 4180 gives the same cells as with the csv module. That module is not used
because of the others: it either drops their stray quotes and joins their rows without a word, or
refuses the whole file, and it does not tell which cells were quoted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from decent.inputs.tables.notes import BadLine, Notes

INSIDE_QUOTES = r'[^"]*+(?:""[^"]*+)*+'
QUOTED = re.compile(f' *+"({INSIDE_QUOTES})" *+')
CLOSING_QUOTE = re.compile(f'{INSIDE_QUOTES}"')
HOW_TO_QUOTE = 'close the quote, or if it is part of the text, write the cell like "a ""b"" c"'


class Record(NamedTuple):
    """The cells of a row, which may have several lines, and the number of its first line."""

    line: int
    cells: list[str]
    text: str
    """the row as it is written"""


@dataclass
class Splitter:
    """Splits rows at `delimiter`. If the table `is_spaced`, spaces around cells are only layout."""

    delimiter: str
    notes: Notes
    is_spaced: bool = False

    def records(self, lines: Iterator[tuple[int, str]]) -> Iterator[Record]:
        """Yield the rows in numbered lines. Raises BadLine for a quote that is not closed."""
        for number, line in lines:
            text = line.removesuffix("\n")
            if '"' in text:
                yield self.split(number, text, lines)
            elif self.is_spaced:
                yield Record(number, [cell.strip() for cell in text.split(self.delimiter)], text)
            else:
                yield Record(number, text.split(self.delimiter), text)

    def split(
        self, number: int, text: str, more: Iterator[tuple[int, str]], most: int = -1
    ) -> Record:
        """Split the row that begins with `text`, and continues in `more` if a quote is open.

        After `most` cells, the rest of the row is one further cell, as it is written.
        """
        cells: list[str] = []
        start = 0
        while start <= len(text):
            if len(cells) == most:
                cells.append(text[start:])
                break
            end = self._next_delimiter(text, start)
            cell = text[start:end]
            if cell.lstrip(" ").startswith('"'):
                is_indented = cell[0] == " " and not self.is_spaced  # so the quote may be text
                quoted = QUOTED.match(text, start)
                if quoted is None and not is_indented:
                    text = _up_to_closing_quote(number, text, more)
                    quoted = QUOTED.match(text, start)
                if quoted and text[quoted.end() : quoted.end() + 1] in ("", self.delimiter):
                    cells.append(quoted[1].replace('""', '"'))
                    start = quoted.end() + 1
                    continue
                if quoted and not is_indented:
                    self._note_stray_quote(number, text, quoted)
                    end = self._next_delimiter(text, quoted.end())
                    cell = text[start:end]
            cells.append(cell.strip() if self.is_spaced else cell)
            start = end + 1
        return Record(number, cells, text)

    def _next_delimiter(self, text: str, start: int) -> int:
        found = text.find(self.delimiter, start)
        return len(text) if found < 0 else found

    def _note_stray_quote(self, number: int, text: str, quoted: re.Match[str]) -> None:
        """Note a cell that goes on after its closing quote. Raises BadLine if it spans lines."""
        first = number + text.count("\n", 0, quoted.start())
        if "\n" in quoted[1]:
            last = first + quoted[1].count("\n")
            what = f"opens a quote that takes in the rows up to line {last}"
            raise BadLine(first, what, HOW_TO_QUOTE)
        self.notes.add("cells with text after a closing quote, which keep their quotes", first)


def _up_to_closing_quote(number: int, text: str, more: Iterator[tuple[int, str]]) -> str:
    """Return `text`, which ends inside quotes, with the lines up to the one that closes them."""
    parts = [text]
    for _, line in more:
        parts.append(line.removesuffix("\n"))
        if '"' in line and CLOSING_QUOTE.match(line):
            return "\n".join(parts)
    raise BadLine(number + text.count("\n"), "opens a quote that is never closed", HOW_TO_QUOTE)
