"""Merge models in files, tensor by tensor.

    x̄ = Σ_i w_i·x_i / Σ_i w_i            in float64, rounded once to the dtype of the files

or the result of another operator of `decent.merge`, for floating-point and complex tensors. Two
kinds of tensors are treated as in the merge of a run: variances of norm layers are pooled together
with their means, and the vectors of spectral norm are computed again. Integers and flags are those
of the first model. The factors of low-rank layers are merged by `decent.merge_files.adapter_merge`.
A model of weight 0 is left out, and its file is not read.

The result is written as it is computed. So memory holds a few copies of the largest tensor, or one
copy for each model if the operator needs all of them at once; and all merged low-rank layers.
"""

import json
import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.torch import _TYPES
from torch import Tensor

from decent import compat
from decent.errors import ConfigError, ModelError
from decent.files import digests
from decent.files.writing import replacing_durably
from decent.merge import Mean, Merge, average, check_weights
from decent.merge.joint import Joint, Relations
from decent.merge_files.adapter_config import (
    check_config_fits,
    check_same_base,
    read_configs,
    write_config,
)
from decent.merge_files.adapter_merge import (
    MergedLayers,
    Rank,
    copies_of_base,
    find_layers,
    merge_layers,
    metadata_for_all_ranks,
)
from decent.merge_files.meanings import align_meanings
from decent.merge_files.merge_inputs import MergeInput, align_names, open_tensors, weight_files
from decent.model.buffers import Vector, flatten_tensors, restore_tensors, running_mean_of
from decent.model.model_file import ALIASES, FOR_TRANSFORMERS
from decent.model.norms import infer_dimension, leading_singular_vectors, spectral_norms

DTYPE_NAMES = {dtype: name for name, dtype in _TYPES.items()}
"""dtype → its name in a safetensors file"""
COUNTER = "num_batches_tracked"
"""a buffer of norm layers that differs between models without being worth a note"""

# dtypes, as safetensors writes them
FLOATS = r"F64|F32|F16|BF16|F8_E4M3|F8_E5M2|C64"
INTEGERS = r"[IU]\d+|BOOL"
SINGLE = "F32", "F16", "BF16"
REAL = "F64", *SINGLE

CHUNK = 1 << 15
"""values of each model that are merged at once; they fit into the processor's cache"""
BATCH = 32 * CHUNK
"""values that are merged while those before them are written"""


class MergedFile(NamedTuple):
    """The report of a merge of model files: differing integer tensors, LoRA layers, warnings."""

    differing: list[str]
    """names of the integer tensors that differ between the models; the result has those of the
    first model. Counters of norm layers are not listed."""
    layers: MergedLayers | None
    """the low-rank layers, if the models have any"""
    warnings: list[str]


def merge_files(
    paths: Sequence[Path],
    out: Path,
    weights: Sequence[float] | None = None,
    operator: Merge | None = None,
    base: Path | None = None,
) -> list[str]:
    """Merge the models in `paths` into the file `out`, see `merge_models`.

    Returns the names of the integer tensors that differ between the models.
    """
    return merge_models(paths, out, weights, operator, base).differing


