"""One worker's part of a round-based method, in a real process.

A `Gossip` without a schedule connects all workers, reports the status, and does the final merge.
The method runs on this worker's row, and its messages travel as parcels of that connection.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import combinations
from typing import Any

import torch
from torch import Tensor

from decent import dynamics
from decent.config import Config
from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.learning import Trainer
from decent.learning.local_optimizer import LocalOptimizer, make_local_optimizer
from decent.learning.objective import Objective
from decent.learning.step_timer import StepTimer
from decent.learning.trainer import torch_seed
from decent.model.vector import Layout, load_vector, to_vector
from decent.process.curve import CurveRecorder, MeasuredGossip
from decent.real_rounds.channel import RealChannel
from decent.real_rounds.trial import check_own_row
from decent.runtime.training_process.method import ExchangeMethod
from decent.runtime.training_process.session import PeerSession
from decent.schedule import Never
from decent.simulation import round_names, rounds
from decent.simulation.rounds.problem import Method, Problem, rounds_to_record
from decent.simulation.rounds.run import check_averaging, summarise_graph
from decent.topology import Topology
from decent.transport.configured import make_codec
from decent.worker.codes import codecs


@contextmanager
def training(config: Config, trainer: Trainer) -> Iterator[tuple[MeasuredGossip, CurveRecorder]]:
    """Run all rounds of `config.method`. Yield the open `Gossip`, before its merge, and the curve.

    Raises ConfigError for a method that needs the rows of all workers, and RuntimeFault if a worker
    is lost or the method diverges.
    """
    check_averaging(config)
    if trainer.recipe is not None and trainer.recipe.ema:
        raise ConfigError(
            "a round-based method keeps no moving average of the weights",
            remedy="remove optimizer.ema",
        )
    topology = config.make_topology()
    start = torch.from_numpy(to_vector(trainer.model))[None]
    make = partial(rounds.get, config.method.name, **config.method.options)
    method = make()
    if config.method.name not in rounds.METHODS:
        mixing = config.make_rounds(topology)
        check_own_row(make, trainer.worker, topology, mixing, config.steps, start.dtype)
    gossip = RoundsGossip(config, trainer, topology)
    with gossip:
        codec = make_codec(config)
        shapes = Layout.of(trainer.model).shapes
        channel = RealChannel(trainer.worker, topology.n, codec, gossip.exchange, shapes)
        problem = _make_problem(config, trainer, topology, start, channel)
        yield gossip, _run_rounds(config, trainer, gossip, method, problem)


def _make_problem(
    config: Config, trainer: Trainer, topology: Topology, start: Tensor, channel: RealChannel
) -> Problem:
    """Return the problem of the simulation, with only this worker's row."""
    objective: Objective
    if hasattr(trainer.task, "objective"):
        objective = trainer.task.objective(topology.n)
        samples = getattr(objective, "samples", [1] * topology.n)[trainer.worker]
    else:
        objective = TrainerObjective(trainer, topology.n)
        samples = trainer.samples
    weights = channel.gather(config.make_merge().weight(samples))
    step_from_theory = hasattr(objective, "mu") and config.optimizer is None
    return Problem(
        objective,
        config.make_rounds(topology),
        topology,
        start,
        optimizer=None if step_from_theory else partial(OwnOptimizer, trainer, start),
        weights=None if len({*weights}) == 1 else torch.tensor(weights, dtype=torch.float64),
        channel=channel,
        has_common_start=config.init == "common",
        seed=config.seed,
    )


