"""A task that leaves its communicator time in a real run, and is replayed without pauses."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from decent.learning import Trainer
from decent.runtime import world
from decent.tasks.classification import Digits


class SlowDigits(Digits):
    """Digits with a pause in each step. It is long while a file `slow` is next to the run."""

    @contextmanager
    def around_update(self, trainer: Trainer) -> Iterator[None]:
        run = world.here().folder
        if run is not None:
            time.sleep(0.5 if run.with_name("slow").exists() else 0.02)
        yield
