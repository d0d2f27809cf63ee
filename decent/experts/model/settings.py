"""The settings of an ensemble: one TOML file that every `decent experts` command reads.

    seed
    [data] [partition]      what is learned, and how it is divided among K experts
    [expert] [router]       which networks are trained, and for how long
    [common]                how long one model is trained before the experts branch from it
    [sampling]              defaults for drawing samples

Each setting is declared here once, like the keys of `decent.config`. All values are checked before
anything starts. `decent experts partition` writes the complete
settings to `settings.toml` in the ensemble's folder, where later commands read them.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from decent import compat
from decent.config import Strict
from decent.errors import ConfigError
from decent.experts.model.records import CONFIG, LATENT, PRETRAINED, SOURCE
from decent.files.writing import read_json, write_atomic
from decent.inputs import finder, toml, trust, validation
from decent.inputs.numbers import LARGEST_REAL, Count, Positive, Whole
from decent.learning.recipe import FractionBelowOne, NonNegative, Recipe, UnitInterval

FILE = "settings.toml"
FILES = (".npy", ".npz", ".safetensors", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz", ".zip")
"""suffixes of files that hold data; other files are settings"""
OURS = ("pca:", "transformers:", "datasets:")
"""prefixes of names that contain a colon and do not refer to a user's code"""


class DataTable(Strict, frozen=True):
    """The data, and the latent space that the models work in."""

    source: str = "fashion-mnist"
    """The data: "fashion-mnist", "digits", a folder, an archive, an array file, "datasets:PATH" or
    package.module:function."""
    options: dict[str, Any] = {}  # noqa: RUF012 (msgspec copies it)
    """Options of the source, such as `size`."""
    latent: str = "pca:64"
    """Latent space: "pca:SIZE", "none", an autoencoder ("diffusers:PATH"), or another ensemble's
    space ("ensemble:PATH")."""
    conditional: bool = False
    """Condition the models on class labels."""
    text: str = ""
    """Caption encoder: "transformers:PATH", or "diffusers:PATH" for a pipeline's encoders."""
    flip: bool = False
    """Mirror training images at random."""
    crop: Annotated[float, Meta(gt=0, le=1)] = 1.0
    """Smallest fraction of each side that a random crop keeps."""
    validation: FractionBelowOne | Literal["auto"] = "auto"
    """Fraction of samples held out. "auto" is 0.05, or 0 with a test set or fewer than 100
    samples."""


class PartitionTable(Strict, frozen=True):
    """How the samples are divided among the experts."""

    experts: Count = 8
    """Number of experts."""
    method: Literal["features", "labels", "random"] = "features"
    """Divide samples by similar "features", by "labels", or at "random"."""
    features: str = "pca:64"
    """Features for clustering: "pca:SIZE", "latent", "pixels", "transformers:MODEL" or
    package.module:function."""
    fine: Count = 128
    """Number of small clusters, which are then grouped into one per expert."""
    balance: NonNegative = 0.25
    """Cluster sizes stay within a factor of 1 + `balance` of the average."""
    duplicates: FractionBelowOne = 0.05
    """Relative distance below which samples are duplicates. The validation split keeps duplicates
    together."""

    def __post_init__(self) -> None:
        if self.method == "features" and self.fine < self.experts:
            raise ConfigError(
                f"partition.fine = {self.fine} is less than partition.experts = {self.experts}",
                remedy="use about 16 fine centroids for each expert",
            )


class TrainingTable(Recipe, frozen=True):
    """How one network is trained. Experts and router have different defaults."""

    network: str = "mlp"
    """The network: "mlp", "unet", "dit", "diffusers" or package.module:Class."""
    options: dict[str, Any] = {}  # noqa: RUF012 (msgspec copies it)
    """Options of the network, such as `width` and `depth`."""
    batch_size: Count = 64
    """Samples per batch."""
    steps: Count = 8000
    lr: Positive = 1e-3
    """Learning rate of AdamW."""
    warmup: Whole = 100
    decay: UnitInterval = 0.2
    weight_decay: NonNegative = 0.0
    """Weight decay of AdamW."""
    clip: NonNegative = 1.0
    ema: FractionBelowOne = 0.999
    times: str = "logit_normal"
    """Distribution of noise levels: "uniform", "logit_normal" or "logit_normal:MEAN:STD". MEAN is
    the log of the timestep shift."""
    drop_condition: FractionBelowOne = 0.1
    """Fraction of samples trained without their label or caption, for guidance."""
    start: str = ""
    """Initial weights: "diffusers:PATH", or the folder of a network that decent has trained."""
    lora: Whole = 0
    """LoRA rank, if `start` is a diffusers model. 0 trains all weights."""


class RouterTable(TrainingTable, frozen=True):
    """How the router is trained."""

    batch_size: Count = 256
    steps: Count = 4000
    lr: Positive = 2e-3
    times: str = "uniform"
    balanced: bool = False
    """Sample all clusters equally often, and correct the loss for it."""


