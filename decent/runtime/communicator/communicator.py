"""The communicator: runs a worker's protocol in a process of its own, next to the training process.

`communicator_process` starts that process, and `communicator_main` runs in it. The process sleeps
until a packet or a message of the training process arrives, or the next event of the worker is due.
It ends when the training process ends, for whatever reason.

`shared.commands` and `shared.answers` list what the two processes tell each other.
"""

import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, assert_never

import numpy as np

from decent.files.worker_log import say
from decent.runtime.communicator.background_tasks import DriftTask, KeepAlive
from decent.runtime.communicator.communicator_files import CommunicatorFiles
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.communicator.host_copy import HostCopy
from decent.runtime.communicator.network import WorkerSockets
from decent.runtime.data.leases import PeerProgress
from decent.runtime.shared import answers, commands, ring
from decent.runtime.shared.communicator_process import CommunicatorSpec, encode
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.shared_state import SharedState
from decent.system.children import Parent
from decent.worker import CheckpointSpan, Driver, Packet, TreeAllReduce, Worker, jobs
from decent.worker.lockstep import Lockstep
from decent.worker.slots import copy_in_spans

LINGER_S = 10.0
"""how long a worker that has the merged model stays for others that still need it"""
AWAITED_S = 20.0
"""after this time training is told whose parcels it waits for, and again each time it has passed"""
JOBS_POLL_S = 0.005
"""between two attempts to queue jobs for which the shared memory has no room"""
PUBLISH_S = 0.1
"""between two updates of the counters that the training process reads"""
USE_MODEL = (
    *(commands.TakeCheckpoint, commands.TakeMean, commands.Meet),
    *(commands.AskForCommonModel, commands.HoldCommonModel),
)
"""These commands need the model as the script has it now."""


class OwnModel(Enum):
    """How far training is with its copy of the parameters that this worker adds to the merge."""

    NOT_NEEDED = auto()
    AWAITED = auto()
    """until the merge begins, because peers that still train change the parameters"""
    BEING_COPIED = auto()
    """so the merged model may not replace them yet"""


class Closed(BaseException):
    """An error has ended the script's wait, so training will run no further job."""