def merge_models(
    paths: Sequence[Path],
    out: Path,
    weights: Sequence[float] | None = None,
    operator: Merge | None = None,
    base: Path | None = None,
    rank: Rank = None,
    same: Collection[str] = (),
) -> MergedFile:
    """Merge the models in `paths` into the file `out`.

    Each path is a safetensors file, or the index of a model in shards. The result is the mean with
    `weights`, by default equal ones, or that of a joint `operator`; some operators also need the
    `base`, the model from which all were fine-tuned. Models of a weight above 0 must have the same
    tensor names, ties, shapes, dtypes and settings. Only their low-rank layers may differ: `rank`
    is that of the merged ones. `same` has "base", "scale" or "config" if the models agree in that
    although their files do not show it. Raises ModelError, and then leaves `out` as it was.
    """
    all_weights = [1.0] * len(paths) if weights is None else list(weights)
    check_weights(all_weights, len(paths))
    used = [path for path, weight in zip(paths, all_weights, strict=True) if weight]
    used_weights = [weight for weight in all_weights if weight]
    configs = read_configs(used)
    if "base" not in same:
        check_same_base(configs)
    if base is not None:
        used.append(base)
    with ExitStack() as stack:
        models = [MergeInput(path, open_tensors(path, stack)) for path in used]
        align_names(models)
        start = models.pop() if base is not None else None
        uses_base = isinstance(operator, Joint) and operator.based
        compared = [*models, start] if start and uses_base else models
        warnings = align_meanings(compared, "config" in same)
        merged: dict[str, Tensor] = {}
        ties = models[0].ties
        metadata = models[0].metadata
        layers = None
        if names := find_layers(models):
            if isinstance(operator, Joint):
                message = f"method {operator.name!r} cannot merge adapters, such as LoRA"
                raise ModelError(message, remedy="use the mean, with weights if needed")
            layers = merge_layers(names, models, used_weights, configs, rank, "scale" in same)
            if layers.config is not None:
                check_config_fits(layers.config, out, configs[0])
            elif rank == "all":
                metadata = {**metadata, **metadata_for_all_ranks(models)}
            merged = layers.tensors | copies_of_base(models)
            models = [model.without(merged) for model in models]
            start = None  # only other methods than the mean need it
        elif isinstance(rank, int):
            message = "--rank is for LoRA adapters, and these models have none"
            raise ConfigError(message, remedy="leave it out")
        merger = _TensorMerger(models, used_weights, operator or Mean(), start)
        files = [file for path in used for file in weight_files(path)]
        with ThreadPoolExecutor() as threads:
            file_digests = [*threads.map(digests.compute_digest, files)]
        metadata = {
            **metadata,
            **FOR_TRANSFORMERS,
            **compat.METADATA,
            ALIASES: json.dumps(ties),
            "decent.sources": json.dumps([str(path) for path in paths]),
            "decent.digests": json.dumps(dict(zip(map(str, files), file_digests, strict=True))),
            "decent.weights": json.dumps(all_weights),
            "decent.method": repr(operator) if isinstance(operator, Joint) else "mean",
        }
        with replacing_durably(out) as target:
            _write_safetensors(target, merger, merged, metadata)
        if layers is not None and layers.config is not None:
            write_config(layers.config, out)
        return MergedFile(merger.differing, layers, warnings)


def _write_safetensors(
    target: BinaryIO,
    merger: _TensorMerger,
    merged: Mapping[str, Tensor],
    metadata: dict[str, str],
) -> None:
    """Write all tensors of `merger`, and those that are `merged` already, as a safetensors file.

    Tensors with large values come first, so that all are aligned.
    """
    header: dict[str, Any] = {"__metadata__": metadata}
    offset = 0
    kinds = dict(merger.kinds)
    for name, tensor in merged.items():
        kinds[name] = DTYPE_NAMES[tensor.dtype], [*tensor.shape]
    names = sorted(kinds, key=lambda name: (-_itemsize(kinds[name][0]), name))
    for name in names:
        dtype, shape = kinds[name]
        size = math.prod(shape) * _itemsize(dtype)
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [offset, offset + size]}
        offset += size
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    target.write(len(text).to_bytes(8, "little") + text)
    for name in names:
        chunks = [merged[name].reshape(-1)] if name in merged else merger.chunks(name)
        for chunk in chunks:
            target.write(chunk.view(torch.uint8).numpy().data)


def _itemsize(dtype: str) -> int:
    """Return the bytes of a value of this dtype, such as 2 for "BF16"."""
    bits = re.search(r"\d+", dtype)
    return int(bits[0]) // 8 if bits else 1


