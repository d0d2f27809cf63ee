"""Merge the low-rank layers of several models, such as LoRA adapters.

A layer changes a weight by s·B·A, see `decent.model.low_rank`. The merged layer has the mean of
these changes, cut to the rank of the first adapter or to another one. A layer that an adapter lacks
is not changed by it.

The scale s follows from the adapters' configuration, or from a tensor `alpha` next to the factors.
Other files are merged only if they have the same scale, by their metadata or by the user's word.
The result has to keep that scale, so only metadata let its rank grow.
"""

import json
import math
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec
import torch
from torch import Tensor

from decent.errors import ConfigError, ModelError
from decent.merge_files.adapter_config import (
    MERGE_INTO_BASE,
    SAVE_AGAIN,
    SCALING,
    AdapterConfig,
    with_targets_of_all,
)
from decent.merge_files.merge_inputs import MergeInput
from decent.model.devices import torch_threads
from decent.model.low_rank import (
    LowRankUpdate,
    cut_to_rank,
    distance,
    factor_pairs,
    in_shared_basis,
    mean_change,
    mean_of_factors,
    norm,
    pad_to_rank,
)

Rank = int | Literal["all"] | None
"""of a merged adapter: "all" keeps the exact mean, None is the rank of the first adapter"""

OF_DIFFUSERS = "lora_adapter_metadata"
OTHER_ADAPTERS = (
    r"\b(lora_magnitude_vector|dora_scale|lora_E|lora_mid|hada_w\w+|lokr_w\w+|vera_lambda_\w+"
    r"|b?oft_\w+)\b"
)
"""parts of the names of parameters whose mean does not change weights by the mean: those of DoRA,
AdaLoRA, LoCon, LoHa, LoKr, VeRA, OFT and BOFT"""


class LoraLayerNames(NamedTuple):
    """The tensor names of a LoRA layer's factors A and B."""

    a: str
    b: str

    @property
    def module(self) -> str:
        """The name of the module in the base model."""
        return _name_in_base_model(re.split(r"\.?\blora_", self.a)[0])

    @property
    def alpha(self) -> str:
        """The name under which kohya's scripts store α."""
        return f"{self.a.partition('.lora_down')[0]}.alpha"

    @property
    def bias(self) -> str:
        """The name of the bias that is added to B·A·x, with `lora_bias`."""
        return f"{self.b.removesuffix('weight')}bias"


class Adapter:
    """The low-rank layers of one model."""

    def __init__(self, model: MergeInput, config: AdapterConfig | None) -> None:
        self.model = model
        self.config = config
        self._kinds = model.kinds()

    def __contains__(self, name: str) -> bool:
        """Tell whether the adapter has a tensor of this name."""
        return name in self._kinds

    def rank(self, layer: LoraLayerNames) -> int:
        """Return the rank r of a layer."""
        if self.config is not None:
            return self.config.rank(layer.module)
        return self._kinds[layer.a][1][0]

    def scale(self, layer: LoraLayerNames) -> float | None:
        """Return the scale of a LoRA layer, usually α/r; None if it is unknown."""
        if self.config is not None:
            return self.config.scale(layer.module)
        if layer.alpha in self:
            return float(self.model.tensor(layer.alpha)) / self.rank(layer)
        is_of_diffusers = self.model.path.name.startswith("pytorch_lora_weights")
        return 1.0 if is_of_diffusers and OF_DIFFUSERS not in self.model.metadata else None

    def dtypes(self, layer: LoraLayerNames) -> set[torch.dtype]:
        """Return the dtypes of a layer's factors."""
        return {self.model.tensor(name).dtype for name in layer}

    def changes(self, layer: LoraLayerNames, dtype: torch.dtype) -> list[LowRankUpdate]:
        """Return a layer's scaled LoRA update s·B·A; a grouped convolution has one per group."""
        a, b = (self._read_tensor(name, dtype) for name in layer)
        rank = self.rank(layer)
        groups = rank // b.shape[1] if b.dim() > 1 and b.numel() else 0
        if a.dim() < 2 or len(a) != rank or rank != groups * b.shape[1] or len(b) % groups:
            message = f"{layer.a} {[*a.shape]} and {layer.b} {[*b.shape]} are not of rank {rank}"
            raise ModelError(f"{self.model.path}: {message}", remedy=SAVE_AGAIN)
        scaled = b.flatten(1) * (self.scale(layer) or 1.0)
        pairs = zip(scaled.chunk(groups), a.flatten(1).chunk(groups), strict=True)
        return [LowRankUpdate(*pair) for pair in pairs]

    def _read_tensor(self, name: str, dtype: torch.dtype) -> Tensor:
        tensor = self.model.tensor(name).to(dtype)
        if not torch.isfinite(tensor).all():
            message = f"{self.model.path}: tensor {name} holds infinite values or NaN"
            raise ModelError(message, remedy="leave out this adapter")
        return tensor


