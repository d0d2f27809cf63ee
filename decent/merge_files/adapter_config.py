"""`adapter_config.json`, which peft saves next to the tensors of an adapter.

An adapter of type LoRA changes the weight of a module by s·B·A. The scale s is α/r, or α/√r if the
adapter is rank-stabilised (arXiv 2312.03732). `rank_pattern` and `alpha_pattern` give some modules
another rank r or α: a key is a regular expression for the end of a module's name, and the first one
that matches counts.
"""

import math
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import filterfalse, pairwise
from pathlib import Path
from typing import Annotated, Any

import msgspec

from decent.errors import ConfigError, ModelError
from decent.files.run_folder import ADAPTER_CONFIG
from decent.files.writing import write_json

ADAPTER = "adapter_model"
"""the beginning of the names of an adapter's files"""
SAVE_AGAIN = "save the adapter again with save_pretrained()"
MERGE_INTO_BASE = (
    "merge each adapter into its base model with peft's merge_and_unload(), save these models, and "
    "merge them"
)
"""what always works, whatever the type of the adapters"""

LINEAR = {"IA3", "LN_TUNING"}
"""types whose change of a weight is linear in the adapter's parameters: W·diag(l) (arXiv
2205.05638), and the parameters of norm layers"""
VARIANTS = {
    "use_dora": "DoRA",
    "use_bdlora": "BD-LoRA",
    "use_qalora": "QALoRA",
    "kasa_config": "KaSA",
    "monteclora_config": "MonteCLoRA",
    "arrow_config": "Arrow routing",
    "target_parameters": "target_parameters",
}
"""settings of LoRA with which the change is not a product of two factors, and their names"""
CHANGE_THE_BASE = "pissa", "olora", "corda", "astra", "loftq", "lora_ga"
"""values of `init_lora_weights` with which peft also changes the base model"""
MAY_DIFFER = re.compile(
    r"dropout|^init_|(eva|loftq|runtime)_config|megatron_core|qalora_group_size|fan_in_fan_out|"
    r"inference_mode|peft_version|auto_mapping|base_model|revision|^bias$|modules_to_save"
)
"""settings that do not say what the tensors mean, or that are checked in another way"""
TARGETS = "target_modules", "exclude_modules", "layers_to_transform", "layers_pattern"
"""settings that say which modules have an adapter"""

Rank = Annotated[int, msgspec.Meta(ge=1)]
Alpha = Annotated[float, msgspec.Meta(gt=0)]


class _LoraScaling(msgspec.Struct, frozen=True):
    """The settings of a peft adapter that determine each LoRA layer's rank and scale."""

    r: Rank = 8
    lora_alpha: Alpha = 8
    use_rslora: bool = False
    rank_pattern: dict[str, Rank] | None = None
    alpha_pattern: dict[str, Alpha] | None = None


SCALING = _LoraScaling.__struct_fields__


@dataclass(frozen=True)
class AdapterConfig:
    """The configuration of an adapter; `settings` are all keys of the file at `path`."""

    path: Path
    settings: dict[str, Any]

    @cached_property
    def _scaling(self) -> _LoraScaling:
        return msgspec.convert(self.settings, _LoraScaling)

    @property
    def has_factors(self) -> bool:
        """Tell whether the adapter changes weights by products of two factors, as LoRA does."""
        return bool(self.settings.get("peft_type") == "LORA")

    def rank(self, module: str) -> int:
        """Return the LoRA rank r of a module."""
        return _pattern_value(self._scaling.rank_pattern, module, self._scaling.r)

    def scale(self, module: str) -> float:
        """Return the factor by which a module's LoRA update B·A is scaled: α/r, or α/√r."""
        alpha = _pattern_value(self._scaling.alpha_pattern, module, self._scaling.lora_alpha)
        rank = self.rank(module)
        return alpha / (math.sqrt(rank) if self._scaling.use_rslora else rank)

    def with_ranks(self, ranks: Mapping[str, int]) -> AdapterConfig:
        """Return the configuration of an adapter whose modules have these `ranks`.

        α is such that α/r stays about the same. For rank-stabilised adapters, α itself stays.
        """
        usual = Counter(ranks.values()).most_common(1)[0][0]
        # a name alone would also match modules that end with it
        rank_pattern = {f"^{name}": rank for name, rank in ranks.items() if rank != usual}
        changes: dict[str, Any] = {"r": usual, "rank_pattern": rank_pattern, "alpha_pattern": {}}
        if not self._scaling.use_rslora:
            per_rank = self._scaling.lora_alpha / self._scaling.r
            changes["lora_alpha"] = max(round(per_rank * usual), 1)
            changes["alpha_pattern"] = {
                name: max(round(per_rank * rank), 1) for name, rank in rank_pattern.items()
            }
        return replace(self, settings=self.settings | changes)


def _pattern_value[Value](
    pattern: Mapping[str, Value] | None, module: str, otherwise: Value
) -> Value:
    """Look up a module in peft's `rank_pattern` or `alpha_pattern`, with a default."""
    for key, value in (pattern or {}).items():
        if re.match(rf"(.*\.)?({key})$", module):
            return value
    return otherwise


