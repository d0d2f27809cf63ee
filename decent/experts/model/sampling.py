"""Draws samples by carrying noise at t = 1 along a model's velocity to data at t = 0, and computes
exact likelihoods in the other direction.

    euler          x ← x + h u(x, t), order 1, one call of the field per step
    heun           the mean of u at both ends of the step, order 2, two calls
    adaptive:tol   Bogacki–Shampine 3(2), own steps for each row, error below tol

No field is evaluated at t = 0, where that of a data set has no limit. The last step is an Euler
step (heun), or goes directly from t = 10⁻³ to 0 (adaptive). Bogacki & Shampine, Appl. Math. Lett. 2
(1989) 321.

Trajectory i has its own random stream (seed, i), for its noise and for the draws of a strategy. So
samples do not depend on how they are batched, up to rounding. Rows that depended on an expert when
it was lost start again, from new noise of their own streams and with the remaining experts. The
metadata list them.

Along the flow the density changes by d log p_t(x_t)/dt = −∇·u. Starting from data, with x_1
standard normal,

    log p_0(x_0) = log N(x_1; 0, 1) + ∫₀¹ ∇·u(x_t, t) dt

x and the integral are computed together by Heun's method. The divergence is exact (one derivative
for each dimension), or Hutchinson's estimate vᵀ ∂u/∂x v with random signs v, which are kept along a
trajectory and make the integral unbiased. Grathwohl et al., arXiv 1810.01367; Song et al., arXiv
2011.13456.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, Literal

import torch
from torch import Tensor

from decent.errors import ConfigError, ModelError, RuntimeFault
from decent.experts.model.ensemble import Ensemble, EulerSteps, Guided, find_ensemble
from decent.experts.model.flow import Model, broadcast_times, device_of
from decent.experts.model.strategy import Trajectories
from decent.model.devices import most_precise_dtype
from decent.schedule import stream

Field = Callable[[Tensor, Tensor], Tensor]
"""(x [N, *S], t [N]) → dx/dt [N, *S]"""
Progress = Callable[[int, int], None]
"""(steps done, steps in all)"""

END = 1e-3
"""adaptive: time from which a single step goes to t = 0"""
MOST = 10_000
"""adaptive: largest number of steps"""


@dataclass(frozen=True)
class Samples:
    """Samples x [N, *S] and how they were drawn.

    `metadata` has the settings and the number of calls of the model (`evaluations`). For an
    ensemble it also has the strategy, experts per row (`active`), the experts that were `lost`, and
    the rows that were `restarted`.
    """

    x: Tensor
    metadata: dict[str, Any]


def sample(
    model: Model,
    noise: Tensor | Sequence[int],
    steps: int = 40,
    method: str = "euler",
    condition: Tensor | None = None,
    guidance: float = 1.0,
    seed: int = 0,
    batch: int | None = None,
    on_step: Progress | None = None,
    clusters: Tensor | None = None,
    numbers: Sequence[int] | None = None,
    shift: float = 1.0,
) -> Samples:
    """Draw samples of `model`.

    `noise` is the start [N, *S], or the shape (N, *S) of noise to draw. `clusters` [N] are the true
    clusters, for the strategy `oracle`. `numbers` [N] are those of the trajectories, 0 to N − 1 by
    default: with them, a part of many samples can be drawn. `shift` is the timestep shift (see
    `shifted_times`).

    Raises ConfigError for an unknown method or invalid numbers, and RuntimeFault if samples are not
    finite or too few experts remain.
    """
    x = noise.clone() if isinstance(noise, Tensor) else torch.empty(*noise, device=device_of(model))
    size = max(len(x), 1) if batch is None else batch
    for name, number in (("steps", steps), ("batch", size)):
        if number < 1:
            raise ConfigError(f"{name} = {number} must be 1 or more")
    given = ("condition", condition), ("clusters", clusters), ("numbers", numbers)
    for name, each in given:
        if each is not None and len(each) != len(x):
            raise ConfigError(f"{name} has {len(each)} values for {len(x)} samples")
    numbers = range(len(x)) if numbers is None else numbers
    run = _SamplingRun(model, steps, method, guidance, shift)
    parts = torch.split(torch.arange(len(x)), size)
    for number, rows in enumerate(parts):
        trajectories = Trajectories.of(seed, [numbers[row] for row in rows.tolist()])
        if clusters is not None:
            trajectories.keep(clusters[rows])
        if not isinstance(noise, Tensor):
            x[rows] = trajectories.normal(x.shape[1:]).to(x)
        own = None if condition is None else condition[rows].to(x.device)

        def report(step: int, steps: int, done: int = number) -> None:
            if on_step is not None:
                on_step(done * steps + step, len(parts) * steps)

        x[rows] = run.integrate(x[rows], own, trajectories, report)
    settings = {"method": method, "steps": run.steps, "guidance": guidance, "shift": shift}
    return Samples(x, settings | {"seed": seed, "shape": list(x.shape)} | run.metadata())


class _SamplingRun:
    """State and counts that all batches of one call of `sample` share."""

    def __init__(
        self, model: Model, steps: int, method: str, guidance: float, shift: float
    ) -> None:
        self.ensemble = find_ensemble(model)
        self.solver = make_solver(method, shift)
        self.steps = steps
        self.expert_steps: EulerSteps | None = None
        """the steps that an expert takes by itself, if there are several"""
        if isinstance(model, Ensemble) and (each := model.strategy.steps) > 1:
            if method != "euler" or shift != 1:
                raise ConfigError(
                    f"the strategy {model.strategy} cannot use the method {method!r} with shift = "
                    f"{shift:g}, because an expert takes several equal steps by itself",
                    remedy="use the method euler without a shift",
                )
            self.steps = math.ceil(steps / each) * each
            self.expert_steps = EulerSteps(each, 1 / self.steps, guidance)
            guidance = 1.0
        self.model = Guided(model, guidance) if guidance != 1 else model
        self.evaluations = 0
        self.restarted = list[int]()
        self._before = self._count_expert_calls()

    @torch.no_grad()
    def integrate(
        self, x: Tensor, condition: Tensor | None, trajectories: Trajectories, on_step: Progress
    ) -> Tensor:
        """Integrate from the noise x to samples, restarting those whose expert was lost."""
        calls = self.steps
        if self.expert_steps:
            calls //= self.expert_steps.steps
        left = torch.arange(len(x))
        while len(left):
            own = None if condition is None else condition[left]
            part = trajectories.select(left)

            def velocity(x: Tensor, t: Tensor, own: Tensor | None = own) -> Tensor:
                self.evaluations += 1
                return self.model(x, t, own)

            follow: AbstractContextManager[None] = nullcontext()
            if self.ensemble:
                follow = self.ensemble.following(part, self.expert_steps)
            with follow:
                x[left] = self.solver(velocity, x[left], calls, on_step)
            if not x.isfinite().all():
                raise RuntimeFault("samples are not finite, because the model's velocities blow up")
            left = left[part.committed[left]]
            again = trajectories.select(left)
            again.restart()
            x[left] = again.normal(x.shape[1:]).to(x)
            self.restarted += [trajectories.numbers[row] for row in left.tolist()]
        return x

    def metadata(self) -> dict[str, Any]:
        """Return sampling statistics: model calls, active and lost experts, restarted samples."""
        metadata: dict[str, Any] = {"evaluations": self.evaluations}
        if self.ensemble is None:
            return metadata
        rows, asked = (
            now - old for now, old in zip(self._count_expert_calls(), self._before, strict=True)
        )
        metadata |= {"strategy": str(self.ensemble.strategy), "active": asked / max(rows, 1)}
        lost = {str(k): why for k, why in self.ensemble.lost.items()}
        return metadata | {"lost": lost, "restarted": sorted(self.restarted)}

    def _count_expert_calls(self) -> tuple[int, int]:
        """Return the number of per-sample evaluations so far: of the ensemble, and of experts."""
        return (self.ensemble.rows, self.ensemble.asked) if self.ensemble else (0, 0)


def draw_from_experts(
    experts: Sequence[Model],
    pi: Sequence[float],
    count: int,
    shape: tuple[int, ...],
    seed: int,
    label_counts: Sequence[Sequence[int]] | None = None,
) -> list[Tensor]:
    """Generate about `count` samples, of which expert k makes the fraction `pi[k]`, at least one.

    Returns the samples [n, *shape], the expert of each [n], and, if `label_counts` [K, classes] are
    given, labels [n] in that proportion. All are on the CPU.
    """
    sizes = [max(1, round(share * count)) for share in pi]
    drawn = []
    labels = []
    for k, (expert, size) in enumerate(zip(experts, sizes, strict=True)):
        rng = stream(seed, "router", k)
        own = None
        start = int(rng.integers(2**31))
        if label_counts is not None:
            share = torch.tensor(label_counts[k], dtype=torch.float64) / sum(label_counts[k])
            own = torch.from_numpy(rng.choice(len(share), size, p=share.numpy()))
            labels.append(own)
        drawn.append(sample(expert, (size, *shape), condition=own, seed=start, batch=256).x.cpu())
    clusters = torch.repeat_interleave(torch.tensor(sizes))
    return [torch.cat(drawn), clusters, *([torch.cat(labels)] if labels else [])]


# solvers of dx/dt = u(x, t)


def make_solver(
    method: str, shift: float = 1.0
) -> Callable[[Field, Tensor, int, Progress], Tensor]:
    """Return the ODE solver `method`, which integrates from noise at t = 1 to data at t = 0.

    Raises ConfigError for an unknown method, and unless `shift` is above 0.
    """
    if not 0 < shift < math.inf:
        raise ConfigError(f"shift = {shift} must be above 0")
    name, _, number = method.partition(":")
    if name == "adaptive":
        with suppress(ValueError):
            if 0 < (tolerance := float(number or 1e-3)) < 1:
                return partial(_integrate_adaptively, tolerance=tolerance)
        raise ConfigError(
            f"method {method!r} needs a tolerance between 0 and 1",
            remedy="write it like adaptive:1e-3",
        )
    if method not in ("euler", "heun"):
        raise ConfigError(
            f"there is no method {method!r}",
            remedy="choose euler, heun, adaptive or adaptive:tolerance",
        )

    def solve_fixed_steps(field: Field, x: Tensor, steps: int, on_step: Progress) -> Tensor:
        times = shifted_times(steps, shift)
        return _integrate_fixed_steps(times, field, x, on_step, once=method == "euler")

    return solve_fixed_steps


def shifted_times(steps: int, shift: float) -> list[float]:
    """Return the times from 1 to 0 that separate `steps` steps.

    With a `shift` s they are t/(t + (1 − t)/s), where the t are equally spaced. Esser et al., arXiv
    2403.03206, §5.3.2.
    """
    times = [1 - i / steps for i in range(steps + 1)]
    return [t / (t + (1 - t) / shift) for t in times]


def _integrate_fixed_steps(
    times: Sequence[float], field: Field, x: Tensor, on_step: Progress, once: bool = False
) -> Tensor:
    """Return x after a step of Heun's method from each of `times` to the next.

    With `once`, the field is evaluated once per step, which is Euler's method.
    """
    for number, (t, then) in enumerate(pairwise(times), start=1):
        slope = field(x, x.new_full((len(x),), t))
        guess = x + (then - t) * slope
        if not once and then != 0:
            guess = x + (then - t) / 2 * (slope + field(guess, x.new_full((len(x),), then)))
        x = guess
        on_step(number, len(times) - 1)
    return x


def _integrate_adaptively(
    field: Field, x: Tensor, steps: int, on_step: Progress, tolerance: float
) -> Tensor:
    """Integrate with a step size for each row.

    A step is accepted if its error, the root mean square relative to tolerance·(1 + |x|), is at
    most 1. `steps` determines the first step size and the scale of the progress.
    """
    t = torch.ones(len(x), dtype=most_precise_dtype(x.device), device=x.device)
    h = torch.full_like(t, 1 / steps)
    slope = field(x, t.to(x.dtype))
    for _ in range(MOST):
        h = torch.minimum(h, t - END)  # 0 where a row has arrived
        new, there, error = _bogacki_shampine(field, x, t, h, slope, tolerance)
        accepted = error <= 1
        x = torch.where(broadcast_times(accepted, x) > 0, new, x)
        slope = torch.where(broadcast_times(accepted, x) > 0, there, slope)
        t = torch.where(accepted, t - h, t)
        on_step(min(int((1 - t.max().item()) * steps), steps - 1), steps)
        if not (t > END + max(1e-9, torch.finfo(t.dtype).eps)).any():
            return x - END * field(x, t.to(x.dtype))
        h = h * (0.9 * error.clamp(min=1e-9) ** (-1 / 3)).clamp(0.2, 5)
    raise RuntimeFault(
        f"the method adaptive has not reached t = 0 after {MOST} steps. Raise its tolerance"
    )


def _bogacki_shampine(
    field: Field, x: Tensor, t: Tensor, h: Tensor, first: Tensor, tolerance: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Take one Runge–Kutta 3(2) step. Return x at t − h, the slope there, and each row's error."""
    step = -broadcast_times(h, x)
    second = field(x + step / 2 * first, (t - h / 2).to(x.dtype))
    third = field(x + step * 3 / 4 * second, (t - 3 / 4 * h).to(x.dtype))
    new = x + step * (2 / 9 * first + 1 / 3 * second + 4 / 9 * third)
    last = field(new, (t - h).to(x.dtype))
    error = step * (-5 / 72 * first + 1 / 12 * second + 1 / 9 * third - 1 / 8 * last)
    error = (error / (tolerance * (1 + x.abs()))).flatten(1).to(t.dtype).square().mean(1).sqrt()
    if not error.isfinite().all():
        raise RuntimeFault(
            "the method adaptive cannot go on, because the model's velocities blow up"
        )
    return new, last, error