@dataclass
class MergedLayer:
    """The tensors of a merged LoRA layer, and squared norms that measure the merge's error."""

    rank: int
    tensors: dict[str, Tensor] = field(default_factory=dict)
    mean: float = 0.0
    """the squared norm of the mean change"""
    lost: float = 0.0
    """the squared error of the truncation to `rank`"""
    error_of_factors: float = 0.0
    """the squared distance between the mean change and the product of the mean factors; NaN if the
    adapters' ranks differ"""

    def merge(
        self, changes: Sequence[LowRankUpdate], weights: Sequence[float], rank: int
    ) -> LowRankUpdate:
        """Return the weighted mean of `changes` at the given `rank`, and record the error."""
        mean = mean_change(changes, weights)
        if mean.rank <= rank:
            merged = pad_to_rank(mean, rank)
        else:
            basis, changes = in_shared_basis(changes)
            mean = mean_change(changes, weights)
            cut = cut_to_rank(mean, rank)
            merged = LowRankUpdate(basis.b @ cut.b, cut.a @ basis.a)
            self.lost += distance(mean.double(), cut.double()) ** 2
        self.mean += norm(mean) ** 2
        if len({change.rank for change in changes}) > 1:
            self.error_of_factors = math.nan
        else:
            self.error_of_factors += distance(mean, mean_of_factors(changes, weights)) ** 2
        return merged


@dataclass
class MergedLayers:
    """All merged layers, and the configuration of the merged adapter, if the adapters have one."""

    layers: list[MergedLayer]
    config: AdapterConfig | None

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The tensors of all layers, by name."""
        return {name: value for layer in self.layers for name, value in layer.tensors.items()}

    @property
    def ranks(self) -> set[int]:
        """The ranks of the layers."""
        return {layer.rank for layer in self.layers}

    @property
    def lost(self) -> float:
        """The relative error, 0 to 1, from truncating the mean update to the merged rank."""
        return self._relative_norm([layer.lost for layer in self.layers])

    @property
    def error_of_factors(self) -> float | None:
        """The relative error that averaging the factors A and B separately would have caused.

        None if the adapters' ranks differ, because then their factors have no mean.
        """
        error = self._relative_norm([layer.error_of_factors for layer in self.layers])
        return None if math.isnan(error) else error

    def _relative_norm(self, squares: Sequence[float]) -> float:
        mean = sum(layer.mean for layer in self.layers)
        return math.sqrt(sum(squares) / mean) if mean else 0.0


def find_layers(models: Sequence[MergeInput]) -> list[LoraLayerNames]:
    """Return the low-rank layers that any of these models has.

    Raises ModelError if a model has parameters of adapters of another kind.
    """
    names = {name: model for model in reversed(models) for name in model.names}
    for name, model in names.items():
        if re.search(OTHER_ADAPTERS, name):
            message = f"{model.path} has an adapter that decent merge does not support: {name}"
            raise ModelError(message, remedy=MERGE_INTO_BASE)
    pairs = factor_pairs(names)
    return [LoraLayerNames(a, b) for a, b in pairs.items() if a not in models[0].ties]


def copies_of_base(models: Sequence[MergeInput]) -> dict[str, Tensor]:
    """Return the base model's tensors that are stored in some adapter files, but not in all.

    peft saves those of an embedding or a head that has an adapter, although they were not trained.
    """
    copies = {}
    for model in reversed(models):
        for name in model.names:
            module, _, _ = name.rpartition(".")
            is_copy = module.endswith(".base_layer") and f"{module}.weight" in model.names
            if is_copy and not all(name in each.names for each in models):
                copies[name] = model.tensor(name)
    return copies


def merge_layers(
    layers: Sequence[LoraLayerNames],
    models: Sequence[MergeInput],
    weights: Sequence[float],
    configs: Sequence[AdapterConfig],
    rank: Rank = None,
    is_same_scale: bool = False,
) -> MergedLayers:
    """Merge these low-rank layers of `models`. There is a configuration for each model, or none."""
    is_scale_kept = False
    if configs:
        adapters = [Adapter(*each) for each in zip(models, configs, strict=True)]
    else:
        in_metadata = _scaling_in_metadata(models)
        is_scale_kept = rank in (None, "all") if in_metadata else is_same_scale and not rank
        _check_no_experts(layers, models[0])
        adapters = [Adapter(model, None) for model in models]
        layers = [_with_factors_in_order(layer, models) for layer in layers]
    ranks = {layer: _choose_rank(layer, adapters, rank, is_scale_kept) for layer in layers}
    config = None
    if configs:
        config = with_targets_of_all(configs, [layer.module for layer in layers])
        if rank is not None:
            config = config.with_ranks({layer.module: ranks[layer] for layer in layers})
    merge = partial(_merge_layer, adapters=adapters, weights=weights, config=config)
    # layers in parallel, each on one thread: the matrices are too small for more
    pool = ThreadPoolExecutor(torch.get_num_threads(), "", torch.set_num_threads, (1,))
    with torch_threads(1), pool as threads:
        merged = [*threads.map(merge, layers, ranks.values())]
    return MergedLayers(merged, config)


def _name_in_base_model(name: str) -> str:
    """Remove peft's additions from a tensor name, which gives its name in the base model."""
    return name.removeprefix("base_model.model.").replace(".base_layer", "")


