"""Routing strategies: choose the experts for each sample and weight them, from router logits.

A strategy takes the router's logits [N, K] and returns weights [N, K] whose rows sum to 1. With p
the softmax of the logits:

    full         all experts
    top_k:n      the n most probable
    nucleus:q    the most probable until their sum reaches q, including the one that reaches it
    threshold:τ  those with p ≥ τ, and always the most probable
    sample:n     n draws from p, averaged
    ancestral    one cluster, drawn at the first step and kept: from π, or from p(k | x_1, 1, c)
    oracle       the true cluster, as given to `sampling.sample`: for tests
    travel:n     the most probable, which takes n Euler steps by itself

The weights of the chosen experts are renormalised by a softmax over their logits, which stays
finite even if all of their probabilities underflow. A strategy may depend on time: "full@0.7,
top_k:1" is full while t > 0.7, and the best expert afterwards. McAllister et al., arXiv 2501.05450,
section 4.2.

At t = 1 the state says nothing about the cluster, so top_k:1 without a condition always starts in
the largest one. Prefer nucleus or threshold there, or ancestral, which needs no router at all.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent.errors import ConfigError, RuntimeFault
from decent.schedule import stream

START = 0.999
"""from this time up a state is practically noise, and says nothing about its cluster"""
LEAST = -1e30
"""replaces −∞ as a logit where all chosen logits are −∞"""


@dataclass(frozen=True)
class Trajectories:
    """The state of each sample between denoising steps: its random generator and its cluster.

    Trajectory i of a run has the stream (seed, i), in whatever batch it is.
    """

    numbers: Sequence[int]
    """their numbers in the run"""
    streams: Callable[[int], np.random.Generator]
    cluster: Tensor
    """[N] the cluster that a trajectory keeps (ancestral); −1: none"""
    committed: Tensor
    """[N] whether a trajectory depended on an expert that was lost since"""
    rows: Tensor
    """[N] the indices of the selected rows in `streams`, `cluster` and `committed`"""

    @classmethod
    def of(cls, seed: int, numbers: Sequence[int]) -> Trajectories:
        """Return fresh state for the samples with the indices `numbers`, seeded by `seed`."""
        count = len(numbers)

        @cache
        def streams(row: int) -> np.random.Generator:
            return stream(seed, "trajectory", numbers[row])

        return cls(
            numbers=numbers,
            streams=streams,
            cluster=torch.full((count,), -1),
            committed=torch.zeros(count, dtype=torch.bool),
            rows=torch.arange(count),
        )

    def select(self, rows: Tensor) -> Trajectories:
        """Return a view of the samples `rows` (a mask or indices) that shares their state."""
        return replace(self, rows=self.rows[rows.cpu()])

    def uniform(self, n: int) -> Tensor:
        """Draw [N, n] float64 values, uniform in [0, 1)."""
        return self._draw_per_trajectory((n,), lambda own: own.random(n))

    def normal(self, shape: Sequence[int]) -> Tensor:
        """Draw [N, *shape] float64 values, standard normal."""
        return self._draw_per_trajectory(shape, lambda own: own.standard_normal(tuple(shape)))

    def _draw_per_trajectory(
        self, shape: Sequence[int], draw: Callable[[np.random.Generator], np.ndarray[Any, Any]]
    ) -> Tensor:
        drawn = [draw(self.streams(row)) for row in self.rows.tolist()]
        return torch.from_numpy(np.array(drawn).reshape(len(drawn), *shape))

    def kept(self) -> Tensor:
        """Return the cluster [N] that each sample is pinned to; −1 for none."""
        return self.cluster[self.rows]

    def keep(self, cluster: Tensor) -> None:
        """Pin each sample to its `cluster` [N] for the remaining denoising steps."""
        self.cluster[self.rows] = cluster.cpu()

    def commit(self, rows: Tensor) -> None:
        """Mark the samples in the mask `rows` for a restart, because their expert was lost."""
        self.committed[self.rows] |= rows.cpu()

    def restart(self) -> None:
        """Unpin these samples from their experts for a restart, without reseeding them."""
        self.cluster[self.rows] = -1
        self.committed[self.rows] = False


def probabilities(logits: Tensor) -> Tensor:
    """Return the softmax, computed in float32 or float64."""
    return torch.softmax(_at_least_float32(logits), -1)


def renormalise(logits: Tensor, keep: Tensor) -> Tensor:
    """Return the softmax of `logits` over the experts in `keep` whose logits are not −∞."""
    is_lost = torch.isneginf(logits)
    if logits.dim() == 3:
        is_lost = is_lost.all(0)
    kept = _at_least_float32(logits).clamp(min=LEAST)
    return torch.softmax(kept.masked_fill(~keep | is_lost, -torch.inf), -1)


def _at_least_float32(logits: Tensor) -> Tensor:
    return logits if logits.dtype == torch.float64 else logits.float()


def _mask_of_indices(index: Tensor, like: Tensor) -> Tensor:
    """Return a mask [N, K] of the experts `index` [N, n] of each row."""
    return torch.zeros_like(like, dtype=torch.bool).scatter(-1, index.to(like.device), True)


def _sample_categorical(p: Tensor, uniform: Tensor) -> Tensor:
    """Return indices [N, n] drawn from p [N, K], given `uniform` numbers [N, n] in [0, 1)."""
    sums = p.cpu().double().cumsum(-1)
    drawn = torch.searchsorted(sums, uniform.cpu() * sums[:, -1:], right=True)
    return drawn.clamp(max=p.shape[-1] - 1).to(p.device)


def _best(logits: Tensor, n: int = 1) -> Tensor:
    """Return a mask of the `n` most probable experts."""
    return _mask_of_indices(logits.sort(descending=True, stable=True).indices[:, :n], logits)


def _nucleus_mask(logits: Tensor, q: float) -> Tensor:
    """Return a mask of the most probable experts until their sum reaches q."""
    p, order = probabilities(logits).sort(dim=-1, descending=True, stable=True)
    keep = p.cumsum(-1) - p < q
    keep[:, 0] = True
    return torch.zeros_like(keep).scatter(-1, order, keep)


def _ancestral_mask(logits: Tensor, trajectories: Trajectories) -> Tensor:
    """Return a one-hot mask of each sample's fixed expert, drawn from `logits` if it has none."""
    kept = trajectories.kept().to(logits.device)
    is_lost = torch.isneginf(logits.gather(-1, kept.clamp(min=0)[:, None]))[:, 0]
    new = (kept < 0) | is_lost
    if new.any():
        fresh = trajectories.select(new)
        fresh.keep(_sample_categorical(probabilities(logits[new]), fresh.uniform(1))[:, 0])
    return _mask_of_indices(trajectories.kept()[:, None], logits)


