"""Repeats a recorded run in one process, and reports the first difference (see `recording`).

Each worker is the run's own communicator with its training, in a thread. Only one thread runs at a
time, until it needs a packet that no other has sent yet. Whatever a worker sends has to equal what
it sent in the run. As all its input is the same, the first difference is caused by that worker.

Another kind of processor rounds sums differently (see `model.arithmetic`). If the run was
recorded on one, or does not say on which, messages have to be the same in kind, order, time,
exchange and chunk, but their values may differ. The models at the end may then differ by TOLERANCE,
or in a long run by as much as other rounding alone causes here (see `_check_models`).
"""

import math
import threading
from base64 import b64decode
from collections.abc import Iterator
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, cast

import torch

from decent.config import Config
from decent.errors import ConfigError, DecentError, RuntimeFault
from decent.files.run_folder import RunFolder
from decent.files.writing import read_stored
from decent.learning.result import read_merged_workers
from decent.learning.scaled_rates import joint_lr_scaling_power
from decent.learning.task import complete_config
from decent.model.arithmetic import arithmetic_environment
from decent.model.model_file import load_state
from decent.runtime.communicator.communicator import Communicator
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.communicator.network import WorkerSockets
from decent.runtime.replay.mailbox import Mailbox, ReplayEnded
from decent.runtime.replay.recording import (
    Line,
    RecordingReader,
    describe_event,
    same_message,
    sent_packet_entry,
)
from decent.runtime.replay.retraining import (
    ReplayedTraining,
    Values,
    first_difference,
    relative_model_distance,
)
from decent.runtime.shared import answers, commands
from decent.runtime.shared.shared_state import NEVER
from decent.runtime.training_process.method import choose_method
from decent.runtime.training_process.session import communicator_spec
from decent.runtime.world import World
from decent.transport.shared import SharedPayloads
from decent.worker import Packet
from decent.worker.wire import frames

EARLIER = "choose an earlier moment with --until"
TOLERANCE = 1e-4
"""‖x − y‖ / ‖y‖ of a model x here and y in the run that other rounding may always cause. On digits
it causes 1e-7 in 100 steps and 1e-5 in 2,000; one chunk that is mixed one step late causes 5e-4."""
MARGIN = 10.0
"""how many times the effect of other rounding, as measured here, is accepted"""


@dataclass(frozen=True)
class StopCondition:
    """Where a replay stops: when `worker` has made `steps` local steps, or at the time `at_s`."""

    worker: int = 0
    steps: float = math.inf
    at_s: float = math.inf


def replay(run: Path, config: Config, until: StopCondition | None = None) -> list[ReplayedWorker]:
    """Repeat the recorded `run`, and return all its workers.

    Stops at the end, or at the moment `until`. Raises RuntimeFault at the first difference, and
    InputError if the run was not recorded or cannot be repeated. The caller has to call
    `recording.check_versions` first.
    """
    if config.script.is_set:
        raise ConfigError(
            f"{run} is a run of the script {' '.join(config.script.words)}, and what a script does "
            "is not recorded",
            remedy="replay a run that trains a task",
        )
    torch.set_num_threads(config.runtime.fixed_threads)
    n = config.make_topology().n
    config = complete_config(config, n)
    if until is not None and until.worker >= n:
        raise ConfigError(f"--worker {until.worker}: this run has workers 0 to {n - 1}")
    exact = recorded_environments(run) == [arithmetic_environment()]
    workers = _replay_workers(run, config, until, exact)
    _check_models(run, config, workers)
    return workers


