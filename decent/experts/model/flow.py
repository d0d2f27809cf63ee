"""Flow matching: paths from data to noise, what networks predict on them, and their losses.

Gaussian paths x_t = α_t x₀ + σ_t ε go from data at t = 0 to noise at t = 1, with the velocity u =
α' x₀ + σ' ε given x₀ (Lipman et al., arXiv 2210.02747; Liu et al., arXiv 2209.03003):

    linear   α = 1 − t          σ = t            u = ε − x₀
    cosine   α = cos(πt/2)      σ = sin(πt/2)

An expert learns u on the linear path, with the loss L = E ‖v(x_t, t, c) − u‖² / d, whose minimiser
is the marginal flow. For any v, L is the distance to that flow plus a constant that depends only on
data and path. So held-out losses of a single model and of an ensemble can be compared.

A student learns what the expert of each sample's cluster returns. Its minimiser is the full
ensemble under the exact router, so no router is needed (McAllister et al., arXiv 2501.05450, §3.4).
The router learns to recognise the cluster, with the loss E[−log softmax(r(x_t, t, c))_k]. Its
minimiser is the posterior that weights the experts (Alg. 1).

Times are uniform, or t = 1/(1 + e^−z), z ~ N(mean, std) (Esser et al., arXiv 2403.03206, §3.1).
Everything random is drawn from torch's global generator, on the CPU. Times are t [N], states x [N,
*S].
"""

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss

from decent.errors import ConfigError
from decent.experts.model.records import Prediction
from decent.experts.model.settings import TrainingTable

Model = Callable[..., Tensor]
"""(x [N, *S], t [N], condition or None) → velocity [N, *S], or logits [N, K] of a router"""
Inputs = tuple[Tensor, Tensor, Tensor | None]
"""the inputs of a model: x, t, condition"""
TimeFunction = Callable[[Tensor], Tensor]
QUARTER = math.pi / 2
FLOOR = 0.01
"""smallest |D|: at t = 1 an error of the predicted noise is multiplied by at most 100 in x₀"""
TIMES = 'choose "uniform", "logit_normal" or "logit_normal:MEAN:STD" with STD > 0'


@dataclass(frozen=True)
class Path:
    """A noise schedule x_t = α(t)·data + σ(t)·noise, with its derivatives and its inverse."""

    name: str
    alpha: TimeFunction
    sigma: TimeFunction
    alpha_rate: TimeFunction
    sigma_rate: TimeFunction
    at_ratio: TimeFunction
    """the time at which σ/α equals the ratio, from 0 to infinity"""


LINEAR = Path(
    name="linear",
    alpha=lambda t: 1 - t,
    sigma=lambda t: t,
    alpha_rate=lambda t: -torch.ones_like(t),
    sigma_rate=torch.ones_like,
    at_ratio=lambda ratio: 1 / (1 + 1 / ratio),  # ratio / (1 + ratio), finite at infinity
)
COSINE = Path(
    name="cosine",
    alpha=lambda t: torch.sin((1 - t) * QUARTER),  # exactly 0 at t = 1, where cos would round
    sigma=lambda t: torch.sin(t * QUARTER),
    alpha_rate=lambda t: -QUARTER * torch.sin(t * QUARTER),
    sigma_rate=lambda t: QUARTER * torch.sin((1 - t) * QUARTER),
    at_ratio=lambda ratio: torch.atan(ratio) / QUARTER,
)
PATHS = {each.name: each for each in (LINEAR, COSINE)}


def broadcast_times(t: Tensor, x: Tensor) -> Tensor:
    """Return `t` [N] as [N, 1, …] with the type of x, so that it can multiply x [N, *S]."""
    return t.to(x.dtype).reshape(-1, *[1] * (x.dim() - 1))


def add_noise(path: Path, x0: Tensor, noise: Tensor, t: Tensor) -> Tensor:
    """Return x_t = α_t x₀ + σ_t ε."""
    return broadcast_times(path.alpha(t), x0) * x0 + broadcast_times(path.sigma(t), x0) * noise


def velocity(path: Path, x0: Tensor, noise: Tensor, t: Tensor) -> Tensor:
    """Return the flow-matching target: the time derivative α' x₀ + σ' ε of the noised sample."""
    alpha_rate = broadcast_times(path.alpha_rate(t), x0)
    return alpha_rate * x0 + broadcast_times(path.sigma_rate(t), x0) * noise


