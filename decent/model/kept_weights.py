"""Find the copies of the weights that optimizers keep, so that they get the peers' changes too.

A step that computes the parameters from such a copy, as from master weights, would undo those
changes. A copy is known by its values, which are near the parameters. A running average is left
alone: it follows the model anyway, and would add up the noise that the changes cancel.

A moment of the gradients can come near the weights by chance, and a change could make it negative.
A second moment begins far from them and is never negative. A loaded one is known by its name.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decent.errors import ModelError
from decent.model.changes import SAMPLED_TENSORS, sample

CHECK_EVERY = 17
"""steps between two checks of the copies; a prime, to see each step of a periodic update"""
MAX_DEPTH = 7
MOMENTS = {
    *("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "momentum_buffer", "sum"),
    *("square_avg", "grad_avg", "acc_delta", "prev", "step_size"),
}
"""torch's names for them, which most other optimizers use too"""
Place = tuple[Any, ...]
"""the keys and attributes that lead to one kind of state, such as (0, "state", "exp_avg")"""
Pairs = list[tuple[Tensor, Tensor]]
"""parameters, each with a tensor of its shape"""


def curvature_error(optimizer: Optimizer) -> ModelError:
    """Return the refusal of an optimizer such as L-BFGS."""
    return ModelError(
        f"{type(optimizer).__name__} estimates curvature from its own steps, so the changes of "
        "other workers would mislead it",
        remedy="run it with one worker (-n 1), or use an optimizer such as Adam",
    )


class KeptWeights:
    """The copies of the weights in the states, groups and attributes of `optimizers`."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._steps = 0
        self._before: dict[Place, Tensor] | None = None  # samples, in a step that is checked
        self._left_alone = set[Place]()  # averages and moments
        self.places = set[Place]()
        self.before_step()
        self.after_step()

    def before_step(self) -> None:
        """Take samples if this step is checked, which is rare unless there are copies."""
        self._steps += 1
        is_due = self._steps.bit_count() == 1 or (self.places and self._steps % CHECK_EVERY == 0)
        self._before = self._samples() if is_due else None

    def after_step(self) -> None:
        """Find the copies. Raises ModelError if an optimizer keeps a history as L-BFGS does."""
        if self._before is None:
            return
        for place, now in self._samples().items():
            weights, kept = now
            before = self._before.get(place, now)
            before = before if before.shape == now.shape else now
            moved = kept - before[1]
            lag = weights - before[1]
            is_parallel = moved @ lag > 0.99 * moved.norm() * lag.norm()
            is_average = is_parallel and moved.norm() < 0.75 * lag.norm()
            is_near = (kept - weights).norm() < 0.5 * weights.norm()
            begins_far = place not in self._before and not is_near
            has_squares = begins_far and kept.any() and kept.min() >= 0
            if is_average or has_squares or place[-1] in MOMENTS:
                self._left_alone.add(place)
            if is_near and place not in self._left_alone:
                self.places.add(place)
            elif moved.any():  # a starting point stays a copy, however far the weights go
                self.places.discard(place)
        self._before = None

    @contextmanager
    def following(self) -> Iterator[None]:
        """Add to the copies what the block adds to the parameters. That needs no memory."""
        found = self._pairs() if self.places else {}
        pairs = {k.data_ptr(): (p, k) for place in self.places for p, k in found.get(place, ())}
        for parameter, kept in pairs.values():
            kept.sub_(parameter.data.to(kept.device))
        try:
            yield
        finally:
            for parameter, kept in pairs.values():
                kept.add_(parameter.data.to(kept.device))

    def _samples(self) -> dict[Place, Tensor]:
        """Return a few values [2, k] of the largest parameters, and of their tensors."""
        samples = {}
        for place, pairs in self._pairs().items():
            largest = sorted(pairs, key=lambda pair: -pair[0].numel())[:SAMPLED_TENSORS]
            rows = [[sample(each).cpu().double() for each in pair] for pair in largest]
            samples[place] = torch.cat([torch.stack(each) for each in rows], dim=1)
        return samples

    def _pairs(self) -> dict[Place, Pairs]:
        """Match the optimizers' tensors with parameters: by key, in order, or as one vector."""
        found = defaultdict[Place, Pairs](list)
        for number, optimizer in enumerate(self._optimizers):
            parameters = [each for group in optimizer.param_groups for each in group["params"]]
            parameters = [*filter(_is_plain, parameters)]
            sizes = [each.numel() for each in parameters]
            addresses = {each.data_ptr() for each in parameters}
            unmatched: dict[Place, Iterator[Tensor]] = {}
            for place, key, tensor in _tensors_in(optimizer, (number,), None, MAX_DEPTH):
                owners = unmatched.setdefault(place, iter(parameters)) if key is None else [key]
                tensors: Sequence[Tensor] = [tensor]
                if tensor.shape == (sum(sizes),) and len(sizes) > 1:
                    if place in found:
                        raise curvature_error(optimizer)
                    owners = iter(parameters)
                    tensors = torch.split(tensor, sizes)
                for copy in tensors:
                    owner = next((each for each in owners if each.numel() == copy.numel()), None)
                    fits = owner is not None and (copy.shape == owner.shape or copy.is_contiguous())
                    if owner is not None and fits and copy.data_ptr() not in addresses:
                        found[place].append((owner, copy.view(owner.shape)))
        return found


def _is_plain(value: Any) -> bool:
    is_dense = type(value) in (Tensor, nn.Parameter) and value.layout is torch.strided
    return is_dense and bool(value.is_floating_point())


def _tensors_in(
    value: Any, place: Place, key: Tensor | None, depth: int
) -> Iterator[tuple[Place, Tensor | None, Tensor]]:
    """Yield each tensor in `value`, with its place and the parameter that is its `key`, if any."""
    if isinstance(value, Optimizer):
        value = vars(value)
    if _is_plain(value):
        yield place, key, value.detach()
    elif depth and isinstance(value, list | tuple):
        for each in value:
            yield from _tensors_in(each, place, key, depth - 1)
    elif depth and isinstance(value, dict):
        for name, each in value.items():
            inner = (*place, name) if isinstance(name, str) else place
            yield from _tensors_in(each, inner, name if _is_plain(name) else key, depth - 1)