class CommonTable(Strict, frozen=True):
    """The model on all data that the experts start from. It has the settings of an expert."""

    steps: Whole | Literal["auto"] = "auto"
    """Training steps of the common model. 0 trains the experts in full isolation. "auto" is as many
    as all experts make together, or 0 with `expert.start`."""


class SamplingTable(Strict, frozen=True):
    """Defaults for drawing samples."""

    strategy: str = "nucleus:0.9"
    """How the experts are combined: "full", "top_k:N", "nucleus:Q", "threshold:P", "sample:N",
    "travel:N" or "ancestral"; or several in turn, such as "full@0.7, top_k:1"."""
    steps: Count = 40
    """Number of steps from noise to data."""
    method: Literal["euler", "heun", "adaptive"] = "euler"
    """Solver: "euler", "heun" or "adaptive". `--method adaptive:1e-3` sets a tolerance."""
    guidance: Annotated[float, Meta(ge=-LARGEST_REAL, le=LARGEST_REAL)] = 1.0
    """Classifier-free guidance scale. 1 turns guidance off."""
    shift: Positive = 1.0
    """Timestep shift. Large images need more than 1, often 3."""
    preview_every: Whole = 1000
    """Training steps between preview images. 0 turns them off."""


class Settings(Strict, frozen=True):
    """All settings of an ensemble."""

    seed: Whole = 0
    """Seed for all random numbers."""
    data: DataTable = DataTable()
    partition: PartitionTable = PartitionTable()
    expert: TrainingTable = TrainingTable()
    router: RouterTable = RouterTable()
    sampling: SamplingTable = SamplingTable()
    common: CommonTable = CommonTable()

    @property
    def common_steps(self) -> int:
        """The steps of the common model; 0 if there is none."""
        if self.common.steps != "auto":
            return self.common.steps
        if self.expert.start:
            return 0
        return self.partition.experts * self.expert.steps

    def to_toml(self) -> str:
        """Return the complete settings as TOML."""
        return toml.dumps(msgspec.to_builtins(self))


def load(source: str | Path | None = None, overrides: Iterable[str] = ()) -> Settings:
    """Read settings and apply `overrides`, which are KEY=VALUE with dotted keys.

    `source` is a TOML file or the name of one that comes with decent (`launch/experts/`). It may
    also be data, which is then used with the default settings; None gives the defaults alone.
    Raises ConfigError.
    """
    data: dict[str, Any] = {}
    if source is not None:
        is_on_hub = str(source).startswith("datasets:")
        path = Path(source)
        if not is_on_hub:
            path = finder.find_file("settings", source, "launch/experts", ConfigError)
        is_data = is_on_hub or path.is_dir() or path.name.lower().endswith(FILES)
        if is_data:
            data = {"data": {"source": str(source)}}
        else:
            is_stored = path.name == FILE and (path.parent / LATENT).is_dir()
            kind = "ensemble_settings" if is_stored else "settings"
            data = compat.upgrade_data(kind, toml.read(path), path)
            _use_copied_model(data, path)
    for override in overrides:
        toml.apply_setting(data, override)
    return validation.convert(data, Settings)


def _use_copied_model(data: dict[str, Any], path: Path) -> None:
    """If `path` is the settings file of an ensemble that has a copy of the pretrained model, let
    `expert.start` name the copy."""
    copy = path.resolve().parent / PRETRAINED
    expert = data.get("expert")
    if path.name != FILE or not isinstance(expert, dict) or not (copy / CONFIG).is_file():
        return
    if read_json(copy / CONFIG).get(SOURCE) == expert.get("start"):
        expert["start"] = f"diffusers:{copy}"


def with_original_start(settings: Settings, folder: Path) -> Settings:
    """If `expert.start` names the copy in the ensemble's `folder`, name what was copied."""
    copy = folder.resolve() / PRETRAINED
    if settings.expert.start != f"diffusers:{copy}":
        return settings
    expert = msgspec.structs.replace(settings.expert, start=read_json(copy / CONFIG)[SOURCE])
    return msgspec.structs.replace(settings, expert=expert)


def write(settings: Settings, folder: Path) -> None:
    """Write `settings` to the ensemble's folder `folder`."""
    tables = compat.add_format_number(msgspec.to_builtins(settings))
    write_atomic(folder / FILE, toml.dumps(tables).encode())


def read_settings(folder: Path) -> Settings:
    """Read the settings in the ensemble's folder `folder`.

    Raises UntrustedCode if they name code that the user has not allowed.
    """
    settings = load(folder / FILE)
    references: list[Any] = [settings.data.options]
    for table in (settings.expert, settings.router):
        references += [table.network, table.options]
    for name in (settings.data.source, settings.partition.features):
        if not name.startswith(OURS):
            references.append(name)
    trust.check(references, folder)
    return settings