def device_of(model: Model) -> torch.device:
    """Return the device of the first parameter of `model`, or the CPU if it has none.

    Data stay on the CPU and random numbers are drawn there. Inputs are moved to this device batch
    by batch.
    """
    parameters = model.parameters() if isinstance(model, nn.Module) else iter(())
    return next((each.device for each in parameters), torch.device("cpu"))


def inputs_on_device(
    device: str | torch.device, x: Tensor, t: Tensor, condition: Tensor | None
) -> Inputs:
    """Return the inputs of a model on `device`."""
    return x.to(device), t.to(device), None if condition is None else condition.to(device)


# predictions of networks


class AsVelocity(nn.Module):
    """Converts the output of `module`, which is described by `prediction`, to a velocity of `path`.

    So experts that predict different things can be mixed exactly.

    If the prediction has a path (α̃, σ̃) of its own, the module is called at the time t̃ with the
    same signal-to-noise ratio, σ̃/α̃ = σ/α, and with the state rescaled, x̃ = x·√(α̃² + σ̃²)/√(α² +
    σ²). Its output is o = a x₀ + b ε, with

        velocity  a = α̃'   b = σ̃'          data   a = 1     b = 0
        noise     a = 0    b = 1           v      a = −σ̃    b = α̃

    Together with x̃ = α̃ x₀ + σ̃ ε and D = α̃ b − σ̃ a, this gives x₀ = (b x̃ − σ̃ o)/D and ε = (α̃
    o − a x̃)/D. D is 0 only for noise at t = 1 and for data at t = 0, where the output says nothing
    about the other; there it is kept above `FLOOR`.
    """

    def __init__(self, module: Model, prediction: Prediction, path: Path = LINEAR) -> None:
        super().__init__()
        self.module = module
        self.prediction = prediction
        self.path = path

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the velocity [N, *S] at x [N, *S], t [N]."""
        kind = self.prediction.kind
        scale = self.prediction.time_scale
        own = PATHS[self.prediction.path]
        if own is self.path and kind == "velocity" and scale == 1:
            return self.module(x, t, condition)
        own_t = t if own is self.path else own.at_ratio(self.path.sigma(t) / self.path.alpha(t))
        ratio = _signal_and_noise_norm(own, own_t) / _signal_and_noise_norm(self.path, t)
        own_x = x * broadcast_times(ratio, x)
        output = self.module(own_x, own_t * scale, condition)
        x0, noise = _data_and_noise(kind, own, own_x, own_t, output)
        return velocity(self.path, x0, noise, t)


class Relabelled(nn.Module):
    """Calls `module` with its own label for each class, `labels[c]`, which is −1 if it has none."""

    def __init__(self, module: Model, labels: Sequence[int]) -> None:
        super().__init__()
        self.module = module
        self.labels = [*labels, -1]  # so that −1 stays −1

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        own = None if condition is None else condition.new_tensor(self.labels)[condition]
        return self.module(x, t, own)


def _signal_and_noise_norm(path: Path, t: Tensor) -> Tensor:
    """Return √(α² + σ²) at t."""
    return torch.hypot(path.alpha(t), path.sigma(t))


def _data_and_noise(
    kind: str, path: Path, x: Tensor, t: Tensor, output: Tensor
) -> tuple[Tensor, Tensor]:
    alpha, sigma = path.alpha(t), path.sigma(t)
    a, b = {
        "velocity": (path.alpha_rate(t), path.sigma_rate(t)),
        "noise": (torch.zeros_like(t), torch.ones_like(t)),
        "data": (torch.ones_like(t), torch.zeros_like(t)),
        "v": (-sigma, alpha),
    }[kind]
    sign = -1 if kind == "data" else 1
    d = broadcast_times(sign * (sign * (alpha * b - sigma * a)).clamp(min=FLOOR), x)
    a, b, alpha, sigma = (broadcast_times(each, x) for each in (a, b, alpha, sigma))
    x0 = output if kind == "data" else (b * x - sigma * output) / d
    noise = output if kind == "noise" else (alpha * output - a * x) / d
    return x0, noise


# training losses


def expert_loss(model: Model, x: Tensor, labels: Tensor | None, table: TrainingTable) -> Tensor:
    """Return the loss of an expert, or of any flow, on samples x [N, *Z].

    `labels` [N] are given if the model is conditioned on them. Like in the other losses, inputs are
    moved to the device of the model.
    """
    inputs, u = _noised_inputs(model, x, labels, table)
    return _flow_loss(model, inputs, u)


def _flow_loss(model: Model, inputs: Inputs, target: Tensor) -> Tensor:
    """Return the mean squared error of the velocities, with the model's loss weighting if any.

    A network may have a method `loss_weight(t)` that returns a factor for each time. It does not
    change which flow is learned, only how much each time counts.
    """
    answer = model(*inputs)
    parts: Iterable[Any] = model.modules() if isinstance(model, nn.Module) else ()
    weigh = next((each.loss_weight for each in parts if hasattr(each, "loss_weight")), None)
    if weigh is None:
        return mse_loss(answer, target)
    weights: Tensor = weigh(inputs[1])
    return ((answer - target).square().flatten(1).mean(1) * weights).mean()


def student_loss(
    model: Model,
    x: Tensor,
    clusters: Tensor,
    labels: Tensor | None,
    table: TrainingTable,
    experts: Sequence[Model],
) -> Tensor:
    """Return the loss that distils `experts` into `model`. All must be on the same device.

    `clusters` [N] are the experts whose output is the target of each sample.
    """
    (x, t, condition), target = _noised_inputs(model, x, labels, table)
    with torch.no_grad():
        for k, expert in enumerate(experts):
            own = (clusters == k).nonzero()[:, 0].to(x.device)
            if len(own):
                target[own] = expert(x[own], t[own], None if condition is None else condition[own])
    return _flow_loss(model, (x, t, condition), target)


def router_loss(
    model: Model,
    x: Tensor,
    clusters: Tensor,
    labels: Tensor | None,
    table: TrainingTable,
    log_pi: Tensor | None = None,
) -> Tensor:
    """Return the loss of a router.

    Batches with equally many samples of each of the `clusters` [N] would teach it p_k/Σ_j p_j.
    Trained with `log_pi` [K] subtracted, its logits are those of the posterior again.
    """
    logits = model(*_noised_inputs(model, x, labels, table)[0])
    if log_pi is not None:
        logits = logits - log_pi.to(logits)
    return cross_entropy(logits, clusters.to(logits.device))


def _noised_inputs(
    model: Model, x: Tensor, labels: Tensor | None, table: TrainingTable
) -> tuple[Inputs, Tensor]:
    """Noise the samples x at random times. Return the model's inputs and the target velocities."""
    t = draw_times(len(x), table.times)
    noise = torch.randn_like(x)
    labels = drop_labels(labels, table.drop_condition)
    x, t, condition = inputs_on_device(device_of(model), x, t, labels)
    noise = noise.to(x.device)
    return (add_noise(LINEAR, x, noise, t), t, condition), velocity(LINEAR, x, noise, t)


def drop_labels(labels: Tensor | None, share: float) -> Tensor | None:
    """Return labels, or embeddings of captions, with a random `share` of them set to −1."""
    if labels is None:
        return None
    is_dropped = torch.rand(len(labels)) < share
    return labels.masked_fill(is_dropped.reshape(-1, *[1] * (labels.dim() - 1)), -1)


def draw_times(n: int, distribution: str = "uniform") -> Tensor:
    """Return n times in [0, 1]. Raises ConfigError for an unknown `distribution`."""
    mean, std = parse_times(distribution)
    if std == 0:
        return torch.rand(n)
    return torch.sigmoid(mean + std * torch.randn(n))


def parse_times(distribution: str) -> tuple[float, float]:
    """Return mean and standard deviation of the logits of t; 0 and 0 stand for uniform times."""
    if distribution == "uniform":
        return 0.0, 0.0
    name, *numbers = distribution.split(":")
    with suppress(ValueError):
        mean, std = map(float, numbers or (0, 1))
        if name == "logit_normal" and math.isfinite(mean) and 0 < std < math.inf:
            return mean, std
    raise ConfigError(f"times = {distribution!r} is not a known distribution", remedy=TIMES)