def _run_rounds(
    config: Config, trainer: Trainer, gossip: RoundsGossip, method: Method, problem: Problem
) -> CurveRecorder:
    """Run `method` to its end, with the trainer's model at the latest round. Return the curve."""
    channel = problem.channel
    assert isinstance(channel, RealChannel)
    curve = CurveRecorder(
        trainer,
        config,
        config.steps,
        sent_bytes=lambda: float(channel.bytes[channel.me]),
        exchanges=lambda: latest.messages / problem.n,
    )
    # A method that draws its graphs from torch's generator gets the same ones in all processes.
    torch.default_generator.manual_seed(torch_seed(config.seed, "rounds"))
    timer = StepTimer(trainer.task, 0, config.steps)
    for number, latest in enumerate(rounds_to_record(method, problem, config.steps)):
        load_vector(trainer.model, latest.points[0].numpy(force=True))
        if not number:
            curve.begin(0, 0)
        while gossip.steps + 1 <= min(latest.gradients, config.steps):
            gossip.step(**({} if problem.loss is None else {"loss": problem.loss}))
            curve.after_step(gossip.steps, math.nan if problem.loss is None else problem.loss)
            timer.wait_after(gossip.steps)
    sent = channel.gather(float(channel.bytes[channel.me]))
    models = sum(sent) / problem.n / problem.start.nbytes
    gossip.note(topology=summarise_graph(config, problem, models / latest.gradients))
    if notices := channel.encoding.notices():
        gossip.note(notices=notices)
    channel.end()
    return curve


class RoundsGossip(MeasuredGossip):
    """A `Gossip` between any two workers of `topology`, which only carries parcels and merges."""

    def __init__(self, config: Config, trainer: Trainer, topology: Topology) -> None:
        edges = tuple(combinations(range(topology.n), 2))
        super().__init__(
            trainer.model,
            trainer.optimizer,
            topology=replace(topology, edges=edges, rates=(1.0,) * len(edges), links=None),
            steps=config.steps,
            samples=trainer.samples,
            batch_size=config.batch_size,
        )
        self._state.checkpointer.disable()  # the state of a method is in its local variables

    def exchange(
        self, outgoing: Mapping[int, bytes], senders: Sequence[int], label: int
    ) -> dict[int, bytes]:
        """Send the `outgoing` parcels, and wait for one from each of the `senders`."""
        assert isinstance(self._session, PeerSession)
        return self._session.exchange(outgoing, senders, label)

    def _choose_method(self, config: Config, *_: Any) -> ExchangeMethod:
        names = round_names.method_labels(config)
        return ExchangeMethod(Never(), dynamics.get("gossip"), codecs.Codec(), names, config)

    def _end_script(self) -> None:
        """Go on after `decent finish`, because the workers would stop in different rounds."""
        if not self._is_overdue:
            self._is_overdue = True
            say(f"worker {self.world.me}: a round-based method cannot finish early")


class TrainerObjective(Objective):
    """The loss of one worker of `n`, on the model and the batches of its `trainer`."""

    def __init__(self, trainer: Trainer, n: int) -> None:
        layout = Layout.of(trainer.model)
        self.n = n
        self.size = layout.numel
        self.dtype = getattr(torch, layout.dtype)
        self._trainer = trainer
        self._parameters = [trainer.model.get_parameter(name) for name in layout.names]

    def gradients(self, points: Tensor, workers: Tensor, drawn: Tensor) -> tuple[Tensor, Tensor]:
        trainer = self._trainer
        load_vector(trainer.model, points[0].numpy(force=True))
        trainer.model.zero_grad()
        total = 0.0
        with torch.random.fork_rng([]):  # dropout must not draw from the method's generator
            seed = torch_seed(trainer.seed, "torch", trainer.worker, trainer.steps)
            torch.default_generator.manual_seed(seed)
            for _ in range(trainer.micro_batches):
                loss = (
                    trainer.task.loss(trainer.model, trainer.next_batch()) / trainer.micro_batches
                )
                loss.backward()  # type: ignore[no-untyped-call]
                total += loss.item()
        trainer.steps += 1
        gradients = [
            torch.zeros_like(each) if each.grad is None else each.grad for each in self._parameters
        ]
        gradient = torch.cat([each.reshape(-1).to(points) for each in gradients])
        return gradient[None], points.new_tensor([total])


class OwnOptimizer(LocalOptimizer):
    """The optimizer of `trainer` for rows such as `like`, with the state of only one worker."""

    def __init__(self, trainer: Trainer, like: Tensor) -> None:
        self.optimizer = make_local_optimizer(trainer.optimizer, 1, like, trainer.recipe)
        self.state = self.optimizer.state

    def displacement(self, gradients: Tensor, workers: Tensor, points: Tensor) -> Tensor:
        return self.optimizer.displacement(gradients, torch.zeros_like(workers), points)
