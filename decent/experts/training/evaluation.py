"""Measures how good flows, routers and samples are on samples that nothing was trained on, and what
they cost.

The paired loss is the flow-matching loss on fixed (x₀, t, ε). For any field v it is E‖v − u(·|x₀)‖²
= E‖v − u‖² + a constant of the data. So the losses of an ensemble and of a single model can be
compared directly, and the error of their difference is far smaller than that of either loss.
"""

import math
import time
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from decent.errors import ConfigError, InputError, TaskError
from decent.experts.data.decoding import Tell, ignore_message
from decent.experts.folder import store
from decent.experts.folder.partition import ADDED, Partition, open_partition
from decent.experts.model import flow
from decent.experts.model.ensemble import Ensemble, find_ensemble
from decent.experts.model.flow import LINEAR, Model, add_noise, device_of, inputs_on_device
from decent.experts.model.records import BASELINES, ROUTER, STUDENT, expert_name
from decent.experts.model.sampling import bits_per_dimension, log_likelihood
from decent.experts.model.strategy import Trajectories, strategy
from decent.experts.output.picture_grid import are_images
from decent.experts.training.comparison import training_costs
from decent.experts.training.quality import SampleQuality
from decent.experts.training.side_by_side import COLUMNS, ROWS, draw_panels, panels_as_png
from decent.files.writing import write_atomic, write_stored
from decent.schedule import stream

STRATEGIES = ("full", "nucleus:0.9", "threshold:0.1", "top_k:2", "top_k:1")
ANCESTRAL = "ancestral"
"""has no loss, so it is compared only if samples are drawn"""
PICTURE = "comparison.png"
COUNT = 10_000
"""largest number of samples"""
BATCH = 1024
"""samples in a batch"""
DRAWN = 500
"""samples that are drawn from each model by default …"""
MOST_S = 300.0
"""… if that takes less than this time"""
TOLERANCE = 0.05
"""A router is unreliable from this total variation between π and its mean softmax at t = 1."""


class Estimate(NamedTuple):
    """A mean and its standard error."""

    mean: float
    error: float


def estimate_mean(values: Tensor) -> Estimate:
    """Return the mean of `values` [N], such as losses or the differences of two models' losses."""
    values = values.double()
    return Estimate(values.mean().item(), (values.std() / math.sqrt(len(values))).item())


class PairedLoss:
    """Computes flow-matching losses on fixed samples, noise and times, to compare models.

    Batches are moved to the device of the model, and losses are moved back. Times are stratified
    between `low` and `high`: one in each of N equal parts, in random order.
    """

    def __init__(
        self,
        x0: Tensor,
        condition: Tensor | None = None,
        seed: int = 0,
        low: float = 0.01,
        high: float = 0.99,
        path: flow.Path = LINEAR,
    ) -> None:
        rng = stream(seed, "paired")
        count = len(x0)
        parts = torch.from_numpy((rng.permutation(count) + rng.random(count)) / count)
        self.t = (low + (high - low) * parts).to(x0)
        noise = torch.from_numpy(rng.standard_normal(x0.shape)).to(x0)
        self.x = add_noise(path, x0, noise, self.t)
        self.u = flow.velocity(path, x0, noise, self.t)
        self.condition = condition
        self.seed = seed

    @torch.no_grad()
    def __call__(self, model: Model, batch: int = BATCH) -> Tensor:
        """Return the mean squared velocity error of `model` for each of the N fixed samples."""
        ensemble = find_ensemble(model)
        device = device_of(model)
        losses = []
        for rows in torch.split(torch.arange(len(self.t)), batch):
            own = None if self.condition is None else self.condition[rows]
            inputs = inputs_on_device(device, self.x[rows], self.t[rows], own)
            trajectories = Trajectories.of(self.seed, rows.tolist())
            with ensemble.following(trajectories) if ensemble else nullcontext():
                answer = model(*inputs)
            losses.append((answer.to(self.u.device) - self.u[rows]).square().flatten(1).mean(1))
        return torch.cat(losses)