def _replay_workers(
    run: Path, config: Config, until: StopCondition | None, exact: bool, disturbed: bool = False
) -> list[ReplayedWorker]:
    """Replay each worker in a thread, to the end or to `until`, and return the workers."""
    n = config.make_topology().n
    mailbox = Mailbox(n)
    workers = []
    for me in range(n):
        training = ReplayedTraining(config, me, n, disturbed)
        workers.append(
            ReplayedWorker(run, config, training, me, mailbox, until or StopCondition(), exact)
        )
    threads = [threading.Thread(target=each.run_in_thread, daemon=True) for each in workers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if mailbox.error is not None:
        raise mailbox.error
    if until is not None and not mailbox.ended:
        worker = workers[until.worker]
        raise ConfigError(
            f"worker {until.worker} has ended before the moment given by --until, at step "
            f"{worker.training.trainer.steps} and {worker.now_s:.3f} s",
            remedy=EARLIER,
        )
    return workers


def _check_models(run: Path, config: Config, workers: list[ReplayedWorker]) -> None:
    """Raise RuntimeFault if a replayed model differs from the original by more than rounding.

    Another last bit can make a lossy codec round a value the other way, so its error is tolerated.
    In long runs tiny differences grow. So if a model is further away, the run is repeated with
    other last bits after each step, and the effect of that on the models is the measure.
    """
    tolerance = max(TOLERANCE, *(each.worker.context.stats.codec_error for each in workers))
    if all(each.distance <= tolerance for each in workers):
        return
    others = _replay_workers(run, config, None, exact=False, disturbed=True)
    for each, other in zip(workers, others, strict=True):
        for path, off in each.distances.items():
            here = each.models[path]
            each.rounding = max(
                each.rounding, relative_model_distance(other.models.get(path, here), here)
            )
            if not off <= max(tolerance, MARGIN * each.rounding):  # also if it is NaN
                raise RuntimeFault(
                    f"the first difference is at worker {each.spec.me}, at its end: its model "
                    f"differs from {path} by {off:.1e} (relative), but rounding errors "
                    f"explain only {each.rounding:.1e}"
                )


def recorded_environments(run: Path) -> list[dict[str, str]]:
    """Return the distinct hardware and software environments in which `run` was recorded."""
    found: list[dict[str, str]] = []
    for worker in RunFolder(run).existing_workers():
        if not worker.result.exists():
            continue
        kind = read_stored(worker.result, "result", dict[str, Any]).get("arithmetic")
        if kind is not None and kind not in found:
            found.append(kind)
    return found


class ReplayedWorker(Communicator):
    """Replays worker `me` of a recorded run. With `exact`, its results must match bit for bit."""

    def __init__(
        self,
        run: Path,
        config: Config,
        training: ReplayedTraining,
        me: int,
        mailbox: Mailbox,
        until: StopCondition,
        exact: bool,
    ) -> None:
        topology = config.make_topology()
        method = choose_method(config)
        dynamics = method.dynamics
        weight = config.make_merge().weight(training.trainer.samples)
        world = World(me, topology.n, config=config, folder=run)
        lr_power = joint_lr_scaling_power(method.schedule, [training.trainer.optimizer])
        spec = communicator_spec(
            world, topology, method, training.model.layout, config.steps, weight, lr_power
        )
        self.tape = RecordingReader(RunFolder(run).worker(me).tape)
        spec = replace(self.tape.as_recorded(spec), trace=False, record=False)
        shared = spec.shared_state()
        training.model.read_into(shared.state[0])
        shared.state[1:] = dynamics.initial(shared.state[0])[1:]
        shared.begin(NEVER)  # so that it never waits for a step
        self.training = training
        self.now_s = 0.0
        self.same: list[Path] = []
        """files with which a model of this worker was compared successfully"""
        self.rounded = 0
        """messages whose values differ from the run's"""
        self.models: dict[Path, Values] = {}
        """models that are not the same to the bit, by the run's file"""
        self.distances: dict[Path, float] = {}
        """how far these are from the run's"""
        self.rounding = 0.0
        """how far other rounding alone moves them, if that was measured"""
        self._run = run
        self._mailbox = mailbox
        self._exact = exact
        self._until = until if until.worker == me else StopCondition()
        super().__init__(spec, shared, cast(Connection, None))

    def run_in_thread(self) -> None:
        """Repeat what the worker did, from its start to its end."""
        with self._mailbox.lock:
            try:
                self._run_to_end()
            except ReplayEnded:
                pass
            except Exception as error:
                self._mailbox.end(error)
            self._mailbox.leave()

    def _run_to_end(self) -> None:
        try:
            self.run()
        except EOFError, DecentError:
            if self.tape.next[0] != "stop":  # otherwise it has ended like this in the run, too
                raise
        self.stop(self.next_entry("stop")[1])

    def next_entry(self, *kinds: str) -> Line:
        """Return the next line of the recording, which has to be of one of these kinds."""
        line = self.tape.next
        if line[0] not in kinds:
            raise self._unexpected_event_error([kinds[0]])
        self.tape.advance()
        return line

    def _unexpected_event_error(self, line: Line) -> Exception:
        """Return the exception for a replayed event, `line`, that diverges from the recording."""
        if self.tape.next[0] == "stop":
            return EOFError()
        if self.tape.next[0] == "cut":
            return ConfigError(
                f"{self.tape.path} is incomplete: its worker was killed at {self.now_s:.3f} s",
                remedy=EARLIER,
            )
        now = describe_event(line)
        then = describe_event(self.tape.next)
        if now != then:
            what = f"it {now}, but in the run it {then}"
        else:
            what = f"it {now}, but with other content than in the run"
        return self._difference_error(f"{what} ({self.tape.path}, line {self.tape.count})")

    def _difference_error(self, what: str) -> RuntimeFault:
        where = f"worker {self.spec.me}, step {self.worker.context.clock.steps}, {self.now_s:.3f} s"
        if not self._exact:
            what += ". The run had another processor or other libraries, which can cause this"
        return RuntimeFault(f"the first difference is at {where}: {what}")

    def _stop_replay(self) -> None:
        """Stop the replay at all workers."""
        self._mailbox.end()
        raise ReplayEnded

    # input, which comes from the recording

    def _connected(self) -> tuple[WorkerSockets, int]:
        _, epoch, steps = self.next_entry("epoch")
        if steps:
            raise ConfigError(
                f"{self._run} was resumed at step {steps}, so it cannot be replayed",
                remedy="replay a run that was not interrupted",
            )
        return NoNetwork(), epoch

    def now(self) -> float:
        self.now_s = float(self.next_entry("s")[1])
        if self.now_s >= self._until.at_s:
            self._stop_replay()
        return self.now_s

    def _steps_done(self) -> tuple[int, float]:
        _, steps, at_s = self.next_entry("steps")
        self._train_until(steps)
        return steps, at_s

    def _messages(self) -> Iterator[bytes]:
        while self.tape.next[0] == "word":
            yield b64decode(self.next_entry("word")[1])

    def _received_packets(self) -> Iterator[Packet]:
        while self.tape.next[0] == "in":
            _, peer, mark = self.tape.next
            packet = self._mailbox.take(self.spec.me, mark)
            if packet is None:
                raise self._difference_error(
                    f"in the run it received a packet of worker {peer}, which does not send it now"
                )
            self.tape.advance()
            yield packet

    def _connection_events(self) -> list[ConnectionEvent]:
        self.now()  # the real network reads the clock, and the recording has that
        findings = []
        while self.tape.next[0] == "found":
            findings.append(ConnectionEvent(*self.next_entry("found")[1:]))
        return findings

    def _train_until(self, step: int) -> None:
        while self.training.trainer.steps < step:
            if self.training.trainer.steps >= self._until.steps:
                self._stop_replay()
            self.training.step()

    def _post_jobs(self) -> None:
        self.training.jobs += self.worker.jobs.waiting
        self.worker.jobs.waiting.clear()

    def _take_results(self, message: commands.JobsDone) -> dict[int, Any]:
        self._train_until(message.step)
        return self.training.next_results(message)

    def _wait_for_training(self, at_most_s: float) -> None:
        """Go on at once, because the recording has what comes next."""

    # output, which is compared with the recording

    def _send_packets(self) -> None:
        dtype = self.shared.state.dtype
        for packet in self.worker.outbox:
            line = sent_packet_entry(packet)
            recorded = self.tape.next
            if line != recorded:
                if self._exact or packet.payload is None or not same_message(line, recorded):
                    raise self._unexpected_event_error(line)
                self.rounded += 1
            self.tape.advance()
            encoded = [bytes(frame) for frame in frames.encode(packet, "")]
            mark = recorded[2]  # the receiver's recording has the mark of the run
            self._mailbox.put(
                mark, frames.decode(encoded, "", dtype, self.spec.settings.limits.chunk)
            )
        self.worker.outbox.clear()

    def _send_to_training(self, answer: answers.CommunicatorAnswer) -> None:
        """Compare this worker's final model, and the merged one, with the recorded run's files."""
        match answer:
            case answers.OwnModelFixed():
                if self._until.steps <= self.training.trainer.steps:
                    self._stop_replay()
                self._compare_model(RunFolder(self._run).worker(self.spec.me).model)
            case answers.MeanTaken(round=0) if answer.among == read_merged_workers(self._run):
                self._compare_model(RunFolder(self._run).merged)

    def _compare_model(self, path: Path) -> None:
        self.training.model.load(self.shared.state[0])
        here = self.training.copy_parameters()
        there = load_state(path)
        name = first_difference(here, there)
        if name:
            off = relative_model_distance(here, there)
            if self._exact:
                what = f"{name} differs from {path}; the models are {off:.1e} apart"
                raise self._difference_error(what)
            self.models[path] = here
            self.distances[path] = off
        self.same.append(path)

    @property
    def distance(self) -> float:
        """The largest relative distance between a replayed model and its original; NaN gives ∞."""
        known = [off if math.isfinite(off) else math.inf for off in self.distances.values()]
        return max(known, default=0.0)

    def _checkpoint(self) -> None:
        raise ConfigError(
            f"{self._run} was interrupted at step {self.training.trainer.steps}, and can be "
            "replayed only up to that step",
            remedy=EARLIER,
        )


class NoNetwork(WorkerSockets):
    """Replaces the network, as packets are passed on within the process."""

    def __init__(self) -> None:
        self.near = SharedPayloads(0, [], 0, lambda peer: None, shared=False)

    def refusals(self) -> None: ...

    def close(self) -> None: ...