def _true_cluster_mask(logits: Tensor, trajectories: Trajectories) -> Tensor:
    known = trajectories.kept()
    if (known < 0).any():
        raise ConfigError(
            "strategy 'oracle' needs the true cluster of every row", remedy="give clusters=…"
        )
    chosen = _mask_of_indices(known[:, None], logits)
    if torch.isneginf(logits[chosen]).any():
        raise RuntimeFault("strategy 'oracle': the expert of a row's true cluster is lost")
    return chosen


SELECTIONS: dict[str, Callable[[Tensor, Any, Trajectories], Tensor]] = {
    "full": lambda logits, _, trajectories: torch.ones_like(logits, dtype=torch.bool),
    "top_k": lambda logits, n, trajectories: _best(logits, n),
    "nucleus": lambda logits, q, trajectories: _nucleus_mask(logits, q),
    "threshold": lambda logits, least, trajectories: (
        (probabilities(logits) >= least) | _best(logits)
    ),
    "travel": lambda logits, _, trajectories: _best(logits),
    "ancestral": lambda logits, _, trajectories: _ancestral_mask(logits, trajectories),
    "oracle": lambda logits, _, trajectories: _true_cluster_mask(logits, trajectories),
}
"""functions (logits [N, K], number, trajectories) → mask [N, K] of the experts that are asked"""
NUMBERS = {"top_k": int, "nucleus": float, "threshold": float, "sample": int, "travel": int}


class RoutingRule(NamedTuple):
    """One routing rule, such as top_k:2, and the diffusion time above which it applies."""

    name: str
    number: Any = None
    above: float = -1.0

    @property
    def routed(self) -> bool:
        """True if the rule needs a router, False if the prior over the clusters is enough."""
        return self.name not in ("ancestral", "oracle")

    def weights(self, logits: Tensor, trajectories: Trajectories) -> Tensor:
        """Return the weights of the experts, given their logits."""
        first = logits[0] if logits.dim() == 3 else logits
        if self.name != "sample":
            return renormalise(logits, SELECTIONS[self.name](first, self.number, trajectories))
        p = probabilities(first)
        drawn = _sample_categorical(p, trajectories.uniform(self.number))
        share = torch.full_like(drawn, 1 / self.number, dtype=p.dtype)
        weights = torch.zeros_like(p).scatter_add(-1, drawn, share)
        if logits.dim() == 2:
            return weights
        return torch.stack([weights, renormalise(logits, weights > 0)[1]])

    def prior(self, t: Tensor, trajectories: Trajectories, conditional: bool) -> bool:
        """Return whether this step can use the prior over the clusters and skip the router."""
        start = not conditional and bool((t >= START).all())
        return not self.routed and (start or bool((trajectories.kept() >= 0).all()))

    def __str__(self) -> str:
        text = self.name
        if self.number is not None:
            text += f":{self.number}"
        if self.above >= 0:
            text += f"@{self.above:g}"
        return text