def evaluate(
    folder: Path,
    strategies: Sequence[str] = (),
    count: int = COUNT,
    device: str = "cpu",
    bits: int = 0,
    drawn: int | None = 0,
    features: str = "",
    tell: Tell = ignore_message,
) -> dict[str, Any]:
    """Evaluate the ensemble under each routing strategy, next to the dense and distilled models.

    On at most `count` held-out samples, this measures for each: name, loss, its error, the
    difference to the first one and its error, active experts, and multiply-adds per evaluation. If
    none are held out, it uses training samples. On the first `bits` samples it also measures bits
    for each dimension of the latents, for values that are 1 apart. With `drawn` samples of each, it
    measures the Fréchet distance to the data by `features` (see `quality`); None stands for `DRAWN`
    samples, or none if that would take long. By default it compares one strategy of each kind, and
    with `bits` the exact one.

    `training` has the budgets, and `comparisons` sets each baseline against the strategy of the
    settings, or else the first one. Unless `drawn` is 0, their images are written to `PICTURE`.
    If experts were added or removed, there are no baselines and no drawn samples.

    Raises ConfigError for strategies without such a loss or a density, and InputError if something
    is missing.
    """
    _check_strategies(strategies, bits, drawn != 0)
    pipeline = store.open_pipeline(folder, device)
    if drawn or features or not all(map(_has_measurable_loss, strategies)):
        pipeline.manifest.check_unchanged("comparing drawn samples")
    if members := pipeline.manifest.members:
        drawn = 0
    wants_samples = drawn != 0
    usual = pipeline.settings.sampling.strategy
    strategies = strategies or _default_strategies(usual, bits, wants_samples)
    chosen = usual if usual in strategies else strategies[0]
    divided = open_partition(folder)
    held_out = bool(members) or has_held_out_samples(divided)
    if members:
        x, condition = _held_out_of_members(divided, count, tell)
    elif held_out:
        x, condition, _ = held_out_samples(divided, count)
    else:
        x, condition, _ = divided.samples(divided.manifest.training()[:count])
    paired = PairedLoss(x, condition, divided.settings.seed)
    records = pipeline.records
    singles = [name for name in (*BASELINES, STUDENT) if name in records and not members]
    models: dict[str, Model] = {name: store.load(folder / name, device)[0] for name in singles}
    models |= {name: pipeline.ensemble(name) for name in strategies}
    each = records[expert_name(0)].multiply_adds or 0
    routing = (pipeline.router and records[ROUTER].multiply_adds) or 0
    losses: dict[str, Tensor | None] = {}
    active: dict[str, float] = {}
    for name, model in models.items():
        tell(f"testing {name}")
        has_loss = name in singles or _has_measurable_loss(name)
        losses[name] = paired(model) if has_loss else None
        active[name] = model.active if isinstance(model, Ensemble) and has_loss else 1.0
    if drawn is None:
        steps = pipeline.settings.sampling.steps
        needed_s = steps * sum(_seconds_to_call(model, x, condition) for model in models.values())
        drawn = DRAWN if needed_s < MOST_S else 0
        wants_samples = needed_s * ROWS * COLUMNS / DRAWN < MOST_S
        if not drawn:
            also = "" if wants_samples else ", and so is the picture of samples"
            tell(
                f"the Fréchet distance is left out{also}, because it would take about "
                f"{math.ceil(needed_s / 60)} minutes; to measure it, add --drawn {DRAWN}",
                lasting=True,
            )
    quality = None
    if drawn:
        tell("computing the features of the data")
        quality = SampleQuality(divided, pipeline.latent, drawn, features)
    rows = []
    first = next((name for name, loss in losses.items() if loss is not None), None)
    for name, model in models.items():
        loss = losses[name]
        difference = None if first is None or name == first else _difference(loss, losses[first])
        mean = {"mean": None, "error": None} if loss is None else estimate_mean(loss)._asdict()
        given = None if condition is None else condition[:bits]
        likely = _bits_per_dimension(model, x[:bits], given)
        distance = None
        if quality is not None:
            tell(f"drawing {quality.count:,} samples: {name}")
            distance = quality(model)
        ensemble_cost = round(active[name] * each + routing)
        cost = records[name].multiply_adds if name in singles else ensemble_cost
        row = {"name": name, **mean, "difference": difference, "frechet": distance}
        rows.append(row | {"active": active[name], "multiply_adds": cost, "bits": likely})
    costs = training_costs(divided, {name: records[name] for name in singles})
    picture = None
    if wants_samples and are_images(divided.manifest.shape):
        shown = {row["title"]: models.get(row["name"], models[chosen]) for row in costs}
        picture = _write_picture(divided, pipeline, shown, tell)
    return {
        "samples": len(x),
        "held_out": held_out,
        "against": first,
        "frechet": None if quality is None else quality.describe(),
        "rows": rows,
        "training": costs,
        "comparisons": [
            {"name": name, "strategy": chosen, "loss": _difference(losses[chosen], losses[name])}
            for name in BASELINES
            if name in singles
        ],
        "strategy": chosen,
        "changed": bool(members),
        "picture": picture,
    }