# likelihoods


def log_likelihood(
    model: Model,
    x: Tensor,
    condition: Tensor | None = None,
    steps: int = 100,
    divergence: Literal["exact", "hutchinson"] = "exact",
    seed: int = 0,
    start: float = 1e-3,
) -> Tensor:
    """Return log p(x) [N] in nats, for x [N, *S] taken as states at t = `start`.

    `start` is above 0 because the flow of a data set is not smooth at t = 0. Raises ConfigError for
    invalid numbers, and ModelError for a model without derivatives, such as a remote one.
    """
    if steps < 1 or not 0 <= start < 1 or divergence not in ("exact", "hutchinson"):
        raise ConfigError(
            f"steps = {steps}, start = {start} and divergence = {divergence!r} are not valid",
            remedy="use steps ≥ 1, 0 ≤ start < 1, and exact or hutchinson",
        )
    dims = x[0].numel()
    signs = None
    if divergence == "hutchinson":
        signs = Trajectories.of(seed, range(len(x))).normal(x.shape[1:]).sign().to(x)

    def state_derivative(state: Tensor, t: Tensor) -> Tensor:
        own = state[:, :dims].reshape(x.shape)
        u, divergence = _with_divergence(model, own, t, condition, signs)
        return torch.cat([u.flatten(1), divergence[:, None]], 1)

    times = [start + (1 - start) * i / steps for i in range(steps + 1)]
    state = torch.cat([x.flatten(1), torch.zeros_like(x.flatten(1)[:, :1])], 1)
    state = _integrate_fixed_steps(times, state_derivative, state, lambda step, steps: None)
    normal = -0.5 * (state[:, :dims].square() + math.log(2 * math.pi)).sum(1)
    return normal + state[:, dims]