def _check_no_experts(layers: Sequence[LoraLayerNames], model: MergeInput) -> None:
    """Raise ModelError if a LoRA layer stacks the factors of a mixture of experts.

    peft adapts a parameter with a matrix for each expert in this way (`target_parameters`).
    """
    kinds = model.kinds()
    stacked = {
        _name_in_base_model(name).rpartition(".")[0]
        for name, (_, shape) in kinds.items()
        if len(shape) == 3
    }
    for layer in layers:
        if layer.module in stacked and layer.a in kinds and len(kinds[layer.a][1]) == 2:
            message = (
                f"{model.path} adapts a mixture of experts, which decent merge does not support"
            )
            raise ModelError(f"{message}: {layer.a}", remedy=MERGE_INTO_BASE)


def _with_factors_in_order(layer: LoraLayerNames, models: Sequence[MergeInput]) -> LoraLayerNames:
    """Swap a layer's factors if they are stored transposed, so that its update is always B·A.

    The factors can be multiplied either way if m = n, but the rank is the smaller size.
    """
    model = next(model for model in models if layer.a in model.names and layer.b in model.names)
    kinds = model.kinds()
    a = kinds[layer.a][1]
    b = kinds[layer.b][1]
    if len(a) == len(b) == 2 and a[1] == b[0] < a[0]:
        return LoraLayerNames(layer.b, layer.a)
    return layer


def metadata_for_all_ranks(models: Sequence[MergeInput]) -> dict[str, str]:
    """Return the metadata of diffusers, if any, for the sum of the ranks and the same scale."""
    scaling = _scaling_in_metadata(models)
    settings = json.loads(models[0].metadata.get(OF_DIFFUSERS, "{}"))
    for key, value in scaling.items():
        name = key.rpartition(".")[2]
        is_root = "alpha" in name and scaling.get(key.removesuffix(name) + "use_rslora")
        factor = math.sqrt(len(models)) if is_root else len(models)
        if isinstance(value, dict):
            settings[key] = {module: each * factor for module, each in value.items()}
        elif name in ("r", "lora_alpha"):
            settings[key] = value * factor
    return {OF_DIFFUSERS: json.dumps(settings)} if scaling else {}


def _scaling_in_metadata(models: Sequence[MergeInput]) -> dict[str, Any]:
    """Return the ranks and alphas in diffusers' metadata. Raises ModelError if they differ."""
    found = []
    for model in models:
        with ModelError.about(model.path, remedy="save the adapter again"):
            text = model.metadata.get(OF_DIFFUSERS, "{}")
            settings = msgspec.json.decode(text, type=dict[str, Any])
        found.append({k: v for k, v in settings.items() if k.rpartition(".")[2] in SCALING})
        if found[-1] != found[0]:
            message = f"{models[0].path} and {model.path} have different ranks or alphas"
            raise ModelError(message, remedy="merge each adapter into its base model instead")
    return found[0]


