"""A task whose recorded runs are alike on any machine, as far as the tests of replays need that."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from decent.files.run_folder import RunFolder
from decent.learning import Trainer
from decent.runtime import world
from decent.tasks.classification import Digits

EVERY = 8
"""steps after which training waits for its communicator"""


class SmoothDigits(Digits):
    """Digits with tanh, and with exchanges throughout the training.

    With ReLU, another last bit now and then switches a unit, which has a thousand times the usual
    effect of rounding. And on a busy machine, training could end before its communicator runs.
    """

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(64, self.hidden), nn.Tanh(), nn.Linear(self.hidden, 10))

    @contextmanager
    def around_update(self, trainer: Trainer) -> Iterator[None]:
        """In a real run, wait now and then until the communicator has seen all steps so far."""
        run = world.here().folder
        if run is not None and trainer.steps and trainer.steps % EVERY == 0:
            tape = RunFolder(run).worker(trainer.worker).tape
            while f'"steps",{trainer.steps},' not in tape.read_text():
                time.sleep(0.02)
        yield
