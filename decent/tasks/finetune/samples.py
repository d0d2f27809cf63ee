"""All samples of a data set, in a random order that is the same at all workers.

They are kept in a temporary file, and not in memory. A hash of its content decides the place of a
sample and whether it is held out, so equal samples are held out at all workers.
"""

import json
import random
import sqlite3
import time
import warnings
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

from decent.errors import InputWarning, TaskError
from decent.tasks.finetune.columns import (
    KNOWN,
    ChatMessage,
    Sample,
    UnusableRow,
    samples_in_row,
    with_message_lists,
)
from decent.tasks.finetune.rows import Data, RowReader

SHOW_S = 5.0
"""the time between two messages of progress"""


class SampleDatabase:
    """Training samples in a temporary database, ordered by the hash of their content.

    `sources` are the subfolders or files that they come from.
    """

    def __init__(self, samples: Iterator[Sample]) -> None:
        self.sources = set[str]()
        self._database = sqlite3.connect("", check_same_thread=False)  # in a temporary file
        weakref.finalize(self, self._database.close)
        self._database.execute("CREATE TABLE samples (digest INTEGER, sample TEXT, whole INTEGER)")
        added = self._database.executemany(
            "INSERT INTO samples VALUES (?, ?, ?)", self._database_rows(samples)
        )
        self._length = added.rowcount
        self._database.execute("CREATE INDEX in_order ON samples (digest)")

    def _database_rows(self, samples: Iterator[Sample]) -> Iterator[tuple[int, str, bool]]:
        is_start = True
        for sample in samples:
            self.sources.add(sample.source)
            yield sample.digest - 2**63, json.dumps(sample), is_start and sample.is_end
            is_start = sample.is_end

    def count_repeats(self) -> int:
        """Return the number of samples that equal an earlier one, except passages of long texts."""
        [[count]] = self._database.execute(
            "SELECT count(*) - count(DISTINCT sample) FROM samples WHERE whole AND digest IN "
            "(SELECT digest FROM samples GROUP BY digest HAVING count(*) > 1)"
        )
        return int(count)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Sample]:
        for [stored] in self._database.execute("SELECT sample FROM samples ORDER BY digest, rowid"):
            source, text, messages, *more = json.loads(stored)
            yield Sample(source, text, tuple(ChatMessage(*each) for each in messages), *more)


def read_samples(
    root: Data, share: float = 1.0, show: Callable[[str], None] = lambda text: None
) -> SampleDatabase:
    """Read the samples in a file or folder, from a random fraction `share` of its rows.

    `show` is called with the progress, if this takes long.

    Warns of what is not used. Raises TaskError if nothing can be.
    """
    columns: dict[str, None] = {}  # of rows that cannot be used
    draw = random.Random(0).random
    reader = RowReader(keep=lambda: draw() < share, columns=KNOWN, from_cells=with_message_lists)

    def read() -> Iterator[Sample]:
        shown_s = time.perf_counter()
        for number, (source, row) in enumerate(reader.read(root)):
            try:
                yield from samples_in_row(row, source, reader.skipped.counts)
            except UnusableRow as reason:
                reader.skipped.add(str(reason), reader.line)
                columns.update(dict.fromkeys(map(str, row)) if len(columns) < 100 else {})
            if time.perf_counter() > shown_s + SHOW_S:
                shown_s = time.perf_counter()
                show(f"reading {source}: {number:,} rows so far")

    found = SampleDatabase(read())
    reasons = reader.skipped.describe()
    if not found and share < 1:
        return read_samples(root, 1.0, show)
    if not found:
        message = f"{root} has no texts that can be used"
        if reasons:
            message += f": {reasons}"
        if columns:
            message += f". Its columns are {', '.join(columns)}"
        raise TaskError(
            message,
            remedy="name the columns text; messages; prompt and completion; or instruction, input "
            "and output",
        )
    if reasons:
        message = f"{Path(root).name}: used {len(found)} texts, but not {reasons}"
        warnings.warn(message, InputWarning, stacklevel=2)
    if repeats := found.count_repeats():
        reader.doubts.counts["repeated texts, which are used each time"] = repeats
    if reader.doubts.counts:
        message = f"{Path(root).name} has {reader.doubts.describe()}"
        warnings.warn(message, InputWarning, stacklevel=2)
    return found


def is_held_out(sample: Sample, share: float) -> bool:
    """Decide by its hash whether `sample` is in the test set, a fraction `share` of the data."""
    return sample.digest < share * 2**64