def _choose_rank(
    layer: LoraLayerNames, adapters: Sequence[Adapter], rank: Rank, is_scale_kept: bool
) -> int:
    """Return the rank of a merged layer."""
    owners = [adapter for adapter in adapters if layer.a in adapter]
    ranks = [owner.rank(layer) for owner in owners]
    if None in [owner.scale(layer) for owner in owners]:
        _check_equal_scales(layer, adapters, is_scale_kept)
    if rank == "all":
        return sum(ranks)
    if rank is not None:
        return rank
    first = adapters[0].config
    return ranks[0] if first is None else first.rank(layer.module)


def _check_equal_scales(
    layer: LoraLayerNames, adapters: Sequence[Adapter], is_scale_kept: bool
) -> None:
    """Raise an error unless a LoRA layer's unknown scale can be taken as equal in all adapters."""
    remedy = "give the folders of the adapters, each with its adapter_config.json"
    first, *others = adapters
    if not is_scale_kept:
        raise ModelError(
            f"{first.model.path} does not record the scale alpha/r, which this merge needs",
            remedy=f"{remedy}. If all have the same alpha and r, add --same scale --rank first",
        )
    for other in others:
        for one, two in ((first, other), (other, first)):
            if layer.a not in one:
                message = f"{one.model.path} has no tensor {layer.a}, but {two.model.path} has"
                raise ModelError(message, remedy=remedy)
            if one.scale(layer) is None and two.scale(layer) is not None:
                message = f"{one.model.path} does not record the scale of {layer.module}"
                raise ModelError(f"{message}, but {two.model.path} does", remedy=remedy)
        if first.rank(layer) != other.rank(layer):
            raise ModelError(
                f"{layer.a} has rank {first.rank(layer)} in {first.model.path}, but "
                f"{other.rank(layer)} in {other.model.path}, and their scales are unknown",
                remedy=remedy,
            )


def _merge_layer(
    layer: LoraLayerNames,
    rank: int,
    adapters: Sequence[Adapter],
    weights: Sequence[float],
    config: AdapterConfig | None,
) -> MergedLayer:
    """Merge one LoRA layer of all adapters. `config` describes the merged adapter."""
    owners = [adapter for adapter in adapters if layer.a in adapter]
    first = owners[0]
    scale = first.scale(layer) or 1.0
    if config is not None:
        scale = config.scale(layer.module)
    dtypes = set().union(*(owner.dtypes(layer) for owner in owners))
    dtype = torch.float64 if torch.float64 in dtypes else torch.float32
    changes = {owner: owner.changes(layer, dtype) for owner in owners}
    groups = len(changes[first])
    if rank % groups:
        message = f"rank {rank} cannot be divided among the {groups} groups of {layer.module}"
        raise ConfigError(message, remedy=f"choose a multiple of {groups} with --rank")
    for owner in owners[1:]:
        if _matrix_sizes(changes[owner]) != _matrix_sizes(changes[first]):
            message = f"{layer.module} has another shape in {owner.model.path} than in"
            remedy = "merge only adapters of the same base model"
            raise ModelError(f"{message} {first.model.path}", remedy=remedy)
    no_change = [LowRankUpdate(change.b[:, :0], change.a[:0]) for change in changes[first]]
    merged = MergedLayer(rank)
    blocks = [
        merged.merge(each, weights, rank // groups)
        for each in zip(*(changes.get(adapter, no_change) for adapter in adapters), strict=True)
    ]
    a = first.model.tensor(layer.a)
    b = first.model.tensor(layer.b)
    new_a = torch.cat([block.a for block in blocks])
    new_b = torch.cat([block.b for block in blocks]) / scale
    merged.tensors[layer.a] = new_a.reshape(rank, *a.shape[1:]).to(a.dtype)
    merged.tensors[layer.b] = new_b.reshape(len(b), rank // groups, *b.shape[2:]).to(b.dtype)
    if layer.alpha in first:
        alpha = first.model.tensor(layer.alpha)
        merged.tensors[layer.alpha] = torch.full_like(alpha, scale * rank)
    if layer.bias in first:
        bias = first.model.tensor(layer.bias)
        mean = torch.zeros_like(bias, dtype=torch.float64)
        for owner, weight in zip(adapters, weights, strict=True):
            if layer.bias in owner:
                own_scale = owner.scale(layer) or 1.0
                mean += owner.model.tensor(layer.bias) * own_scale * weight / sum(weights)
        merged.tensors[layer.bias] = (mean / scale).to(bias.dtype)
    return merged


def _matrix_sizes(changes: Sequence[LowRankUpdate]) -> list[tuple[int, int]]:
    """Return the sizes [m, n] of the changed matrices."""
    return [(len(change.b), change.a.shape[1]) for change in changes]