class _TensorMerger:
    """Merges model files one tensor at a time. `kinds` has each result's dtype and shape."""

    def __init__(
        self,
        models: list[MergeInput],
        weights: list[float],
        operator: Merge,
        base: MergeInput | None,
    ) -> None:
        self._models = models
        self._weights = weights
        self._shares = np.array(weights) / sum(weights)
        self._joint = operator if isinstance(operator, Joint) else None
        needs_base = self._joint is not None and self._joint.based
        self._base = base if needs_base else None
        for model in [*models, *([] if base is None else [base])]:
            self._check_compatible(model)
        if needs_base and base is None:
            raise ModelError(
                f"merge method {operator.name!r} needs a base, the model before fine-tuning",
                remedy="give it with --base",
            )
        ties = models[0].ties
        self.kinds = {name: kind for name, kind in models[0].kinds().items() if name not in ties}
        self.differing: list[str] = []
        self._spectral = {
            name: norm for norm in spectral_norms(self.kinds) for name in (norm.u, norm.v)
        }
        self._numbers = {name: number for number, name in enumerate(sorted(self.kinds))}
        self._relations: Relations | None = None
        if self._joint is not None and self._joint.related:
            self._relations = self._measure_model_distances()

    def _measure_model_distances(self) -> Relations:
        found = Relations(len(self._models))
        for name in filter(self._is_elementwise, self.kinds):
            flat = [model.tensor(name).reshape(-1) for model in self._models]
            for start in range(0, flat[0].numel(), CHUNK):
                chunks = [values[start : start + CHUNK] for values in flat]
                found.add(torch.stack(chunks).double().numpy())
        return found

    def _prepared_rows(self, joint: Joint, name: str) -> NDArray[np.floating]:
        """Flatten and preprocess a tensor for the merge operator, one row per model.

        Random numbers depend on the name. Rows are in single precision if the file is.
        """
        number = self._numbers[name]
        base = self._base_values(name)
        single = running_mean_of(name, self.kinds) is None and self.kinds[name][0] in SINGLE
        rows = [
            joint.prepare(vector - base, replica, number).astype(np.float32 if single else float)
            for replica, vector in enumerate(self._values_by_model(name))
        ]
        return np.stack(rows)

    def _read(self, model: MergeInput, name: str) -> dict[str, Tensor]:
        """Return a tensor by its name; a running variance comes after its running mean.

        The variance of the pooled data depends on the means.
        """
        mean = running_mean_of(name, self.kinds)
        names = [name] if mean is None else [mean, name]
        return {each: model.tensor(each) for each in names}

    def _base_values(self, name: str) -> Vector | float:
        """Return a tensor of the base model as a vector; 0 if the merge uses no base."""
        return 0.0 if self._base is None else flatten_tensors(self._read(self._base, name))

    def _apply_operator(self, joint: Joint, name: str) -> Vector:
        rows = self._prepared_rows(joint, name)
        chunks = (rows[:, k : k + CHUNK].astype(np.float64) for k in range(0, rows.shape[1], CHUNK))
        combined = [joint.combine(chunk, self._shares, self._relations) for chunk in chunks]
        return np.concatenate([np.empty(0), *combined]) + self._base_values(name)

    def chunks(self, name: str) -> Iterator[Tensor]:
        """Yield the values of a merged tensor, some at a time, as flat tensors."""
        if not self._is_elementwise(name) or self._base is not None:
            yield self._merge_tensor(name).contiguous().reshape(-1)
            return
        flat = [model.tensor(name).reshape(-1) for model in self._models]
        size = flat[0].numel()
        with ThreadPoolExecutor() as threads:  # merges a batch while the one before is written
            ready: Iterator[Tensor] = iter(())
            for start in range(0, size, BATCH):
                starts = range(start, min(start + BATCH, size), CHUNK)
                next_batch = threads.map(partial(self._merged_chunk, name, flat), starts)
                yield from ready
                ready = next_batch
            yield from ready

    def _merged_chunk(self, name: str, flat: Sequence[Tensor], start: int) -> Tensor:
        """Merge one chunk of a tensor, from offset `start`; `flat` has each model's values."""
        merged = self._merge_values([values[start : start + CHUNK] for values in flat])
        if torch.isfinite(merged.sum()):
            return merged.to(flat[0].dtype)
        # merging the whole tensor keeps infinities that are allowed, and reports others by name
        return self._average_tensor(name).reshape(-1)[start : start + CHUNK].contiguous()

    def _is_elementwise(self, name: str) -> bool:
        """Tell whether each value of a tensor is merged independently of all other values."""
        alone = name not in self._spectral and running_mean_of(name, self.kinds) is None
        return alone and self.kinds[name][0] in REAL

    def _merge_values(self, values: Sequence[Tensor]) -> Tensor:
        """Merge flat `values`, one tensor for each model, in double precision."""
        if self._joint is not None:
            rows = torch.stack([*values]).double().numpy()
            return torch.from_numpy(self._joint.combine(rows, self._shares, self._relations))
        total = torch.zeros(len(values[0]), dtype=torch.float64)
        for chunk, share in zip(values, self._shares.tolist(), strict=True):
            total.add_(chunk, alpha=share)
        return total

    def _merge_tensor(self, name: str) -> Tensor:
        """Return a merged tensor. Raises ModelError if it cannot be merged."""
        if re.fullmatch(INTEGERS, self.kinds[name][0]):
            return self._first_integer_tensor(name)
        if name in self._spectral:
            return self._spectral_vector(name)
        return self._average_tensor(name)

    def _first_integer_tensor(self, name: str) -> Tensor:
        """Return the first model's tensor of integers, and note if others differ.

        Integers are counters, indices or flags, so their mean would have no meaning.
        """
        first = self._models[0].tensor(name)
        others = [each for each in self._models[1:] if not torch.equal(each.tensor(name), first)]
        if others and "weight" in name.rpartition(".")[2]:
            raise ModelError(
                f"weight {name} consists of integers, which cannot be averaged, and differs "
                f"between {self._models[0].path} and {others[0].path}",
                remedy="merge the models before they are quantised",
            )
        if others and not name.endswith(COUNTER):
            self.differing.append(name)
        return first

    def _spectral_vector(self, name: str) -> Tensor:
        """Return u or v of a spectral norm, computed for the merged weight."""
        norm = self._spectral[name]
        first = self._models[0]
        u = first.tensor(norm.u)
        v = first.tensor(norm.v)
        dim = infer_dimension(first.tensor(norm.weight), u, v)
        if dim is None:
            return self._average_tensor(name)
        new_u, new_v = leading_singular_vectors(self._average_tensor(norm.weight), dim, u)
        return (new_v if name == norm.v else new_u).to(u.dtype)

    def _average_tensor(self, name: str) -> Tensor:
        """Merge one tensor of all models, by the weighted mean or the chosen operator.

        Infinities stay if all have the same sign; with both signs there is no mean, and ModelError
        is raised.
        """
        merged = {key: each.clone() for key, each in self._read(self._models[0], name).items()}
        with np.errstate(invalid="ignore"):
            if self._joint is not None:
                restore_tensors(merged, self._apply_operator(self._joint, name))
            else:
                restore_tensors(merged, average(self._values_by_model(name), self._weights))
        if np.isnan(flatten_tensors({name: merged[name]})).any():
            infinite = [
                str(model.path)
                for model in self._models
                if np.isinf(flatten_tensors({name: model.tensor(name)})).any()
            ]
            remedy = "leave out the models with infinite values"
            if infinite:
                remedy = f"check {' and '.join(infinite[:2])}, or leave one of them out"
            raise ModelError(
                f"tensor {name} has no mean: its infinite values have both signs, +inf and −inf",
                remedy=remedy,
            )
        return merged[name]

    def _values_by_model(self, name: str) -> Iterator[Vector]:
        """Yield for each model what `_read` returns, concatenated into one vector."""
        for model in self._models:
            vector = flatten_tensors(self._read(model, name))
            if np.isnan(vector).any():
                raise ModelError(
                    f"{model.path}: tensor {name} holds NaN", remedy="leave out this model"
                )
            yield vector

    def _check_compatible(self, model: MergeInput) -> None:
        """Raise ModelError if `model` cannot be merged with the first one."""
        first = self._models[0]
        missing = sorted({*model.names} ^ {*first.names})
        if missing:
            lacking, other = first, model
            if missing[0] in first.names:
                lacking, other = model, first
            raise ModelError(
                f"{lacking.path} has no tensor {missing[0]}, but {other.path} has",
                remedy="merge only models of the same architecture, and adapters that have trained "
                "the same biases and modules_to_save",
            )
        if model.groups != first.groups:
            tied, other = first, model
            if model.ties:
                tied, other = model, first
            alias, name = next(iter(tied.ties.items()))
            raise ModelError(
                f"{alias} is tied to {name} in {tied.path}, but not in {other.path}",
                remedy="merge only models with the same tied weights",
            )
        kinds = model.kinds()
        for name, (dtype, shape) in first.kinds().items():
            own_dtype, own_shape = kinds[name]
            if own_shape != shape:
                raise ModelError(
                    f"tensor {name} has shape {own_shape} in {model.path}, but {shape} in "
                    f"{first.path}",
                    remedy="merge only models of the same architecture",
                )
            if own_dtype != dtype:
                raise ModelError(
                    f"tensor {name} is {own_dtype} in {model.path}, but {dtype} in {first.path}",
                    remedy="convert the models to the same dtype",
                )
            if not re.fullmatch(f"{FLOATS}|{INTEGERS}", dtype):
                raise ModelError(
                    f"{model.path}: tensor {name} is {dtype}, which cannot be averaged",
                    remedy="convert the model to another dtype",
                )
