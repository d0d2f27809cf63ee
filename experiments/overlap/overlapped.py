"""DiLoCo whose mean travels while training continues, in rounds, with several ways to use it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, ClassVar, Literal

import merges
import torch
from torch import Tensor

from decent.simulation.rounds import Problem, Round

AHEAD = 2
"""parts of a mean that are under way at the same time, as in a real run"""


@dataclass(frozen=True)
class Overlapped:
    """A mean begins every `period` steps, or when the one before is done, and takes `delay` steps.

    s_i is worker i's model x_i when the mean begins. The mean s̄_i is taken over all workers, or
    over the worker and its neighbours in that round (`method.rounds`). The outer step goes from the
    anchor a_i towards s̄_i, with Nesterov's momentum, and leads to a′_i. The `update` is one of

        delayed      x_i ← x_i + (a′_i − s_i): the steps made meanwhile stay
        overwriting  x_i ← a′_i: they are lost
        eager        the outer step is made when the mean begins, with the worker's own change, and
                     the other workers' changes of the period before (Kale, Douillard & Donchev,
                     arXiv 2502.12996)

    With a delay of 0, the first two are DiLoCo. With several `parts`, the first values of the model
    are sent first, and so on; each part is known `AHEAD`/`parts` of the delay after it was sent.
    """

    period: int = 50
    delay: int = 0
    parts: int = 1
    update: Literal["delayed", "overwriting", "eager"] = "delayed"
    among: Literal["all", "neighbours"] = "all"
    lr: float = 0.7
    momentum: float = 0.9

    name: ClassVar[str] = "overlapped"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        """Yield the start, and then every round."""
        optimizer = problem.local()
        x = problem.start.clone()
        period = max(self.period, self.delay)
        views = x.tensor_split(self.parts, dim=1)
        parts = [Part(self, view, number) for number, view in enumerate(views)]
        messages = 0.0
        yield Round(x, 0, 0)
        for k in count(1):
            x += problem.local_step(optimizer, x)
            for part in parts:
                part.receive(k)
                mean, since = divmod(k - part.begins, period)
                if mean > 0 and since == 0:
                    weights, exchanges = self._mixing(problem, mean)
                    part.send(k, weights)
                    messages += exchanges / self.parts
            yield Round(x, k, messages)

    def _mixing(self, problem: Problem, mean: int) -> tuple[Tensor, float]:
        """Return the weights [n, n] of the mean with this number, and the exchanges it takes."""
        n = problem.n
        if self.among == "all":
            return problem.start.new_full((n, n), 1 / n), n - 1
        weights = problem.start.new_tensor(problem.mixing.weights(mean))
        return weights, problem.mixing.exchanges(mean)


class Part:
    """The outer steps of some columns `x` [n, values] of the models, which it changes in place."""

    def __init__(self, method: Overlapped, x: Tensor, number: int) -> None:
        self._method = method
        self._x = x
        self.begins = number * method.delay // method.parts
        """steps from the beginning of a mean until this part is sent"""
        ends = (number + min(AHEAD, method.parts)) * method.delay // method.parts
        self._takes = ends - self.begins
        self._anchor = x.clone()
        self._velocity = torch.zeros_like(x)
        self._of_others = torch.zeros_like(x)  # for `eager`: their share of the last mean change
        self._under_way: dict[int, tuple[Tensor, Tensor]] = {}  # step of arrival → s, s̄

    def send(self, step: int, weights: Tensor) -> None:
        """Begin a mean with these weights [n, n]."""
        if self._method.update == "eager":
            change = self._anchor - self._x
            own = weights.diag()[:, None] * change
            self._step_outwards(own + self._of_others)
            self._of_others = weights @ change - own
            self._x[:] = self._anchor
        else:
            self._under_way[step + self._takes] = self._x.clone(), weights @ self._x
            self.receive(step)

    def receive(self, step: int) -> None:
        """Use the mean that arrives after this step, if there is one."""
        if step not in self._under_way:
            return
        sent, mean = self._under_way.pop(step)
        self._step_outwards(self._anchor - mean)
        if self._method.update == "overwriting":
            self._x[:] = self._anchor
        else:
            self._x += self._anchor - sent

    def _step_outwards(self, change: Tensor) -> None:
        momentum = self._method.momentum
        self._velocity = momentum * self._velocity + change
        self._anchor -= self._method.lr * (change + momentum * self._velocity)


def simulate_in_equal_time(given: dict[str, Any]) -> dict[str, Any]:
    """Simulate a run that lasts as long as its `steps` would without waiting.

    `waits` is the time in steps for which workers stop at each mean.
    """
    settings = dict(given)
    period = settings["method.period"]
    cycle = period + settings.pop("waits", 0)
    means, rest = divmod(settings["steps"], cycle)
    settings["steps"] = means * period + min(rest, period)
    return merges.simulate_one(settings)