@dataclass(frozen=True)
class Strategy:
    """Turns router logits [N, K] into expert weights [N, K], by rules that may depend on time.

    Logits may also be [2, N, K], the conditional and the unconditional half of guidance. Then the
    first half chooses the experts, and each half is weighted by its own logits over them. An expert
    whose logits are all −∞ is not available.

    A subclass with its own `__call__` needs no choices.
    """

    choices: tuple[RoutingRule, ...] = ()

    @property
    def routed(self) -> bool:
        """True if it needs a router."""
        return not self.choices or any(choice.routed for choice in self.choices)

    @property
    def steps(self) -> int:
        """The number of denoising steps between two calls of the router."""
        if self.choices and self.choices[0].name == "travel":
            return int(self.choices[0].number)
        return 1

    def __call__(self, logits: Tensor, t: Tensor, trajectories: Trajectories) -> Tensor:
        """Return the weights of the experts."""
        weights = torch.zeros_like(_at_least_float32(logits))
        for choice, rows in self._choices_with_rows(t):
            weights[..., rows, :] = choice.weights(logits[..., rows, :], trajectories.select(rows))
        return weights

    def prior(self, t: Tensor, trajectories: Trajectories, conditional: bool) -> bool:
        """Return whether this step can use the prior over the clusters and skip the router."""
        if not self.choices:
            return not self.routed
        shares = self._choices_with_rows(t)
        return all(
            choice.prior(t[rows], trajectories.select(rows), conditional) for choice, rows in shares
        )

    def __str__(self) -> str:
        return ", ".join(map(str, self.choices)) or type(self).__name__

    def _choices_with_rows(self, t: Tensor) -> list[tuple[RoutingRule, Tensor]]:
        """Return the routing rules that apply at the times t, each with a mask of its samples."""
        shares = []
        left = torch.ones_like(t, dtype=torch.bool)
        for choice in self.choices:
            shares.append((choice, left & (t > choice.above)))
            left = left & (t <= choice.above)
        return [(choice, rows) for choice, rows in shares if rows.any()]


def strategy(text: str | Strategy) -> Strategy:
    """Return the strategy written as `text`, such as "nucleus:0.9" or "full@0.7, top_k:1".

    Raises ConfigError for an unknown name, a missing or invalid number, or times that do not
    decrease.
    """
    if isinstance(text, Strategy):
        return text
    choices = [_parse_choice(part.strip()) for part in text.split(",")]
    times = [choice.above for choice in choices]
    if times != sorted({*times, -1.0}, reverse=True):
        raise ConfigError(
            f"strategy {text!r}: the times must decrease, and the last part must have none",
            remedy="write it like full@0.7, top_k:1",
        )
    if len(choices) > 1 and any(choice.name == "travel" for choice in choices):
        raise ConfigError(f"strategy {text!r}: travel cannot be combined with other routing rules")
    return Strategy(tuple(choices))


def _parse_choice(text: str) -> RoutingRule:
    rule, has_time, above = text.partition("@")
    name, _, number = rule.partition(":")
    if name not in (*SELECTIONS, *NUMBERS):
        raise ConfigError(
            f"there is no strategy {text!r}",
            remedy="choose full, top_k:n, nucleus:q, threshold:p, sample:n, travel:n or ancestral",
        )
    if number and name not in NUMBERS:
        raise ConfigError(f"strategy {text!r}: {name} takes no number")
    return RoutingRule(
        name,
        _parse_number(text, number, NUMBERS[name]) if name in NUMBERS else None,
        _parse_number(text, above, float) if has_time else -1.0,
    )


def _parse_number(text: str, number: str, kind: type) -> Any:
    """Convert a number: an int must be 1 or more, a float must be from 0 to 1."""
    what = "a whole number of 1 or more" if kind is int else "a number from 0 to 1"
    low, high = (1, 1 << 20) if kind is int else (0, 1)
    with suppress(ValueError):
        if low <= (value := kind(number)) <= high:
            return value
    raise ConfigError(
        f"strategy {text!r} needs {what} after the name", remedy="write it like nucleus:0.9"
    )
