"""Many experts as one model: u(x, t, c) = Σ_k w_k(x, t, c) u_k(x, t, c).

The weights w come from the router: p(k | x_t, t, c), or the part of it that a strategy keeps. Each
expert is called once, with the rows that have a weight for it, and not at all if there are none.
Experts with a method `submit` work in parallel: all are asked before the first answer is awaited.

If an expert is lost (`ExpertLost`), it is masked in the logits and the step is repeated. The result
is exactly the flow of the remaining data, for states that could still become anything. A row that
depended on the lost expert (a probability above 1/2, or the cluster that it keeps) is marked in its
`Trajectories`, and `sampling.sample` starts it again. McAllister et al., arXiv 2501.05450.

Classifier-free guidance is u = u(∅) + s·[u(c) − u(∅)] with the scale s. The experts are combined
first, with the router's p(k | x, t, c) in one half and p(k | x, t, ∅) in the other, and then
guided. Guiding each expert and mixing them with a router that ignores the condition would be a
different field. Ho & Salimans, arXiv 2207.12598.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decent.errors import ConfigError, ExpertLost, ModelError, RuntimeFault
from decent.experts.model import strategy as strategies
from decent.experts.model.flow import Model, broadcast_times
from decent.experts.model.strategy import START, Strategy, Trajectories, probabilities
from decent.model.devices import most_precise_dtype

Prediction = tuple[Tensor, Tensor]
"""the rows [M] that an expert was asked for, and their velocities [M, *S]"""


class Guided(nn.Module):
    """`model` with classifier-free guidance: `scale` 0 ignores the condition, 1 adds nothing.

    Both halves are computed in one call with 2N rows. Raises ConfigError for a scale that is not
    finite.
    """

    def __init__(self, model: Model, scale: float) -> None:
        super().__init__()
        if not math.isfinite(scale):
            raise ConfigError(f"guidance = {scale} is not finite")
        self.model = model
        self.scale = scale

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the velocity [N, *S]. In `condition`, −1 stands for no label."""
        if condition is None or self.scale == 1:
            return self.model(x, t, condition)
        both = torch.cat([condition, torch.full_like(condition, -1)])
        options = {"halves": True} if isinstance(self.model, Ensemble) else {}
        answer = self.model(torch.cat([x, x]), torch.cat([t, t]), both, **options)
        conditional, unconditional = answer.chunk(2)
        return unconditional + self.scale * (conditional - unconditional)


