"""Trains a worker again in a replay. Training and communicator access the parameters in the
recorded order."""

import math
from collections.abc import Iterator
from typing import Any

import torch

from decent.config import Config
from decent.learning import Trainer
from decent.learning.scaled_rates import ScaledRates
from decent.model.inventory import inspect_model
from decent.model.kept_weights import KeptWeights
from decent.model.vector import Layout, add_residual
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.model_sync import ModelSync

Values = dict[str, torch.Tensor]
"""parameters by name"""


class ReplayedTraining:
    """Repeats the training steps of worker `me`, in step with its replayed communicator.

    With `disturbed` each step ends with other last bits, as on another kind of processor.
    """

    def __init__(self, config: Config, me: int, n: int, disturbed: bool = False) -> None:
        self.trainer = Trainer.of(config, me, n)
        self.layout = Layout.of(self.trainer.model)
        self._steps = config.steps
        self._rates = ScaledRates(
            [self.trainer.optimizer], lambda: self.trainer.steps / config.steps
        )
        self._disturbance = torch.Generator().manual_seed(me) if disturbed else None

    def begin(self, shared: SharedState, residual: bool) -> None:
        """Connect the model's parameters to the communicator's shared memory.

        With `residual`, each step takes the lock once more, to add a correction to the gradients.
        """
        self._shared = shared
        self._locked = 0  # how often training has locked the state
        self.locks_per_step = 2 if residual else 1
        self.model_sync = ModelSync(inspect_model(self.trainer.model), shared, every_step=True)
        self.model_sync.kept_weights = KeptWeights([self.trainer.optimizer])
        self._read: tuple[Any, list[float]] | None = None  # state and residual, for the next step
        if residual:
            self.trainer.optimizer.register_step_pre_hook(self._add_residual_to_gradients)

    def replay_until_lock(self, count: int) -> Iterator[int]:
        """Replay training up to lock acquisition `count`, yielding the step count at each sync."""
        while self._locked < count:
            self._locked += 1
            trains = self.trainer.steps < self._steps
            if trains and self.locks_per_step > 1 and self._read is None:
                self._read = self._shared.state.copy(), self._shared.residual.tolist()
                continue
            if trains:
                self.model_sync.kept_weights.before_step()
                self.trainer.step()
                self.model_sync.kept_weights.after_step()
                if self._disturbance is not None:
                    self._perturb_last_bits(self._disturbance)
            self.model_sync.sync()
            self._rates.set_factor(self.model_sync.lr_factor)
            self._read = None
            yield self.trainer.steps

    def _add_residual_to_gradients(self, *_: object) -> None:
        assert self._read is not None
        state, residual = self._read
        add_residual(self.model_sync.parameters.values(), self.layout.flat_views(state), residual)

    def _perturb_last_bits(self, generator: torch.Generator) -> None:
        """Move each parameter to a random adjacent float, to simulate different rounding."""
        for parameter in self.trainer.model.parameters():
            up = torch.rand(parameter.shape, generator=generator) < 0.5
            towards = torch.where(up, math.inf, -math.inf).to(parameter.dtype)
            parameter.data.copy_(torch.nextafter(parameter.data, towards))

    def copy_parameters(self) -> Values:
        """Return a copy of the learnable parameters."""
        return {name: each.detach().clone() for name, each in self.model_sync.parameters.items()}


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