def _default_strategies(usual: str, bits: int, wants_samples: bool) -> list[str]:
    """Return one strategy of each kind and the `usual` one, as far as they can be measured."""
    if bits:
        return ["full"]
    every = dict.fromkeys([*STRATEGIES, ANCESTRAL, usual])
    return [name for name in every if wants_samples or _has_measurable_loss(name)]


def _difference(losses: Tensor | None, others: Tensor | None) -> dict[str, float] | None:
    """Return the mean and the error of `losses` − `others`, if both were measured."""
    if losses is None or others is None:
        return None
    return estimate_mean(losses - others)._asdict()


def _write_picture(
    divided: Partition, pipeline: store.Pipeline, models: dict[str, Model], tell: Tell
) -> str | None:
    """Write the models' images side by side. Return the path, or None if it cannot be written."""
    tell("drawing samples side by side")
    path = divided.folder / PICTURE
    png = panels_as_png(*draw_panels(divided, pipeline, models))
    try:
        write_atomic(path, png)
    except OSError as error:  # the figures are still worth showing
        tell(f"{path} cannot be written: {error.strerror}", lasting=True)
        return None
    return str(path)


@torch.no_grad()
def _seconds_to_call(model: Model, x: Tensor, condition: Tensor | None) -> float:
    """Return the time that `model` needs for `DRAWN` samples at one noise level."""
    rows = torch.arange(DRAWN) % len(x)
    own = None if condition is None else condition[rows]
    inputs = inputs_on_device(device_of(model), x[rows], torch.full((DRAWN,), 0.5), own)
    begun_s = time.perf_counter()
    model(*inputs).sum().item()  # waits for a GPU
    return time.perf_counter() - begun_s


def _has_measurable_loss(name: str) -> bool:
    """Return whether the strategy routes anew at each step, so that its loss can be measured."""
    return all(choice.routed for choice in strategy(name).choices)


def _check_strategies(strategies: Sequence[str], bits: int, drawn: bool) -> None:
    """Raise ConfigError for a routing strategy that the requested metrics cannot evaluate."""
    for text in strategies:
        if not drawn and not _has_measurable_loss(text):
            raise ConfigError(
                f"the strategy {text!r} has no paired loss, because it keeps an expert for a whole "
                "trajectory",
                remedy="compare its samples",
            )
        if bits and str(strategy(text)) != "full":
            raise ConfigError(
                f"the strategy {text!r} gives no likelihood: it leaves out experts, so its "
                "density does not integrate to 1",
                remedy="use --bits with the strategy full, or compare losses without --bits",
            )


def _bits_per_dimension(
    model: Model, x: Tensor, condition: Tensor | None
) -> dict[str, float] | None:
    """Return bits per dimension, mean and error, by Hutchinson's estimate; None without samples."""
    if not len(x):
        return None
    device = device_of(model)
    own = None if condition is None else condition.to(device)
    likely = log_likelihood(model, x.to(device), own, divergence="hutchinson").cpu()
    return estimate_mean(bits_per_dimension(likely, x[0].numel()))._asdict()


def has_held_out_samples(divided: Partition) -> bool:
    """Return whether there are samples that nothing is trained on."""
    return len(divided.manifest.validation()) > 0 or divided.data.test is not None


def held_out_samples(
    divided: Partition, count: int = COUNT
) -> tuple[Tensor, Tensor | None, Tensor | None]:
    """Return at most `count` held-out samples: latents [n, *Z], conditions [n] and clusters [n].

    Conditions are None if the models get none, and clusters are None if they are unknown. Raises
    TaskError if nothing is held out.
    """
    which = divided.manifest.validation()
    test = divided.data.test
    rng = stream(divided.settings.seed, "held out")
    if len(which):
        return divided.samples(np.sort(rng.permutation(which)[:count]))
    if test is None:
        raise TaskError(
            f"{divided.data.name} has no test samples, and no other samples are held out",
            remedy="set data.validation and partition again",
        )
    rows = torch.from_numpy(np.sort(rng.permutation(len(test))[:count]))
    own = None if test.labels is None else test.labels[rows]
    given = own if divided.settings.data.conditional else None
    return divided.latents(rows.numpy(), True), given, divided.assign(test.rows(rows), own)