class EulerSteps(NamedTuple):
    """A sequence of Euler steps of size `h` that one expert takes without consulting the router."""

    steps: int = 1
    h: float = 0.0
    guidance: float = 1.0

    def means(
        self, model: Model, x: Tensor, t: Tensor, condition: Tensor | None
    ) -> Iterator[Tensor]:
        """Yield after each step the mean velocity so far, starting from x [N, *S] at t [N]."""
        guided = Guided(model, self.guidance)
        total = torch.zeros_like(x)
        for step in range(self.steps):
            total = total + guided(x - self.h * total, t - self.h * step, condition)
            yield total / (step + 1)

    def mean(self, model: Model, x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        """Return the mean velocity over all steps."""
        *_, mean = self.means(model, x, t, condition)
        return mean


class Ensemble(nn.Module):
    """A mixture of diffusion experts that is called like a single flow-matching model.

    It maps (x [N, *S], t [N], condition) to the velocity [N, *S].

    `router` returns logits [N, K]. Without one, the strategy must need only `pi` [K], the shares of
    the clusters. `floor` is the smallest total weight of the remaining experts for a row, once some
    are lost. Raises ConfigError if router, `pi` and strategy do not fit together.
    """

    def __init__(
        self,
        experts: Sequence[Model],
        router: Model | None,
        pi: Sequence[float] | None = None,
        strategy: str | Strategy = "nucleus:0.9",
        floor: float = 0.05,
    ) -> None:
        super().__init__()
        self.experts = list(experts)
        self.router = router
        self.floor = floor
        self._registered = nn.ModuleList(each for each in experts if isinstance(each, nn.Module))
        self.strategy = strategies.strategy(strategy)
        self.log_pi = None if pi is None else torch.tensor(pi, dtype=torch.float64).log()
        self.lost: dict[int, str] = {}
        """the lost experts: when and why each was lost"""
        self.rows, self.asked = 0, 0
        """rows answered so far, and rows that experts computed for them"""
        self.on_weights: Callable[[Tensor, Tensor, Trajectories], object] | None = None
        """is called with t [N], the weights [N, K] and the trajectories of each step"""
        self._trajectories: Trajectories | None = None
        self._steps: EulerSteps | None = None
        self._check_parts_fit(None if pi is None else len(pi))

    @property
    def active(self) -> float:
        """The mean number of experts that were evaluated per sample and call so far."""
        return self.asked / max(self.rows, 1)

    @contextmanager
    def following(
        self, trajectories: Trajectories, steps: EulerSteps | None = None
    ) -> Iterator[None]:
        """Use the per-sample routing state in `trajectories` for all calls inside the block.

        With `steps`, each answer is the mean velocity over these steps.
        """
        self._trajectories = trajectories
        self._steps = steps
        try:
            yield
        finally:
            self._trajectories = None
            self._steps = None

    def forward(
        self, x: Tensor, t: Tensor, condition: Tensor | None = None, halves: bool = False
    ) -> Tensor:
        """Return the velocity.

        With `halves`, rows N/2 and up are the unconditional half of guidance, and use the experts
        that were chosen for the first half.

        Raises RuntimeFault if the remaining experts have too little weight or an answer is not
        finite, and ModelError for an answer of the wrong shape or a router for another number of
        experts.
        """
        samples = len(x) // (1 + halves)
        trajectories = self._trajectories or Trajectories.of(self.rows, range(samples))
        count = len(trajectories.rows)
        logits, prior = self._router_logits(x, t, condition, trajectories)
        while True:
            weights = self._expert_weights(logits, t, trajectories, halves)
            answers, lost = self._ask_experts(x, t, condition, weights)
            if not lost:
                break
            self._mark_lost_experts(lost, logits[:count], t, trajectories, prior)
        self.rows += len(x)
        if self.on_weights is not None:
            self.on_weights(t[:count], weights[:count], trajectories)
        return _weighted_sum(x, weights, answers)

    def _check_parts_fit(self, shares: int | None) -> None:
        count = len(self.experts)
        if count == 0:
            raise ConfigError("an ensemble needs at least one expert, but there are no experts")
        if shares not in (None, count):
            raise ConfigError(f"there are {shares} shares π for {count} experts: pi needs one each")
        if self.router is None and (self.log_pi is None or self.strategy.routed):
            raise ConfigError(
                "an ensemble without a router needs the cluster prior pi, and a strategy that "
                "uses no router",
                remedy="use the strategy ancestral, or train a router",
            )

    def _router_logits(
        self, x: Tensor, t: Tensor, condition: Tensor | None, trajectories: Trajectories
    ) -> tuple[Tensor, bool]:
        """Return the unmasked routing logits [N, K], and whether they are just the log prior."""
        first = t[: len(trajectories.rows)]
        prior = self.strategy.prior(first, trajectories, condition is not None)
        if self.router is None or (prior and self.log_pi is not None):
            assert self.log_pi is not None
            return self.log_pi.to(x.device, most_precise_dtype(x.device)).expand(len(x), -1), True
        logits = self.router(x, t, condition)
        if logits.shape != (len(x), len(self.experts)):
            raise ModelError(
                f"the router returns {tuple(logits.shape)}, not one logit for each expert, "
                f"{(len(x), len(self.experts))}",
                remedy="train the router on this partition",
            )
        if logits.isnan().any():
            raise RuntimeFault("the router returns NaN. Train it again")
        return logits, False

    def _expert_weights(
        self, logits: Tensor, t: Tensor, trajectories: Trajectories, halves: bool
    ) -> Tensor:
        """Return the strategy's weights [N, K], with lost experts masked."""
        count = len(trajectories.rows)
        if self.lost:
            self._check_remaining_weight(logits[:count], t[:count])
            lost = torch.tensor(list(self.lost), device=logits.device)
            logits = logits.index_fill(-1, lost, -torch.inf)
        if halves:
            logits = logits.reshape(2, count, -1)
        return self.strategy(logits, t[:count], trajectories).reshape(-1, logits.shape[-1])

    def _check_remaining_weight(self, logits: Tensor, t: Tensor) -> None:
        """Raise RuntimeFault if the reachable experts have less routing weight than `floor`.

        Along trajectories, this is checked for each row at its start, where p(k | x_1, 1, c) are
        the shares of what it can become. Elsewhere it is checked for each row.
        """
        live = [k for k in range(len(self.experts)) if k not in self.lost]
        left = probabilities(logits)[:, live].sum(-1)
        if self._trajectories is not None:
            left = left[t >= START]
        if not live or (left < self.floor).any():
            least = left.min().item() if live and len(left) else 0
            reasons = "; ".join(f"expert {k}, {why}" for k, why in self.lost.items())
            raise RuntimeFault(
                f"the remaining experts have {least:.3g} of a sample's weight, which is below the "
                f"floor of {self.floor:g}. Lost: {reasons}"
            )

    def _ask_experts(
        self, x: Tensor, t: Tensor, condition: Tensor | None, weights: Tensor
    ) -> tuple[dict[int, Prediction], dict[int, ExpertLost]]:
        """Run each expert on the samples routed to it. Return outputs and unreachable experts."""
        experts, rows = weights.mT.nonzero().unbind(1)  # sorted by expert
        parts = rows.split_with_sizes(experts.bincount(minlength=len(self.experts)).tolist())
        calls = {}
        answers = dict[int, Prediction]()
        lost = dict[int, ExpertLost]()
        for k, own in enumerate(parts):
            if len(own):
                inputs = x[own], t[own], None if condition is None else condition[own]
                with _recording_lost_expert(k, lost):
                    calls[k] = _start_expert(self.experts[k], self._steps, *inputs)
        for k in sorted(calls, key=lambda k: hasattr(self.experts[k], "submit")):
            with _recording_lost_expert(k, lost):
                answers[k] = parts[k], _checked_answer(k, calls[k](), (len(parts[k]), *x.shape[1:]))
                self.asked += len(parts[k])
        return answers, lost

    def _mark_lost_experts(
        self,
        lost: dict[int, ExpertLost],
        logits: Tensor,
        t: Tensor,
        trajectories: Trajectories,
        prior: bool,
    ) -> None:
        """Record unreachable experts, and mark the samples that depended on them for a restart."""
        for k, error in lost.items():
            self.lost[k] = f"at t = {t.max().item():.3f}: {error}"
        committed = torch.isin(trajectories.kept(), torch.tensor(list(lost)))
        if not prior:
            committed |= (probabilities(logits)[:, list(lost)].sum(-1) > 0.5).cpu()
        trajectories.commit(committed)


def find_ensemble(model: Model) -> Ensemble | None:
    """Return the ensemble that `model` is or contains, or None."""
    modules = model.modules() if isinstance(model, nn.Module) else ()
    return next((each for each in modules if isinstance(each, Ensemble)), None)


def _weighted_sum(x: Tensor, weights: Tensor, answers: dict[int, Prediction]) -> Tensor:
    """Return the weighted sum of the experts' velocities, added in a fixed order."""
    mixed = torch.zeros_like(x)
    for k, (rows, answer) in sorted(answers.items()):
        mixed.index_add_(0, rows, broadcast_times(weights[rows, k], x) * answer.to(x))
    if not (mixed.sum().isfinite() or mixed.isfinite().all()):  # the sum is faster
        wrong = ", ".join(str(k) for k in sorted(answers) if not answers[k][1].isfinite().all())
        raise RuntimeFault(f"velocities of expert {wrong} are not finite. Train it again")
    return mixed


def _start_expert(expert: Model, steps: EulerSteps | None, *inputs: Any) -> Callable[[], Tensor]:
    """Start an expert's work, and return a function that waits for its answer.

    A remote expert works in parallel; a local one works when the function is called.
    """
    submit: Callable[..., Future[Tensor]] | None = getattr(expert, "submit", None)
    if submit is not None:
        options = () if steps is None else (steps,)
        return submit(*inputs, *options).result
    if steps is not None:
        return partial(steps.mean, expert, *inputs)
    return partial(expert, *inputs)


def _checked_answer(k: int, answer: Tensor, shape: tuple[int, ...]) -> Tensor:
    if answer.shape != shape:
        raise ModelError(
            f"expert {k} returns {tuple(answer.shape)} for samples {shape}",
            remedy="train all experts on data of one shape",
        )
    return answer


@contextmanager
def _recording_lost_expert(k: int, lost: dict[int, ExpertLost]) -> Iterator[None]:
    try:
        yield
    except ExpertLost as error:
        lost[k] = error
