"""What a reader has to tell the user about a table, and where in it."""

import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from decent.errors import InputError, InputWarning

SHOWN = 12
"""the most notes that a message lists"""


class BadLine(ValueError):
    """A table cannot be read at a line, or at one `column` of it, given by its name or number."""

    def __init__(self, line: int, what: str, remedy: str, column: str | int = "") -> None:
        place = f"line {line}" if line else "a row"
        super().__init__(f"{place}, column {column!r}, {what}" if column else f"{place} {what}")
        self.remedy = remedy


@dataclass
class Notes:
    """Kinds of oddities, such as "lines that are not JSON", with their numbers and first places."""

    counts: Counter[str] = field(default_factory=Counter)
    places: dict[str, str] = field(default_factory=dict)
    file: str = ""
    """the file that is being read, if messages do not name it anyway"""

    def add(self, what: str, line: int = 0) -> None:
        """Count one case of `what`. Lines are counted from 1; 0 is for a row that has no line."""
        self.counts[what] += 1
        if what not in self.places:
            parts = [self.file, f"line {line}" if line else ""]
            self.places[what] = ", ".join(filter(None, parts))

    def describe(self) -> str:
        """Return the most frequent kinds, such as "empty texts (3, first in line 7)"."""
        shown = []
        for what, count in self.counts.most_common(SHOWN):
            place = self.places.get(what)
            if not place:
                shown.append(f"{what} ({count})")
            elif count == 1:
                shown.append(f"{what} (1, in {place})")
            else:
                shown.append(f"{what} ({count}, first in {place})")
        if len(self.counts) > SHOWN:
            shown.append(f"and {len(self.counts) - SHOWN} more")
        return ", ".join(shown)


@contextmanager
def reporting(file: object, kind: type[InputError]) -> Iterator[Notes]:
    """Give the block notes, and warn of them at its end. Re-raise BadLine as `kind`."""
    notes = Notes()
    try:
        yield notes
    except BadLine as error:
        raise kind(f"{file}: {error}", remedy=error.remedy) from None
    if notes.counts:
        warnings.warn(f"{file} has {notes.describe()}", InputWarning, stacklevel=1)
