"""Files for values that are slow to compute for every sample: latents, features, embeddings of
captions.

    NAME.npy     float32 [n, …], one row for each sample, filled from the front
    NAME.json    its `RowsRecord`: which data, which encoder, and how many rows are complete

Files are mapped into memory, never read completely. An interrupted computation resumes where it
stopped. Rows of other data or of another encoder are computed again by `compute_rows` and refused
by `read_rows`.
"""

import math
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.config import Strict
from decent.errors import DecentError, TaskError
from decent.experts.data.decoding import Tell
from decent.files.writing import read_stored, write_stored
from decent.inputs.numbers import Whole

type Rows = NDArray[np.float32]
type Indices = NDArray[np.int64]
SAVE_S = 5.0
"""interval between saves, and so the work that a crash may cost"""
LONG_S = 10
"""remaining time from which on progress is reported"""


class RowsRecord(Strict, frozen=True):
    """The metadata of a cached array (NAME.json): its data, its encoder and the rows completed."""

    data: str
    """digest of the samples"""
    encoder: str
    """digest or name of the encoder"""
    rows: Whole = 0
    """number of rows that are complete"""


def compute_rows(
    path: Path,
    encoder: Callable[[Any], Any],
    samples: Callable[[slice], Any],
    pin: RowsRecord,
    size: int,
    what: str,
    tell: Tell,
) -> Rows:
    """Apply `encoder` to all `samples`, `size` at a time, and return the memory-mapped rows.

    `pin.rows` is the number of samples. `tell` is called with the remaining time if it is long.
    """
    count = pin.rows
    done = _count_complete_rows(path, pin)
    if done:
        mapped: Rows = np.load(path, "r+")
    else:
        remove_rows(path)  # never overwritten: another ensemble may link to the same file
        shape = (count, *encoder(samples(slice(0, 1))).shape[1:])
        mapped = np.lib.format.open_memmap(path, "w+", np.float32, shape)
    for rows in process_rows(done, count, size, what, tell, partial(_save_rows, path, mapped, pin)):
        mapped[rows] = encoder(samples(rows))
    _save_rows(path, mapped, pin, count)
    return mapped


def process_rows(
    done: int, count: int, size: int, what: str, tell: Tell, save: Callable[[int], object]
) -> Iterator[slice]:
    """Yield slices of `size` rows from `done` to `count`, saving and reporting the progress.

    `save` is called now and then with the number of rows that are complete, and `tell` with the
    remaining time if it is long.
    """
    begun_s = saved_s = time.perf_counter()
    for start in range(done, count, size):
        now_s = time.perf_counter()
        left_s = (now_s - begun_s) * (count - start) / max(start - done, 1)
        if start > done and left_s > LONG_S:
            share = start / count
            minutes = math.ceil(left_s / 60)
            tell(f"{what}: {share:.0%} of {count:,}, {minutes} min left")
        if now_s - saved_s > SAVE_S:
            save(start)
            saved_s = now_s
        yield slice(start, min(start + size, count))


def read_rows(path: Path, encoder: str) -> Rows:
    """Return the stored rows at `path`, mapped into memory.

    Raises TaskError if some are missing, or if they were computed by another encoder.
    """
    remedy = "copy the .npy and .json files from where the data were partitioned"
    with TaskError.about(path, remedy=remedy):
        pin: RowsRecord = read_stored(path.with_suffix(".json"), "rows", RowsRecord)
        mapped: Rows = np.load(path, "r")
    if (pin.encoder, pin.rows) != (encoder, len(mapped)):
        raise TaskError(
            f"{path} has {pin.rows:,} rows by the encoder {pin.encoder}, but {len(mapped):,} by "
            f"{encoder} are needed",
            remedy=remedy,
        )
    return mapped


def link_or_copy(source: Path, target: Path) -> None:
    """Link or else copy the file `source` to `target`, if it exists and `target` does not."""
    if source.is_file() and not target.exists():
        try:
            os.link(source, target)
        except OSError:  # on another disk
            shutil.copyfile(source, target)


class LazyRows:
    """A lazy array over the samples `indices` [n], whose rows are fetched with `read` on access.

    All of them together may be larger than memory.
    """

    def __init__(self, read: Callable[[Indices], Any], indices: Indices) -> None:
        self._read = read
        self._which = indices

    def __len__(self) -> int:
        return len(self._which)

    def size(self, dimension: int) -> int:
        """Return the number of rows. `TensorDataset` calls this in place of `len`."""
        return len(self._which)

    def __getitem__(self, rows: Tensor | slice) -> Any:
        """Read the values of `rows`. For a boolean mask, return a lazy subset instead."""
        if isinstance(rows, Tensor) and rows.dtype == torch.bool:
            return self.subset(rows)
        return self._read(self._which[rows if isinstance(rows, slice) else rows.numpy()])

    def subset(self, rows: Tensor) -> LazyRows:
        """Return a lazy view of `rows`, without reading them."""
        return LazyRows(self._read, self._which[rows.numpy()])


def _count_complete_rows(path: Path, expected: RowsRecord) -> int:
    with suppress(OSError, DecentError):
        found: RowsRecord = read_stored(path.with_suffix(".json"), "rows", RowsRecord)
        if path.exists() and (found.data, found.encoder) == (expected.data, expected.encoder):
            return found.rows
    return 0


def _save_rows(path: Path, mapped: Any, pin: RowsRecord, rows: int) -> None:
    """Flush the memory-mapped rows, then record how many are complete."""
    mapped.flush()
    write_stored(path.with_suffix(".json"), msgspec.to_builtins(pin) | {"rows": rows})


def remove_rows(path: Path) -> None:
    """Delete rows that are no longer needed."""
    for each in (path.with_suffix(".json"), path):
        each.unlink(missing_ok=True)
