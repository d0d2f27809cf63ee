"""Follow a program's output as a terminal does, to tell its finished lines from progress bars.

This knows the codes with which bars are drawn: colours, erasing, and moving the cursor up, down or
back. Other codes are dropped.
"""

import re
from itertools import groupby

from rich.ansi import AnsiDecoder
from rich.style import StyleType
from rich.text import Span, Text

CONTROL = re.compile(r"([\n\r\b]|\x1b\[[0-?]*[@-ln-~])")
UNFINISHED_CODE = re.compile(r"\x1b(\[[0-?]*)?\Z")
HIDE_CURSOR, SHOW_CURSOR = "\x1b[?25l", "\x1b[?25h"
TALLEST = 8
"""the most lines that a program is expected to draw again"""


class _Line:
    """The characters of a line, each with its style. A change takes no longer in a long line."""

    def __init__(self) -> None:
        self._characters: list[str] = []
        self._styles: list[StyleType] = []

    def write(self, column: int, text: Text) -> None:
        """Overwrite the line from `column` on. The spans of `text` must not overlap."""
        gap = column - len(self._characters)
        self._characters += [" "] * gap
        self._styles += [""] * gap
        styles: list[StyleType] = [""] * len(text)
        for start, end, style in text.spans:
            styles[start:end] = [style] * (end - start)
        self._characters[column : column + len(text)] = text.plain
        self._styles[column : column + len(text)] = styles

    def erase_from(self, column: int) -> None:
        del self._characters[column:]
        del self._styles[column:]

    def to_text(self) -> Text:
        spans = []
        start = 0
        for style, run in groupby(self._styles):
            end = start + len([*run])
            if style:
                spans.append(Span(start, end, style))
            start = end
        return Text("".join(self._characters), spans=spans)


class Screen:
    """The lines of a program's output that it may still change, and its cursor."""

    def __init__(self) -> None:
        self._lines = [_Line()]
        self._row = 0
        self._column = 0
        self._is_cursor_hidden = False
        self._drawn_from: int | None = None  # the row at which it has begun to draw
        self._unfinished_code = ""
        self._colours = AnsiDecoder()

    def feed(self, text: str) -> None:
        """Take the program's next output."""
        text = self._unfinished_code + text
        found = UNFINISHED_CODE.search(text)
        self._unfinished_code = found[0] if found else ""
        if not self._is_cursor_hidden:
            self._drawn_from = None
        text = text.removesuffix(self._unfinished_code).replace("\r\n", "\n")
        for number, part in enumerate(CONTROL.split(text)):
            if number % 2:
                self._apply_control(part)
            elif part:
                styled = self._colours.decode_line(part)
                self._lines[self._row].write(self._column, styled)
                self._column += len(styled)

    @property
    def open_lines(self) -> list[Text]:
        """The lines that were not taken yet, up to the last one with any text."""
        lines = [each.to_text() for each in self._lines]
        while lines and not lines[-1].plain.strip():
            lines.pop()
        return lines

    def take_finished_lines(self) -> list[Text]:
        """Remove and return the lines to which the cursor will not come back.

        A program that has hidden its cursor, or has just drawn a bar, may be about to move up.
        """
        count = self._row
        if self._drawn_from is not None:
            count = max(min(self._drawn_from, count), count - TALLEST)
            self._drawn_from = 0
        finished = [each.to_text() for each in self._lines[:count]]
        del self._lines[:count]
        self._row -= count
        return finished

    def _apply_control(self, code: str) -> None:
        digits = code[2:-1]
        number = int(digits[:3]) if digits.isdigit() else 0
        match code[-1]:
            case "\n":
                self._move_to(self._row + 1, 0)
            case "\r":
                self._column = 0
            case "\b" | "D":
                self._move_to(self._row, self._column - max(1, number))
            case "G":
                self._move_to(self._row, number - 1)
            case "A":
                self._move_to(self._row - max(1, number), self._column)
            case "B":
                self._move_to(self._row + max(1, number), self._column)
            case "F":
                self._move_to(self._row - max(1, number), 0)
            case "K":
                self._lines[self._row].erase_from(0 if number else self._column)
        if code in ("\r", HIDE_CURSOR) and self._drawn_from is None:
            self._drawn_from = self._row
        if code in (HIDE_CURSOR, SHOW_CURSOR):
            self._is_cursor_hidden = code == HIDE_CURSOR

    def _move_to(self, row: int, column: int) -> None:
        self._lines += [_Line() for _ in range(len(self._lines), row + 1)]
        self._lines[:0] = [_Line() for _ in range(row, 0)]  # in place of lines that were taken
        self._row = max(0, row)
        self._column = max(0, column)
