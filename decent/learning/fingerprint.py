"""Tell whether workers have the same data, without showing the data.

A fingerprint is a digest of a data set's length, and of a few of its values if they are in memory.
No sample is loaded, because that may be random, take long, or open files before a loader forks.
"""

import hashlib
import inspect
import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from decent.config import Config

ROWS = 16
"""the approximate number of samples that go into a fingerprint"""
VALUES = 8
"""the approximate number of values that are taken from each sample"""
DEPTH = 4
"""how many data sets that wrap each other are searched for their samples"""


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


def fingerprint_of_attributes(data: Any) -> int:
    """Hash a few rows of the arrays, lists and tables that a data set of any class holds.

    This sees more than `fingerprint`, which is also used while caches in attributes are filled.
    """
    words = " ".join(_attributes_as_strings(data, DEPTH)).encode(errors="replace")
    return int.from_bytes(hashlib.blake2b(words, digest_size=6).digest())


def fingerprint_of_file_names(stream: Any) -> int:
    """Hash the names that a stream holds in lists, in any order; 0 if it has none."""
    lists = [each for each in getattr(stream, "__dict__", {}).values() if _has_names(each)]
    names = sorted(word for each in lists for name in each for word in _sample_as_strings(name))
    return zlib.crc32(" ".join(names).encode(errors="replace"))


def _has_names(value: Any) -> bool:
    return isinstance(value, list) and any(isinstance(each, str | PurePath) for each in value[:1])


def fingerprint_of_samples(samples: list[Any]) -> int:
    """Hash a few values of `samples` that have been loaded."""
    return 1 + zlib.crc32(" ".join(_sample_as_strings(samples)).encode(errors="replace"))


def _attributes_as_strings(data: Any, depth: int) -> Iterator[str]:
    with suppress(Exception):  # `len` runs code of the script
        rows = range(0, len(data), max(1, len(data) // ROWS))
        is_table = type(data).__module__.startswith("pandas")
        if is_table or type(data) in (list, tuple, Tensor, np.ndarray):
            samples = data.iloc[[*rows]].to_numpy() if is_table else [data[row] for row in rows]
            if not any(each is None for each in samples):  # as in a cache that is being filled
                yield from (word for each in samples for word in _sample_as_strings(each))
        elif type(data).__module__ == "datasets.arrow_dataset":
            yield str(fingerprint(data))
        elif depth:
            for each in _parts_of(data):
                yield from _attributes_as_strings(each, depth - 1)


def _parts_of(data: Any) -> Iterator[Any]:
    """Yield the data sets that `data` joins, or what it reads: rows of samples, and file names."""
    if isinstance(data, ConcatDataset):
        yield from data.datasets
        return
    if isinstance(data, Subset):
        yield from (data.dataset, np.asarray(data.indices))
        return
    outside = inspect.getclosurevars(type(data).__getitem__)
    for value in [*vars(data).values(), *outside.nonlocals.values(), *outside.globals.values()]:
        is_group = isinstance(value, dict | tuple) and len(value) != len(data)
        values = value.values() if isinstance(value, dict) else value
        for each in islice(values, VALUES) if is_group else [value]:
            with suppress(Exception):
                if isinstance(each, Dataset) or _has_names(each) or len(each) == len(data):
                    yield each


def _sample_as_strings(value: Any) -> Iterator[str]:
    """Yield a sample's numbers and texts; of a path only the file's name."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "OU":
        value = value.reshape(-1)[:VALUES].tolist()
    if isinstance(value, str | PurePath):
        yield re.split(r"[/\\]", str(value))[-1]
    elif isinstance(value, list | tuple | Mapping):
        values = [*islice(value.values(), VALUES)] if isinstance(value, Mapping) else value
        for each in values[:: max(1, len(values) // VALUES)]:
            yield from _sample_as_strings(each)
    else:
        yield from _rounded_numbers(value.item() if isinstance(value, np.generic) else value)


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
