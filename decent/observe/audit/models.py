"""Check that the models in a run's folder are the ones in its ledgers.

A merged model has to be one of the means in the ledgers. To compare them, its sums with the same
probes are computed. These depend on the order of the parameters.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import safe_open

from decent.errors import DamagedFile
from decent.files.run_folder import RunFolder
from decent.inputs import toml
from decent.observe.audit.ledgers import (
    SLACK,
    Finding,
    Ledgers,
    SkippedCheck,
    WorkerEpoch,
    largest_magnitude,
)
from decent.worker.ledger.entries import Merge, Opened, Sums
from decent.worker.ledger.probes import PROBES, RandomProjections
from decent.worker.slots import Array

ORDER, ALIASES, WORKER = "decent.order", "decent.aliases", "decent.worker"
ADAPTERS = "decent.adapters"
COARSE = {"BF16": 2.0**-8, "F16": 2.0**-11}
"""the relative precision of these types, which is lower than the `eps` of a ledger"""
STATISTICS = "running_mean", "running_var", "num_batches_tracked"
"""buffers of norm layers, which a merge may recompute"""

Found = Iterator[Finding | SkippedCheck]
Merges = Mapping[WorkerEpoch, Merge]


def check_models(run: Path, ledgers: Ledgers, merges: Merges) -> Found:
    """Yield a finding for each model that does not match the ledgers. Raises DamagedFile for an
    unreadable file."""
    for path in sorted(run.glob("merged*.safetensors")):
        yield from _check_merged_model(run, path, ledgers, merges)
    for worker in RunFolder(run).existing_workers():
        if not worker.model.exists():
            continue
        with _open_model(worker.model) as model:
            owner = model.texts.get(WORKER, str(worker.me))
        if owner != str(worker.me):
            yield Finding(f"{worker.model.relative_to(run)} is the model of worker {owner}")


def _check_merged_model(run: Path, path: Path, ledgers: Ledgers, merges: Merges) -> Found:
    """Compare a merged model's file with the checksums that workers recorded at the merge."""
    name = path.relative_to(run)
    if not merges:
        if ledgers and all(ledger.closed for ledger in ledgers.values()):
            yield Finding(f"{name} exists, but no ledger contains a merge")
        return
    with _open_model(path) as model:
        if ADAPTERS in model.texts:
            yield SkippedCheck(f"{name} was not compared: the ledgers have the mean of the factors")
            return
    opened = ledgers[next(iter(merges))].opened
    if opened.chunk is None:
        yield SkippedCheck(
            f"{name} was not compared: the ledgers do not record the size of a chunk"
        )
        return
    vector = _read_parameters(path)
    sums = _model_checksums(run, opened, vector)
    off = min(largest_magnitude(merge.after - sums) for merge in merges.values())
    bound = _rounding_bound(opened, vector, max(merge.size for merge in merges.values()))
    if vector.values.size == opened.values and off <= bound:
        return
    if vector.ordered or _is_parameter_order_right(run, opened, merges):
        yield Finding(f"{name} is not the mean in the ledgers", off=off, bound=bound)
    else:
        yield SkippedCheck(
            f"{name} was not compared: it does not record the order of its parameters"
        )


def _model_checksums(run: Path, opened: Opened, vector: _FlatParameters) -> Sums:
    """Return a model's checksums: its projections on the random vectors that the ledger uses."""
    assert opened.chunk is not None
    seed = opened.seed
    if seed is None:
        seed = int(toml.read(RunFolder(run).config).get("seed", 0))
    probes = RandomProjections(seed, opened.dense)
    total = np.zeros(PROBES)
    for start in range(0, vector.values.size, opened.chunk):
        total += probes(start // opened.chunk, vector.values[start : start + opened.chunk])
    return total


def _rounding_bound(opened: Opened, vector: _FlatParameters, size: float) -> float:
    """Return how far rounding may change a model's checksums; `size` is its recorded norm."""
    return SLACK * max(opened.eps, vector.coarse) * max(size, float(np.linalg.norm(vector.values)))


def _is_parameter_order_right(run: Path, opened: Opened, merges: Merges) -> bool:
    """Return whether the guessed parameter order reproduces a worker's recorded checksums."""
    for (me, _), merge in merges.items():
        path = RunFolder(run).worker(me).model
        if path.is_file():
            vector = _read_parameters(path)
            off = largest_magnitude(merge.before - _model_checksums(run, opened, vector))
            if off <= _rounding_bound(opened, vector, merge.size):
                return True
    return False


# files


@dataclass
class _FlatParameters:
    """A model's parameters, flattened into one vector.

    `coarse` is the relative precision of their 16-bit dtype, or 0. `ordered` says whether the file
    records their order.
    """

    values: Array
    coarse: float
    ordered: bool


class _ModelFile:
    """An open file with a model: its tensors by name, and the `texts` of its metadata.

    `parameters` has the names of all tensors except the statistics of norm layers.
    """

    def __init__(self, path: Path, file: Any) -> None:
        self.texts: dict[str, str] = dict(file.metadata() or {})
        names = list(file.keys())
        self.parameters = [name for name in names if name.rpartition(".")[2] not in STATISTICS]
        self._path = path
        self._file = file

    def dtype_of(self, name: str) -> str:
        """Return a tensor's dtype, such as "F32"."""
        return str(self._file.get_slice(name).get_dtype())

    def __getitem__(self, name: str) -> Array:
        if self.dtype_of(name) != "BF16":
            found: Array = self._file.get_tensor(name)
            return found
        with safe_open(self._path, framework="pt") as file:  # numpy has no such type
            return np.asarray(file.get_tensor(name).float().numpy())

    def relative_rounding_error(self, names: Iterable[str]) -> float:
        """Return the largest relative rounding error of the numbers in these tensors."""
        return max((COARSE.get(self.dtype_of(name), 0.0) for name in names), default=0.0)


@contextmanager
def _open_model(path: Path) -> Iterator[_ModelFile]:
    known = DamagedFile.about(path, "a model that can be read")
    with known, safe_open(path, framework="numpy") as file:
        yield _ModelFile(path, file)


def _read_parameters(path: Path) -> _FlatParameters:
    """Read a model file, and flatten its parameters into one vector.

    If the file records no order, layers are sorted by number, and a weight comes before its bias.
    """
    with _open_model(path) as model:
        ties = json.loads(model.texts.get(ALIASES, "{}"))
        recorded = [ties.get(name, name) for name in json.loads(model.texts.get(ORDER, "[]"))]
        names = recorded or sorted(model.parameters, key=_parameter_sort_key)
        flat = [model[name].reshape(-1) for name in names]
        values = np.concatenate(flat) if flat else np.zeros(0)
        return _FlatParameters(values, model.relative_rounding_error(names), ordered=bool(recorded))


def _parameter_sort_key(name: str) -> list[tuple[int, str]]:
    """Return the key by which the names of parameters are sorted into their usual order."""
    parts = ["" if part == "weight" else part for part in name.split(".")]
    return [(int(part), "") if part.isdecimal() else (0, part) for part in parts]