class Communicator:
    """The main loop of one worker's communicator.

    `shared` is the state that it shares with the training process, `channel` the connection to that
    process. A replay replaces the methods by which anything comes in or goes out.
    """

    def __init__(self, spec: CommunicatorSpec, shared: SharedState, channel: Connection) -> None:
        self.spec = spec
        self.shared = shared
        self.channel = channel
        self.records = CommunicatorFiles(spec, shared)
        self.network, epoch = self._connected()
        self.worker = Worker(
            spec.me,
            spec.topology,
            spec.dynamics,
            spec.schedule,
            shared.state,
            spec.settings,
            Driver(
                epoch=epoch,
                record=self.records.trace,
                ledger=self.records.ledger,
                local_peers=self.network.near,
            ),
        )
        self.network.worker = self.worker
        self.worker.means.weight = spec.weight
        self._host = HostCopy(self.worker, spec.copy_share)
        self.worker.jobs.finish = self._finish_jobs
        self.worker.context.set_lr_factor = self._set_rate_factor
        self._rate_factor = 1.0
        self._packed: bytes | None = None  # the first waiting job
        self._results = 0  # messages with results that have come
        self._commands = deque[commands.Command]()  # that came while jobs were awaited
        if spec.rejoins:
            self.worker.rejoin(self.records.found, self.now())
        elif spec.adopts:
            self.worker.start_download()
        elif self.records.found is not None:
            self.worker.restore(self.records.found)
        self._merges: dict[int, TreeAllReduce] = {}  # requested by training, and not yet answered
        self._ready = False
        self._leaving = False  # whether to send `Left` when the last exchanges are complete
        self._own_model = OwnModel.NOT_NEEDED
        self._logged = set[str]()  # the topics of `_log_once`
        self._close_at_s = math.inf
        self._publish_at_s = -math.inf
        self._name_awaited_at_s = math.inf
        self._drift = DriftTask(self.worker, self._host.on_new_residual)
        self._keep_alive = KeepAlive(self.worker, self.now, self._received_packets, self._flush)
        self.worker.context.keep_alive = self._keep_alive

    # input and output, which `recording` writes down and `replay` replaces

    def _connected(self) -> tuple[WorkerSockets, int]:
        """Return the network, and this process's incarnation number."""
        endpoints = Endpoints(Path(self.spec.folder), self.spec.topology, self.spec.phase)
        epoch = self.records.epoch(endpoints.find(self.spec.me).epoch)
        network = WorkerSockets(self.spec, self.shared, endpoints, epoch, self.now)
        network.poller.register(self.channel.fileno(), 1)
        self._parent = Parent()
        return network, epoch

    def now(self) -> float:
        """Return the seconds since the trace began."""
        return time.perf_counter() - self.spec.origin_s

    def _steps_done(self) -> tuple[int, float]:
        """Return how many steps training has done, and when it has done the last.

        A step does not count before the results that were made at its end.
        """
        steps = self.shared.steps, self.shared.stepped_s
        return steps if self._results >= self.shared.results_before_step else (0, 0.0)

    def _post_jobs(self) -> None:
        """Pass the waiting jobs to training, as far as the shared memory has room for them."""
        waiting = self.worker.jobs.waiting
        while waiting:
            self._packed = self._packed or ring.pack(waiting[0])
            if not self.shared.jobs.put(self._packed):
                return
            self._packed = None
            waiting.popleft()

    def _take_results(self, message: commands.JobsDone) -> dict[int, Any]:
        results: dict[int, Any] = self.shared.results.take()
        return results

    def _wait_for_training(self, at_most_s: float) -> None:
        self.channel.poll(at_most_s)

    def _messages(self) -> Iterator[bytes]:
        """Yield the messages of the training process that have arrived."""
        if self._parent.has_ended:
            raise EOFError  # it has ended, but processes that it started may hold the channel open
        while self.channel.poll(0):
            yield self.channel.recv_bytes()

    def _received_packets(self) -> Iterator[Packet]:
        return self.network.received_packets()

    def _connection_events(self) -> list[ConnectionEvent]:
        return self.network.reconnect()

    def _send_packets(self) -> None:
        self.network.flush()

    # the main loop

    def run(self) -> None:
        """Serve until training asks to end. Raises EOFError if the training process has ended."""
        self.worker.start(self.now())
        with suppress(Closed):
            while not self._may_end():
                self.serve_once(1.0 if self.shared.steps else PUBLISH_S)  # to find new peers soon
        self.worker.close(self.now())
        self._send_to_training(answers.FinalStats(self.worker.context.stats.as_dict()))

    def serve_once(self, at_most_s: float) -> None:
        """Do what is due, wait until something happens, and handle what has arrived."""
        self._do_due_work()
        now_s = self.now()
        if self.worker.jobs.waiting:
            at_most_s = min(at_most_s, JOBS_POLL_S)
        if self.shared.steps < self.shared.wake_step and not self._commands:
            wake_s = min(self.worker.wake_s(), self.network.wake_s, self._close_at_s)
            wait_s = min(wake_s - now_s, at_most_s)
            self.network.poller.poll(math.ceil(1000 * max(0.0, wait_s)))
        self.worker.context.now_s = self.now()
        self._obey_postponed()
        for message in self._messages():
            self._obey(commands.decode(message))
            self._obey_postponed()
        self._note_new_steps()
        while self._keep_alive.late:
            self.worker.receive(self._keep_alive.late.popleft(), self.now())
        for packet in self._received_packets():
            self.worker.receive(packet, self.now())
            self._send_packets()
        self.network.refusals()

    def stop(self, reason: str) -> None:
        """Close files and sockets. If there is a `reason`, tell the peers that this worker leaves
        for good."""
        if reason:
            self.worker.leave(reason)
            self._send_packets()
        self.records.close()
        self.network.close()

    @property
    def are_averages_complete(self) -> bool:
        """Whether every averaging round that this worker joined has finished at all workers."""
        return all(reduction.closed for reduction in self.worker.reductions.values())

    def _do_due_work(self) -> None:
        self._note_new_steps()
        now_s = self.now()
        self.worker.context.pause_s = 0.0 if self.spec.record else 1e-6 * self.shared.pause_us
        self.worker.poll(now_s)
        self._drift.poll()
        if not self.worker.reductions.started:
            self._host.queue_changes()
        self._flush()
        self.shared.wait_us = 1e6 * self.worker.wait.limit_s
        self.shared.mixed_workers = self.worker.mixing.workers
        if isinstance(self.worker.wait, Lockstep):
            self.shared.missing_sites = len(self.worker.wait.missing_s)
            self.shared.lead_tick = self.worker.run_progress.lead_tick()
            self.shared.last_tick = self.worker.run_progress.last_tick()
        self.shared.mixed_step = self.worker.wait.mixed_step
        self._report_to_training(now_s)
        read_step = self._host.ask_for_planned()
        self._post_jobs()
        self.shared.wake_step = min(self.worker.wake_step(), self._drift.at, read_step)
        self.shared.cut_step = self.worker.checkpoint_step

    def _flush(self) -> None:
        self.shared.pulse += 1
        self._post_jobs()
        self._send_packets()

    def _note_new_steps(self) -> None:
        """Tell the worker about new steps of training."""
        steps, at_s = self._steps_done()
        if steps > self.worker.context.clock.steps:
            self.worker.advance(steps, at_s)

    def _may_end(self) -> bool:
        """Return whether training has asked to end, and no peer still needs a result from here."""
        if self._close_at_s == math.inf:
            return False
        return self.are_averages_complete or bool(self._merges) or self.now() > self._close_at_s

    # jobs

    def _set_rate_factor(self, factor: float) -> None:
        if factor != self._rate_factor:
            self._rate_factor = factor
            self.worker.jobs.add(jobs.SetRateFactor(factor))

    def _on_results(self, message: commands.JobsDone) -> None:
        first = self.worker.jobs.done + 1
        self._results += 1
        self._host.taken = message.taken
        self.worker.jobs.on_results(self._take_results(message), message.done, message.step)
        self._host.on_jobs_done(first, message.took_s)

    def _finish_jobs(self) -> None:
        """Wait until training has run all jobs. Other commands and packets are handled later."""
        while not self.worker.jobs.is_idle:
            self.shared.awaits_jobs = 1
            self._post_jobs()
            self._wait_for_training(JOBS_POLL_S)
            for command in map(commands.decode, self._messages()):
                if isinstance(command, commands.CloseCommunicator):
                    raise Closed
                if isinstance(command, commands.JobsDone | commands.ScriptWrote):
                    self._obey(command)
                else:
                    self._commands.append(command)
            self._keep_alive()
        self.shared.awaits_jobs = 0

    # the training process

    def _obey_postponed(self) -> None:
        while self._commands:
            self._obey(self._commands.popleft())

    def _obey(self, command: commands.Command) -> None:
        worker = self.worker
        if isinstance(command, USE_MODEL):
            self._host.expire()
        match command:
            case commands.BeginTraining() | commands.Wake():
                pass
            case commands.StepValues(values):
                worker.tell_values(values)
            case commands.TakeCheckpoint():
                self._checkpoint()
            case commands.Finish():
                worker.run_progress.finish = True
            case commands.Leave(within_s):
                self._note_new_steps()
                self._leaving = True
                worker.depart(within_s, self.now())
            case commands.CloseCommunicator():
                self._close_at_s = self.now() + LINGER_S

            case commands.JobsDone():
                self._on_results(command)
            case commands.ScriptWrote(chunks):
                for first, end in chunks:
                    self._host.written[first:end] = True
            case commands.SetCosts(costs):
                worker.context.limits = replace(worker.context.limits, costs=costs)
            case commands.SlowReferences(numbers):
                worker.jobs.slow = numbers
            case commands.UndoWrites():
                worker.method.undo_writes()
                self._answer_after_jobs(answers.Restored())

            case commands.SetPlannedSteps(steps):
                worker.plan(steps)
            case commands.ReportProgress(training, at_once):
                worker.run_progress.training = training
                if at_once:
                    worker.membership.send_progress()
            case commands.AskForPeers():
                self._send_peer_progress()
            case commands.ExchangeParcels(outgoing, senders, label):
                self._name_awaited_at_s = worker.context.now_s + AWAITED_S
                worker.parcels.begin(outgoing, senders, label)
                self._send_packets()
            case commands.SendMemo(receivers, name, content):
                worker.memos.send(receivers, name, content)
            case commands.AskForMemos():
                self._send_to_training(answers.ReceivedMemos(worker.memos.take()))
            case commands.AskForStatistics():
                self._send_to_training(answers.ReceivedMemos(worker.memos.statistics.take()))

            case commands.TakeMean():
                self._begin_all_reduce(command)
            case commands.OwnModelCopied():
                self._own_model = OwnModel.NOT_NEEDED
            case commands.Meet():
                self._note_new_steps()
                worker.meet(self.now())
            case commands.Flush(within_s):
                self._note_new_steps()
                worker.method.mean_model.flush(within_s)
            case commands.DropUnsent():
                worker.method.mean_model.drop_unsent_changes()
            case commands.AskForCommonModel(slot):
                action = partial(self._send_common_model, slot)
                worker.context.deferred.run("common", action, self.now())

            case commands.LendBase():
                worker.reductions.spare = self.shared.base
            case commands.HoldCommonModel():
                worker.context.deferred.run("hold", self._hold_common_model, self.now())
            case commands.ReclaimBase(keeps_result):
                worker.reductions.spare = None
                worker.reductions.vacate(self.shared.base, keeps_result)
                self._send_to_training(answers.BaseReturned())
            case commands.ExpectRestored():
                worker.method.expect_restored()
            case commands.LoadRestored():
                self._note_new_steps()
                worker.context.deferred.run("restore", self._load_restored, self.now())
            case _:
                assert_never(command)

    def _begin_all_reduce(self, command: commands.TakeMean) -> None:
        vector = self.shared.state[0]
        if command.vector is not None:
            vector = np.frombuffer(command.vector, self.spec.dtype)
        if command.show:
            self._own_model = OwnModel.AWAITED
        self._note_new_steps()
        reduction = self.worker.reduce(command.round, vector, command.weight, self.now())
        self._merges[command.round] = reduction
        self._send_packets()

    def _deliver_parcels(self, now_s: float) -> None:
        """Answer an open exchange, or say now and then for whom it waits."""
        parcels = self.worker.parcels.result()
        if parcels is not None:
            self._name_awaited_at_s = math.inf
            self._send_to_training(answers.ReceivedParcels(parcels))
            self._send_packets()  # receipts that were held back
        elif now_s >= self._name_awaited_at_s:
            self._name_awaited_at_s = now_s + AWAITED_S
            self._send_to_training(
                answers.ReceivedParcels(None, tuple(self.worker.parcels.awaited))
            )

    def _send_peer_progress(self) -> None:
        progress = self.worker.run_progress
        peers = {
            peer: PeerProgress(progress.is_lost(peer), epoch, progress.reports.get(peer))
            for peer, epoch in self.worker.peers.epochs().items()
        }
        self._send_to_training(answers.PeerList(progress.report(), peers))

    def _send_common_model(self, slot: str) -> None:
        slots = self.worker.slots
        chunks = ((slots.slice_of(k).start, slots.read(k, slot)) for k in range(slots.chunks))
        for start, values in chunks if slot else self.worker.method.mean_model.spans():
            self._send_to_training(answers.CommonSpan(start, values.tobytes()))

    def _hold_common_model(self) -> None:
        self.worker.method.mean_model.write_to(self.shared.base)
        self._send_to_training(answers.CommonModelHeld())

    def _load_restored(self) -> None:
        self.worker.method.load_restored(self.shared.base)
        self._answer_after_jobs(answers.Restored())

    def _answer_after_jobs(self, answer: answers.CommunicatorAnswer) -> None:
        """Answer training when its model has all that the worker has done to it so far."""
        self._host.queue_changes(at_once=True)
        self.worker.jobs.after(partial(self._send_to_training, answer))

    def _checkpoint(self) -> None:
        """Take a checkpoint. Training waits between two steps, but only for the copy in memory."""
        self._note_new_steps()
        if self.worker.reductions.started:  # since training has asked
            self._send_to_training(answers.Checkpoint(None))
            return
        self.worker.context.read_model_now()
        self.worker.exchanges.mixing.check(self.shared.state[0])
        if self.worker.context.fatal is not None:  # a restart needs the last finite checkpoint
            raise self.worker.context.fatal
        tree = self.worker.checkpoint(self.now())
        self.shared.cut_step = self.worker.checkpoint_step
        self._send_to_training(answers.Checkpoint(CheckpointSpan(tree["since"], tree["cut"])))
        self.records.write_checkpoint(tree)

    def _report_to_training(self, now_s: float) -> None:
        """Send the training process any pending results, and publish the statistics."""
        self._deliver_parcels(now_s)
        self.shared.statistics_arrivals[0] = self.worker.memos.statistics.arrivals
        if self.worker.context.fatal is not None:
            raise self.worker.context.fatal
        if not self._ready and self.worker.ready:
            self._ready = True
            self.worker.on_ready()
            step = self.worker.run_progress.step_to_join_at()
            has_model = not self.worker.has_skipped_download
            self._answer_after_jobs(
                answers.CommunicatorReady(self.worker.context.clock.steps, step, has_model)
            )
        if self._own_model is OwnModel.AWAITED and self.worker.reductions[0].started:
            self._own_model = OwnModel.BEING_COPIED
            self._send_to_training(answers.OwnModelFixed())
        self.shared.met_step = self.worker.method.mean_model.step
        if self._leaving and self.worker.departure.done:
            self._leaving = False
            self._answer_after_jobs(answers.Left(self.worker.departure.reached))
        if self._own_model is not OwnModel.BEING_COPIED:
            for round, reduction in list(self._merges.items()):
                if reduction.result is not None and not reduction.has_zero_total_weight:
                    del self._merges[round]
                    self._deliver_mean(round, reduction.result, reduction)
        for round, reduction in self.worker.reductions.items():
            if reduction.closed and round not in self._merges:
                reduction.free()
        if now_s >= self._publish_at_s:
            self._publish_at_s = now_s + PUBLISH_S
            stats = self.worker.context.stats
            stats.mean_share, stats.mean_left_s = self.worker.method.progress_of_mean()
            self.shared.publish_counters(stats.as_dict(), self.worker.peers.neighbours)
            self.shared.publish_progress(self.worker.run_progress)
            self.shared.cpu_ms = 1000 * time.process_time()
            self.records.flush()
            for finding in self._connection_events():
                finding.deliver_to(self.worker)
            self._log_excluded_workers()

    def _log_excluded_workers(self) -> None:
        """Log, once for each worker, that its updates are left out of the average as outliers."""
        for worker in sorted(self.worker.context.stats.left_out):
            self._log_once(
                f"outlier {worker}",
                f"worker {worker} changes the model far more than the others, so its changes are "
                "left out. Check its learning rate and its data",
            )

    def _log_once(self, topic: str, text: str) -> None:
        if text and topic not in self._logged:
            self._logged.add(topic)
            say(f"worker {self.spec.me}: {text}")

    def _deliver_mean(
        self, round: int, result: np.ndarray[Any, Any], reduction: TreeAllReduce
    ) -> None:
        """Pass the result of an all-reduce to the training process.

        The merged model goes through shared memory, any other vector in the message.
        """
        vector = None
        if round == 0:
            copy_in_spans(result, self._keep_alive, out=self.shared.state[0])
        else:
            vector = result.tobytes()
        self._send_to_training(
            answers.MeanTaken(round, list(reduction.among), reduction.weight, vector)
        )

    def _send_to_training(self, answer: answers.CommunicatorAnswer) -> None:
        self.channel.send_bytes(encode(answer))
