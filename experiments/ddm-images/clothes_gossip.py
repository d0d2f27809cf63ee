"""Train the common model as the hosts do, with the real worker in virtual time."""

import virtual_workers

from decent import config
from decent.experts.folder.partition import Partition
from decent.experts.launch.common_run import common_run
from decent.learning import Trainer
from decent.model.vector import bind_to_vector, to_vector

BITS = 32
"""of each uplink, per parameter and step"""
ROUND_TRIP = 0.002
"""in steps"""


class Learner:
    """A trainer, as `virtual_workers` needs it."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self.optimizer = trainer.optimizer
        self.vector = to_vector(trainer.model)
        self.done = 0
        bind_to_vector(trainer.model, self.vector)

    def step(self) -> None:
        self.trainer.step()


def train_by_gossip(divided: Partition, workers: int, rate_factor: float) -> float:
    """Store the common model. Return the share by which waits and the merge lengthen its time."""
    tables = common_run(divided.settings, str(divided.folder), workers, "cpu")
    tables["optimizer"]["lr"] *= rate_factor
    run = config.from_dict(tables)
    first = Trainer.of(run, 0, workers)
    others = [Trainer.of(run, me, workers, first.task) for me in range(1, workers)]
    learners = [*map(Learner, [first, *others])]
    outcome = virtual_workers.train(
        learners,
        ["averaging=gossip", f"exchange.wait={run.exchange.wait}"],
        steps=run.steps,
        bits=BITS,
        seed=run.seed,
        round_trip_s=ROUND_TRIP,
        pieces=1,
    )
    assert outcome.model is not None
    learners[0].vector[:] = outcome.model
    first.keep()
    return outcome.seconds / run.steps - 1