def bits_per_dimension(log_likelihood: Tensor, dims: int, width: float = 1.0) -> Tensor:
    """Convert log-likelihoods to bits per dimension, for data quantised in bins of `width`.

    The width is 2/255 for bytes in [−1, 1].
    """
    return -log_likelihood / (dims * math.log(2)) - math.log2(width)


def _with_divergence(
    model: Model, x: Tensor, t: Tensor, condition: Tensor | None, signs: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return the model's velocity [N, *S] and its divergence [N].

    Rows do not depend on each other, so one derivative serves all of them.
    """
    with torch.enable_grad():
        x = x.detach().requires_grad_()
        u = model(x, t, condition)
        if not u.requires_grad:
            raise ModelError(
                "the likelihood cannot be computed for a model without derivatives, such as a "
                "remote one"
            )
        if signs is not None:
            (along,) = torch.autograd.grad((u * signs).sum(), x)
            return u.detach(), (along * signs).flatten(1).sum(1)
        divergence = torch.zeros_like(u.flatten(1)[:, 0])
        for i, column in enumerate(u.flatten(1).unbind(1)):
            (row,) = torch.autograd.grad(column.sum(), x, retain_graph=True)
            divergence = divergence + row.flatten(1)[:, i]
    return u.detach(), divergence.detach()