def read_configs(models: Sequence[Path]) -> list[AdapterConfig]:
    """Return the configuration next to each adapter; an empty list if there are none.

    Raises ModelError if an adapter cannot be merged, or not with the others.
    """
    configs = []
    for model in models:
        path = model.parent / ADAPTER_CONFIG
        if not model.name.startswith(ADAPTER) or not path.exists():
            continue
        with ModelError.about(path, remedy=SAVE_AGAIN):
            settings = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
            msgspec.convert(settings, _LoraScaling)
        configs.append(AdapterConfig(path, settings))
        _check_supported(configs[-1])
        _check_settings_match(configs[0], configs[-1])
    if configs and len(configs) < len(models):
        message = f"{len(configs)} of {len(models)} models are adapters with {ADAPTER_CONFIG}"
        raise ModelError(message, remedy="give only adapters with their configurations")
    return configs


def write_config(config: AdapterConfig, model: Path) -> None:
    """Write the configuration for the adapter in the file `model`."""
    if model.name.startswith(ADAPTER):
        write_json(model.parent / ADAPTER_CONFIG, config.settings)


def check_config_fits(config: AdapterConfig, model: Path, first: AdapterConfig) -> None:
    """Check that a merged adapter written to `model` would be loaded with the right configuration.

    A file with a name of its own gets no configuration, so it needs that of the first adapter.
    """
    remedy = "give the folders of the adapters, and a new folder with -o"
    if model.name.startswith(ADAPTER):
        if (model.parent / ADAPTER_CONFIG).exists():
            raise ConfigError(f"{model.parent / ADAPTER_CONFIG} exists already", remedy=remedy)
    elif any(config.settings.get(key) != first.settings.get(key) for key in (*SCALING, *TARGETS)):
        message = f"the merged adapter needs another configuration than {first.path}"
        raise ConfigError(message, remedy=f"{remedy}, or try --rank first")


def _check_supported(config: AdapterConfig) -> None:
    """Raise ModelError for adapters whose mean cannot be computed from their parameters."""
    kind = config.settings.get("peft_type")
    if kind in LINEAR:
        return
    reason = ""
    if not config.has_factors:
        reason = f"an adapter of type {kind}"
    for key, name in VARIANTS.items():
        if config.settings.get(key):
            reason = f"an adapter with {name}"
    if str(config.settings.get("init_lora_weights")).startswith(CHANGE_THE_BASE):
        reason = f"an adapter with init_lora_weights = {config.settings['init_lora_weights']!r}"
    if reason:
        message = f"{config.path.parent} is {reason}, which decent merge does not support"
        raise ModelError(message, remedy=MERGE_INTO_BASE)


def _check_settings_match(first: AdapterConfig, other: AdapterConfig) -> None:
    """Raise ModelError if two adapters differ in a setting that must match, such as `peft_type`."""
    keys = {*first.settings, *other.settings} - {*SCALING, *TARGETS}
    for key in sorted(filterfalse(MAY_DIFFER.search, keys)):
        one = _normalise_setting(first.settings.get(key))
        two = _normalise_setting(other.settings.get(key))
        if one != two and not (key == "task_type" and None in (one, two)):
            message = f"{key} is {one!r} in {first.path}, but {two!r} in {other.path}"
            raise ModelError(message, remedy=MERGE_INTO_BASE)


def _normalise_setting(value: Any) -> Any:
    """Normalise a setting for comparison: empty values become None, lists of names are sorted."""
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return sorted(value) or None
    return value or None


def _base_name(config: AdapterConfig) -> str:
    """Return the name or the folder of an adapter's base model; empty if it is unknown."""
    path = str(config.settings.get("base_model_name_or_path") or "").replace("\\", "/").rstrip("/")
    cached = re.search(r"models--([^/]+)/snapshots/", path)  # in the cache of huggingface_hub
    if cached:
        return cached[1].replace("--", "/")
    return str(Path(path).resolve()) if path and Path(path).is_dir() else path


def check_same_base(configs: Sequence[AdapterConfig]) -> None:
    """Raise ModelError if two adapters name different base models, or different revisions."""
    for read in (_base_name, lambda config: config.settings.get("revision")):
        for first, other in pairwise(filter(read, configs)):
            if read(first) != read(other):
                raise ModelError(
                    f"{first.path.parent} was trained on {read(first)}, but {other.path.parent} "
                    f"on {read(other)}",
                    remedy="if these are the same model under two names, add --same base",
                )


def with_targets_of_all(
    configs: Sequence[AdapterConfig], modules: Collection[str]
) -> AdapterConfig:
    """Return the first adapter's configuration, extended to target the modules of all adapters."""
    first = configs[0]
    settings = first.settings | {"init_lora_weights": True}
    settings.pop("eva_config", None)  # for another way to initialise the weights
    for key in TARGETS:
        values = [_normalise_setting(config.settings.get(key)) for config in configs]
        if any(value != values[0] for value in values):
            settings |= {key: None for key in TARGETS if key in settings}
            settings["target_modules"] = sorted(modules)
            break
    return replace(first, settings=settings)
