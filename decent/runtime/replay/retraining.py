"""Trains a worker again in a replay, and runs its jobs after the recorded steps."""

import math
from collections import deque
from typing import Any

import torch

from decent.config import Config
from decent.learning import Trainer
from decent.learning.scaled_rates import ScaledRates
from decent.model.inventory import inspect_model
from decent.runtime.shared.commands import JobsDone
from decent.runtime.training_process.jobs.model import StoredModel
from decent.store.store import Results
from decent.worker.jobs import Numbered

Values = dict[str, torch.Tensor]
"""parameters by name"""


class ReplayedTraining:
    """Repeats the training steps of worker `me`, in step with its replayed communicator.

    With `disturbed` each step ends with other last bits, as on another kind of processor.
    """

    def __init__(self, config: Config, me: int, n: int, disturbed: bool = False) -> None:
        self.trainer = Trainer.of(config, me, n)
        optimizer = self.trainer.optimizer
        self.model = StoredModel(inspect_model(self.trainer.model), [optimizer])
        self.jobs = deque[Numbered]()
        """those that the store has yet to get"""
        self._results = deque[Results]()  # of the latest run, that the communicator lacks
        self._taken = 0  # the last job of that run
        self._rates = ScaledRates([optimizer], lambda: self.trainer.steps / config.steps)
        self._disturbance = torch.Generator().manual_seed(me) if disturbed else None
        optimizer.register_step_pre_hook(self._add_residual)

    def step(self) -> None:
        self._rates.set_factor(self.model.store.rate_factor)
        self.model.before_optimizer()
        self.trainer.step()
        self.model.after_optimizer()
        if self._disturbance is not None:
            self._perturb_last_bits(self._disturbance)

    def next_results(self, message: JobsDone) -> dict[int, Any]:
        """Return the results that came with a `message`. The first of a run has its jobs run."""
        if message.taken > self._taken:
            self._taken = message.taken
            taken = []
            while self.jobs and self.jobs[0][0] <= message.taken:
                taken.append(self.jobs.popleft())
            with self.model.changing():
                self.model.store.change(taken, self._results.append)
                self.model.store.look(message.step, False, self._results.append)
        return self._results.popleft().take() if self._results else {}

    def _add_residual(self, *_: object) -> None:
        if self.model.store.residual is not None:
            self.model.add_residual({*map(id, self.model.learnable.ordered)}, 1.0)

    def _perturb_last_bits(self, generator: torch.Generator) -> None:
        """Move each parameter to a random adjacent float, to simulate different rounding."""
        for parameter in self.trainer.model.parameters():
            up = torch.rand(parameter.shape, generator=generator) < 0.5
            towards = torch.where(up, math.inf, -math.inf).to(parameter.dtype)
            parameter.data.copy_(torch.nextafter(parameter.data, towards))

    def copy_parameters(self) -> Values:
        """Return a copy of the learnable parameters."""
        return {name: each.detach().clone() for name, each in self.model.learnable.named.items()}


def first_difference(here: Values, there: Values) -> str:
    """Return the name of the first parameter that differs in a bit; empty if none does."""
    for name, values in here.items():
        bits = [each.reshape(-1).view(torch.uint8) for each in (values, there[name])]
        if not torch.equal(*bits):
            return name
    return ""


def relative_model_distance(here: Values, there: Values) -> float:
    """Return the relative distance of two models, ‖here − there‖ / ‖there‖."""
    square = size = 0.0
    for name, values in here.items():
        square += float((values.double() - there[name].double()).square().sum())
        size += float(there[name].double().square().sum())
    if not size:
        return math.inf if square else 0.0
    return math.sqrt(square / size)
