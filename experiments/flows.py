"""Compare ensembles of diffusion experts: train them with several seeds, and measure cost and
quality.

The settings of such an experiment:

    seeds = [0, 1]
    samples, epochs   for the `Evaluator`
    [common]          settings of `decent experts` for all contenders
    [contenders]      additional settings of each contender, by name

A seed determines clusters and trainings. Test pairs, noise and classifier are the same for all.

    training FLOPs    6 · multiply-adds of a forward pass · batch · steps: 2 for the forward pass
    and
                      4 for the backward pass. They include the router of an ensemble
    loss              the paired flow-matching loss on the test data (`evaluation.PairedLoss`)
    Fréchet distance  between samples and test data, decoded from the latent space, in the features
                      of a small classifier. The floor is that of equally many training images

A dense model is an ensemble of one expert. Trained networks are stored in runs/ddm/, by their
settings and the code of decent.experts, so experiments share them, and an interrupted experiment
continues.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean, stdev
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import numpy as np
import torch
import xxhash
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decent import experts as package
from decent.dev.reproduce.run import Progress
from decent.errors import RuntimeFault
from decent.experts.data import sources
from decent.experts.data.sources import Data
from decent.experts.folder import manifest, store
from decent.experts.folder.partition import open_partition, partition
from decent.experts.folder.store import Pipeline
from decent.experts.launch import parallel
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import Model
from decent.experts.model.sampling import sample
from decent.experts.model.settings import FILE, PartitionTable, Settings
from decent.experts.training.evaluation import PairedLoss, frechet_distance
from decent.files.records import Status
from decent.files.writing import write_atomic
from decent.inputs.validation import convert
from decent.model.model_file import load_state, save_model

T = TypeVar("T")
Row = dict[str, Any]
"""the figures of one model; None if there is none"""
Contenders = dict[str, Pipeline]
Measure = Callable[[dict[str, Any], Contenders, "Evaluator", Progress], T]
"""takes the settings of the experiment, and measures the contenders of one seed"""
TRAINING_SHARE = 0.7
"""the share of the time that training takes, for the progress"""
CACHE = Path("runs/ddm")
BATCH = 2000
"""samples that are drawn at a time"""
CLASSIFIER_BATCH = 128
Tell = Callable[[float], object]
"""takes the share of a training that is done, from 0 to 1"""


def run_seeds(
    settings: dict[str, Any], measure: Measure[T], progress: Progress
) -> tuple[list[T], Evaluator]:
    """Train the contenders with each seed, and return what `measure` returns for each."""
    results = []
    evaluator = None
    seeds = settings["seeds"]
    names = list(settings["contenders"])
    for k, seed in enumerate(seeds):
        tell = _part_of(progress, k, len(seeds), f", seed {seed}")
        contenders: Contenders = {}
        for i, name in enumerate(names):
            part = partial(_part_of(tell, i, len(names) / TRAINING_SHARE), f"training {name}")
            given = {"seed": seed, **settings["common"], **settings["contenders"][name]}
            contenders[name] = train_ensemble(given, part)
        if evaluator is None:
            first = contenders[names[0]]
            evaluator = Evaluator(first, samples=settings["samples"], epochs=settings["epochs"])
        results.append(measure(settings, contenders, evaluator, tell))
    assert evaluator is not None
    return results, evaluator


def _part_of(progress: Progress, done: float, parts: float, suffix: str = "") -> Progress:
    """Return the progress of one part, when `done` of so many `parts` are done."""
    return lambda action, share: progress(action + suffix, (done + share) / parts)


def train_ensemble(settings: dict[str, Any], tell: Tell = lambda share: None) -> Pipeline:
    """Return the ensemble with these settings of `decent experts`; train it if it is not stored."""
    folder = partition_data(settings)
    table = convert(settings, Settings).partition
    names = [store.expert_name(k) for k in range(table.experts)]
    if needs_router(table):
        names.insert(0, store.ROUTER)
    train_networks(folder, names, tell)
    return store.open_pipeline(folder)


def needs_router(table: PartitionTable) -> bool:
    """Return whether a router can know more about a sample's part than π.

    It cannot if there is only one part, or if the parts are random.
    """
    return table.experts > 1 and table.method != "random"


def partition_data(given: dict[str, Any]) -> Path:
    """Return the folder of an ensemble with these settings, and divide its data.

    Ensembles that differ only in their training have the same parts, which are computed once.
    """
    settings: Settings = convert(given, Settings)
    common = Settings(settings.seed, settings.data, settings.partition)
    folder = _stored(settings)
    parts = _stored(common)
    if not (parts / manifest.FILE).exists():
        partition(common, parts)
    if not folder.exists():
        with TemporaryDirectory(dir=CACHE) as temporary:
            copy = shutil.copytree(parts, Path(temporary) / "copy")
            write_atomic(copy / FILE, settings.to_toml().encode())
            copy.rename(folder)
    return folder


def _stored(settings: Settings) -> Path:
    """Return the folder for an ensemble with these settings."""
    return CACHE / xxhash.xxh3_64_hexdigest((settings.to_toml() + _code()).encode())


def train_networks(
    folder: Path, names: Sequence[str], tell: Tell = lambda share: None, **options: Any
) -> None:
    """Train these networks of an ensemble on all cores, unless they are stored already."""

    def report(statuses: list[Status]) -> None:
        shares = [each["step"] / (each.get("steps") or 1e9) for each in statuses]
        tell(sum(shares) / max(len(shares), 1))

    cores = len(os.sched_getaffinity(0))
    for status in parallel.train(folder, names, cores, on_status=report, **options):
        if status["state"] != "done":
            raise RuntimeFault(f"{status['name']} was not trained: {status.get('what')}")


def validation_loss(settings: dict[str, Any], networks: int) -> float:
    """Return the mean loss of the first `networks` experts with these settings, each on the
    held-out samples of its own part."""
    folder = partition_data(settings)
    divided = open_partition(folder)
    names = [store.expert_name(k) for k in range(min(networks, divided.manifest.experts))]
    train_networks(folder, names)
    held_out = divided.manifest.validation()
    clusters = divided.manifest.clusters()[held_out]
    losses: list[Tensor] = []
    for k, network in enumerate(names):
        rows = held_out[clusters == k]
        paired = PairedLoss(divided.latents(rows), divided.labels(rows))
        losses.append(paired(store.load(folder / network)[0]))
    return torch.cat(losses).mean().item()


def _code() -> str:
    """Return a digest of the code for training: networks of other versions are not reused."""
    state = xxhash.xxh3_64()
    for path in sorted(Path(package.__path__[0]).rglob("*.py")):
        state.update(path.read_bytes())
    return state.hexdigest()


def training_flops(pipeline: Pipeline) -> float:
    """Return the FLOPs that the training of all experts and the router took."""
    tables = {store.ROUTER: pipeline.settings.router}
    total = 0.0
    for name, record in pipeline.records.items():
        batch = tables.get(name, pipeline.settings.expert).batch_size
        total += 6.0 * (record.multiply_adds or 0) * batch * record.steps
    return total


def make_ensemble(pipeline: Pipeline, strategy: str) -> Ensemble:
    """Return the experts with a `strategy`. Without a router their weights are π, which is the
    exact posterior of random parts."""
    logits = torch.tensor(pipeline.pi, dtype=torch.float64).log().float()
    router: Model = pipeline.router or (lambda x, t, condition: logits.expand(len(x), -1))
    return Ensemble(pipeline.experts, router, pipeline.pi, strategy)


@dataclass(frozen=True)
class Samples:
    """Samples of a model, and their quality."""

    x: Tensor
    """latents [n, *Z]"""
    frechet: float
    experts: float
    """experts that were evaluated, per sample and step"""
    right_class: float | None
    """the share of samples in which the classifier finds the requested class"""


class Evaluator:
    """Measures models on the test data of `pipeline`, with a classifier that it trains."""

    def __init__(self, pipeline: Pipeline, *, samples: int, epochs: int, seed: int = 0) -> None:
        self.encoder = pipeline.latent
        self.seed = seed
        self.data = sources.load(pipeline.settings.data.source)
        test = self.data.test
        assert test is not None
        self.latents = self.encoder.encode(test.rows(slice(None)))
        self._conditional = pipeline.settings.data.conditional
        self.labels = test.labels if self._conditional else None
        """classes of the test data, if the models get any"""
        self.paired = PairedLoss(self.latents, self.labels, seed)
        self.classifier = train_classifier(self.data, epochs, seed)
        self.accuracy = _accuracy(self.classifier, test)
        self.samples = samples
        self.reference = self.features(self.latents)
        images = self.encoder.encode(self._training_images())
        self.floor = frechet_distance(self.features(images), self.reference)

    def _training_images(self) -> Tensor:
        """Return as many random training images as there are samples."""
        rng = np.random.default_rng(self.seed)
        return self.data.rows(np.sort(rng.permutation(len(self.data))[: self.samples]))

    @torch.no_grad()
    def features(self, z: Tensor) -> Tensor:
        """Return the classifier's features [n, 64] of latents z [n, *Z]."""
        parts = torch.split(z, BATCH)
        return torch.cat([self.classifier[:-1](self.encoder.decode(part)) for part in parts])

    def loss(self, model: Ensemble, other: Tensor) -> tuple[float | None, float | None]:
        """Return the held-out loss, and its difference from the losses `other` [n] on the same
        pairs.

        A strategy that weights experts only once has no loss.
        """
        if not model.strategy.routed:
            return None, None
        own = self.paired(model)
        return own.mean().item(), (own - other).mean().item()

    def draw(
        self,
        model: Model,
        steps: int = 40,
        method: str = "euler",
        guidance: float = 1.0,
        labels: Tensor | None = None,
    ) -> Samples:
        """Return samples of `model` with these `labels`; by default of each class in turn, if it is
        conditional."""
        if labels is None and self._conditional:
            labels = torch.arange(self.samples) % self.data.classes
        count = self.samples if labels is None else len(labels)
        shape = (count, *self.encoder.shape)
        drawn = sample(model, shape, steps, method, labels, guidance, self.seed, BATCH)
        features = self.features(drawn.x)
        right_class = None
        if labels is not None:
            classes = self.classifier[-1](features).argmax(1)
            right_class = (classes == labels).double().mean().item()
        experts = drawn.metadata.get("active", 1.0)
        return Samples(drawn.x, frechet_distance(features, self.reference), experts, right_class)