def _held_out_of_members(divided: Partition, count: int, tell: Tell) -> tuple[Tensor, Any]:
    """Return held-out latents and labels of a changed ensemble, from all data that are here."""
    members = divided.manifest.members
    parts: list[tuple[Tensor, Any]] = []
    for data in dict.fromkeys(each.data for each in members):
        own = {k: each.cluster for k, each in enumerate(members) if each.data == data}
        wanted = math.ceil(count * sum(divided.manifest.pi[k] for k in own))
        try:
            is_first = data == divided.manifest.digest
            part = divided if is_first else open_partition(divided.folder / ADDED / data)
            x, labels, clusters = held_out_samples(part, wanted)
        except InputError:
            numbers = ", ".join(map(str, own))
            tell(f"no held-out samples of expert {numbers} are here", lasting=True)
            continue
        rows = torch.arange(len(x))
        if clusters is not None:  # those of removed experts are left out
            rows = rows[torch.isin(clusters, torch.tensor([*own.values()]))]
        parts += [(x[row], None if labels is None else labels[row]) for row in rows]
    if not parts:
        raise TaskError(f"{divided.folder} has no held-out samples", remedy="restore its data")
    latents, conditions = zip(*parts[:count], strict=True)
    return torch.stack(latents), None if conditions[0] is None else torch.stack(conditions)


# routers


def router_report(folder: Path, device: str = "cpu") -> dict[str, Any]:
    """Measure the router's error on pure noise, and its calibration at each noise level.

    The result is stored in the router's folder as calibration.json.
    """
    divided = open_partition(folder)
    router, _ = store.load(folder / ROUTER, device)
    pi = divided.manifest.pi
    training = divided.manifest.training()
    error = prior_error(router, pi, divided.shape, divided.lazy_labels(training))
    known = has_held_out_samples(divided)
    x, condition, clusters = held_out_samples(divided) if known else (None, None, None)
    if x is None or clusters is None:
        known = False
        x, condition, clusters = divided.samples(training[:COUNT])
    report = {
        "prior_error": error,
        "tolerance": TOLERANCE,
        "entropy_of_pi": entropy_in_nats(pi),
        "held_out": known,
        "rows": calibration(router, x, clusters, condition),
    }
    write_stored(folder / ROUTER / "calibration.json", report)
    return report


@torch.no_grad()
def prior_error(
    router: Model, pi: Sequence[float], shape: tuple[int, ...], labels: Any = None
) -> float:
    """Measure how far the router's mean prediction on pure noise is from the cluster prior `pi`.

    The result is the total variation, 0 to 1. If the router is conditional, the mean is over the
    data's `labels`.
    """
    rng = stream(0, "router", "prior")
    count = 4096
    noise = torch.from_numpy(rng.standard_normal((count, *shape), dtype=np.float32))
    if labels is not None:
        labels = labels[torch.from_numpy(rng.integers(len(labels), size=count))]
    logits = _router_logits(router, noise, torch.ones(count), labels)
    shares = logits.softmax(1).mean(0)
    return 0.5 * (shares - torch.tensor(pi, dtype=torch.float64)).abs().sum().item()


def _router_logits(router: Model, x: Tensor, t: Tensor, labels: Tensor | None) -> Tensor:
    """Return the logits [N, K] as float64 on the CPU, computed batch by batch."""
    parts = []
    for rows in torch.split(torch.arange(len(x)), BATCH):
        own = None if labels is None else labels[rows]
        answer = router(*inputs_on_device(device_of(router), x[rows], t[rows], own))
        parts.append(answer.cpu().double())
    return torch.cat(parts)


@torch.no_grad()
def calibration(
    router: Model, x: Tensor, clusters: Tensor, labels: Tensor | None = None, bins: int = 10
) -> list[dict[str, float]]:
    """Measure the router's accuracy, cross-entropy and entropy in `bins` ranges of noise levels.

    x [n, *Z] are samples that it was not trained on; the noise is the same each time. If the router
    is calibrated, the entropy of its softmax, in nats, equals the cross-entropy.
    """
    table = []
    for i in range(bins):
        rng = stream(0, "router", "calibration", i)
        t = torch.from_numpy(((i + rng.random(len(x))) / bins).astype(np.float32))
        noise = torch.from_numpy(rng.standard_normal(x.shape, dtype=np.float32))
        logs = _router_logits(router, add_noise(LINEAR, x, noise, t), t, labels).log_softmax(1)
        found = {
            "cross_entropy": cross_entropy(logs, clusters),
            "accuracy": (logs.argmax(1) == clusters).double().mean(),
            "entropy": -(logs.exp() * logs.clamp(min=-1e300)).sum(1).mean(),
        }
        span = {"low": i / bins, "high": (i + 1) / bins}
        table.append(span | {name: value.item() for name, value in found.items()})
    return table


def entropy_in_nats(pi: Sequence[float]) -> float:
    """Return the entropy of the cluster prior `pi`: the loss of a router that ignores its input."""
    return -sum(share * math.log(share) for share in pi if share > 0)
