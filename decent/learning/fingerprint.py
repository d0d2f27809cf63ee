"""Tell whether workers have the same data, without showing the data.

A fingerprint is a digest of a data set's length, and of a few of its values if they are in memory.
No sample is loaded, because that may be random, take long, or open files before a loader forks.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from decent.config import Config

ROWS = 16
"""the approximate number of samples that go into a fingerprint"""
VALUES = 8
"""the approximate number of values that are taken from each sample"""


def declared_fingerprint(config: Config, worker: int) -> int:
    """Return the id by which workers tell whether they have the same data, as `work.data` says.

    0 means that the id must be computed by hashing the data.

    A task gives each worker data of its own.
    """
    if config.work.data == "auto" and config.script.is_set:
        return 0
    return 1 if config.work.data == "same" else private_fingerprint(worker)


def private_fingerprint(worker: int) -> int:
    """Return a data set id that is unique to this worker, and reveals nothing about its data."""
    return 2 + worker


def fingerprint(data: Any) -> int:
    """Hash the length of a data set and a few of its values."""
    rows = range(0, len(data), max(1, len(data) // ROWS))
    words = [str(len(data)), *(word for row in rows for word in _row_as_strings(data, row))]
    return 1 + int.from_bytes(hashlib.blake2b(" ".join(words).encode(), digest_size=6).digest())


def _row_as_strings(data: Any, row: int) -> Iterator[str]:
    if type(data) is Subset:
        yield str(int(data.indices[row]))
        yield from _row_as_strings(data.dataset, data.indices[row])
    elif type(data).__module__ == "datasets.arrow_dataset":  # as it is stored, and not decoded
        for value in data.with_format("arrow")[row].to_pylist()[0].values():
            yield from _cell_as_strings(value)
    elif type(data) is TensorDataset:
        for tensor in data.tensors:
            yield from _rounded_numbers(tensor[row])
    elif type(data) in (list, tuple, Tensor, np.ndarray):
        yield from _rounded_numbers(data[row])


def _cell_as_strings(value: Any) -> Iterator[str]:
    """Yield the strings to hash for a table cell. Lists are sampled evenly, as many begin alike."""
    if isinstance(value, str) and " " in value and not {"/", "\\"} & {*value}:
        yield value
    elif isinstance(value, list):
        yield str(len(value))
        yield from _rounded_numbers(value[:: max(1, len(value) // VALUES)])
    else:
        yield from _rounded_numbers(value)


def _rounded_numbers(value: Any) -> Iterator[str]:
    """Yield the numbers in a sample. They are rounded, because machines compute slightly different
    ones. Texts are left out, as they may be paths on this machine."""
    if isinstance(value, Tensor | np.ndarray):
        flat = value.reshape(-1)
        yield from _rounded_numbers(flat[:: max(1, len(flat) // VALUES)].tolist())
    elif isinstance(value, list | tuple):
        for each in value[:VALUES]:
            yield from _rounded_numbers(each)
    elif isinstance(value, dict):
        yield from _rounded_numbers([*value.values()])
    elif isinstance(value, int | float):
        yield f"{round(value, 3) + 0.0:.2g}"