def compare_with_dense(
    settings: dict[str, Any], contenders: Contenders, evaluator: Evaluator, progress: Progress
) -> dict[str, Row]:
    """Measure each contender, and compare its loss with that of the first one, the dense model.

    Samples are drawn with all experts, and with one expert for each trajectory.
    """
    dense = make_ensemble(next(iter(contenders.values())), "full")
    dense_losses = evaluator.paired(dense)
    rows: dict[str, Row] = {}
    for i, (name, pipeline) in enumerate(contenders.items()):
        share = TRAINING_SHARE + (1 - TRAINING_SHARE) * i / len(contenders)
        progress(f"samples of {name}", share)
        full = make_ensemble(pipeline, "full")
        ancestral = make_ensemble(pipeline, "ancestral")
        loss, difference = evaluator.loss(full, dense_losses)
        rows[name] = {
            "loss": loss, "loss − dense": difference,
            "Fréchet distance, full": evaluator.draw(full, settings["steps"]).frechet,
            "ancestral": evaluator.draw(ancestral, settings["steps"]).frechet,
            "training TFLOPs": training_flops(pipeline) / 1e12,
        }  # fmt: skip
    return rows


def summarise_seeds(runs: Sequence[dict[str, Row]]) -> dict[str, Row]:
    """Return for each figure of each model the mean over the seeds, the standard deviation
    (`spread`), and the lowest and the highest value (`least` and `most`)."""
    summary: dict[str, Row] = {}
    for name, row in runs[0].items():
        summary[name] = {key: _summarise([run[name][key] for run in runs]) for key in row}
    return summary


