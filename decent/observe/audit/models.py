"""Check that the models in a run's folder are the ones in its ledgers.

A merged model has to be one of the means in the ledgers. To compare them, its sums with the same
probes are computed. These depend on the order of the parameters.
"""

import json
from collections.abc import Iterator, Mapping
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
from decent.worker.ledger.entries import MergeEntry, Opened, Sums
from decent.worker.ledger.probes import PROBES, RandomProjections
from decent.worker.slots import Array

ORDER, ALIASES, WORKER = "decent.order", "decent.aliases", "decent.worker"
ADAPTERS = "decent.adapters"
COARSE = {"BF16": 2.0**-8, "F16": 2.0**-11}
"""the relative precision of these types, which is lower than the `eps` of a ledger"""
STATISTICS = "running_mean", "running_var", "num_batches_tracked"
"""buffers of norm layers, which a merge may recompute"""

Found = Iterator[Finding | SkippedCheck]
Merges = Mapping[WorkerEpoch, MergeEntry]


def check_models(run: Path, ledgers: Ledgers, merges: Merges) -> Found:
    """Yield a finding for each model that does not match the ledgers. Raises DamagedFile."""
    for path in sorted(run.glob("merged*.safetensors")):
        yield from _check_merged_model(run, path, ledgers, merges)
    for worker in RunFolder(run).existing_workers():
        if not worker.model.exists():
            continue
        owner = _read_metadata(worker.model).get(WORKER, str(worker.me))
        if owner != str(worker.me):
            yield Finding(f"{worker.model.relative_to(run)} is the model of worker {owner}")


def _check_merged_model(run: Path, path: Path, ledgers: Ledgers, merges: Merges) -> Found:
    """Compare a merged model's file with the checksums that workers recorded at the merge."""
    name = path.relative_to(run)
    if not merges:
        if ledgers and all(ledger.closed for ledger in ledgers.values()):
            yield Finding(f"{name} exists, but no ledger contains a merge")
        return
    skipped = f"{name} was not compared"
    if ADAPTERS in _read_metadata(path):
        yield SkippedCheck(f"{skipped}: the ledgers have the mean of the factors")
        return
    opened = ledgers[next(iter(merges))].opened
    if opened.chunk is None:
        yield SkippedCheck(f"{skipped}: the ledgers do not record the size of a chunk")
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
        yield SkippedCheck(f"{skipped}: it does not record the order of its parameters")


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


@contextmanager
def _open_model(path: Path) -> Iterator[Any]:
    known = DamagedFile.about(path, "a model that can be read")
    with known, safe_open(path, framework="numpy") as file:
        yield file


def _read_metadata(path: Path) -> dict[str, str]:
    with _open_model(path) as file:
        return dict(file.metadata() or {})


def _read_bfloat16(path: Path, name: str) -> Array:
    with safe_open(path, framework="pt") as file:  # numpy has no such type
        return np.asarray(file.get_tensor(name).float().numpy())


def _read_parameters(path: Path) -> _FlatParameters:
    """Read a model file, and flatten its parameters into one vector.

    If the file records no order, layers are sorted by number, and a weight comes before its bias.
    """
    texts = _read_metadata(path)
    with _open_model(path) as file:
        ties = json.loads(texts.get(ALIASES, "{}"))
        recorded = [ties.get(name, name) for name in json.loads(texts.get(ORDER, "[]"))]
        parameters = [name for name in [*file.keys()] if name.rpartition(".")[2] not in STATISTICS]
        flat = []
        coarse = 0.0
        for name in recorded or sorted(parameters, key=_parameter_sort_key):
            dtype = file.get_slice(name).get_dtype()
            tensor = _read_bfloat16(path, name) if dtype == "BF16" else file.get_tensor(name)
            flat.append(tensor.reshape(-1))
            coarse = max(coarse, COARSE.get(dtype, 0.0))
        values = np.concatenate(flat) if flat else np.zeros(0)
    return _FlatParameters(values, coarse, ordered=bool(recorded))


def _parameter_sort_key(name: str) -> list[tuple[int, str]]:
    parts = ["" if part == "weight" else part for part in name.split(".")]
    return [(int(part), "") if part.isdecimal() else (0, part) for part in parts]