def _summarise(values: Sequence[float | None]) -> dict[str, float] | None:
    known = [value for value in values if value is not None]
    if not known:
        return None
    spread = stdev(known) if len(known) > 1 else 0.0
    return {"mean": mean(known), "spread": spread, "least": min(known), "most": max(known)}


def as_table(models: dict[str, Row], heading: str) -> list[Row]:
    """Return the rows of a table. The column with the names has this heading."""
    return [{heading: name, **row} for name, row in models.items()]


def train_classifier(data: Data, epochs: int, seed: int) -> nn.Sequential:
    """Return a small convolutional network for images; train it if it is not stored.

    The layer before the last one has 64 features.
    """
    file = CACHE / f"classifier-{data.digest}-{epochs}-{seed}.safetensors"
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        channels, height, width = data.shape
        model = nn.Sequential(
            nn.Conv2d(channels, 24, 5, stride=2, padding=2), nn.ReLU(),
            nn.Conv2d(24, 32, 3, stride=2, padding=1), nn.ReLU(), nn.Flatten(),
            nn.Linear(32 * math.ceil(height / 4) * math.ceil(width / 4), 64), nn.ReLU(),
            nn.Linear(64, data.classes),
        )  # fmt: skip
        if file.exists():
            model.load_state_dict(load_state(file))
            return model.eval()
        batches = len(data) // CLASSIFIER_BATCH
        optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * batches)
        for _ in range(epochs):
            for rows in torch.randperm(len(data))[: batches * CLASSIFIER_BATCH].view(
                -1, CLASSIFIER_BATCH
            ):
                _train_step(model, data, rows, optimizer)
                schedule.step()
    save_model(file, model)
    return model.eval()


def _train_step(
    model: nn.Module, data: Data, rows: Tensor, optimizer: torch.optim.Optimizer
) -> None:
    assert data.labels is not None
    optimizer.zero_grad()
    cross_entropy(model(data.rows(rows)), data.labels[rows]).backward()  # type: ignore[no-untyped-call]
    optimizer.step()


@torch.no_grad()
def _accuracy(model: nn.Module, data: Data) -> float:
    assert data.labels is not None
    classes = torch.cat([model(part).argmax(1) for part in data.chunks()])
    return float((classes == data.labels).double().mean())
