"""The communicator: runs a worker's protocol in a process of its own, next to the training process.

`communicator_process` starts that process, and `communicator_main` runs in it. The process sleeps
until a packet or a message of the training process arrives, or the next event of the worker is due.
It ends when the training process ends, for whatever reason.

`shared.commands` and `shared.answers` list what the two processes tell each other.
"""

import math
import time
from collections.abc import Iterator
from enum import Enum, auto
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, assert_never

import numpy as np

from decent.files.worker_log import say
from decent.runtime.communicator.background_tasks import DriftTask, KeepAlive
from decent.runtime.communicator.communicator_files import CommunicatorFiles
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.communicator.demand import ParameterCopyRequests
from decent.runtime.communicator.network import WorkerSockets
from decent.runtime.communicator.threads import LoopThreads
from decent.runtime.data.leases import PeerProgress
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import CommunicatorSpec, encode
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.locks import ChunkLock
from decent.runtime.shared.shared_state import SharedState
from decent.system.children import Parent
from decent.worker import CheckpointSpan, Driver, Packet, TreeAllReduce, Worker
from decent.worker.lockstep import Lockstep
from decent.worker.slots import copy_in_spans

LINGER_S = 10.0
"""how long a worker that has the merged model stays for others that still need it"""
AWAITED_S = 20.0
"""after this time training is told whose parcels it waits for, and again each time it has passed"""
PUBLISH_S = 0.1
"""between two updates of the counters that the training process reads"""


class OwnModel(Enum):
    """How far training is with its copy of the parameters that this worker adds to the merge."""

    NOT_NEEDED = auto()
    AWAITED = auto()
    """until the merge begins, because peers that still train change the parameters"""
    BEING_COPIED = auto()
    """so the merged model may not replace them yet"""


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
        self.network, self._lock, epoch = self._connected()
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
                guard=self._lock,
                ledger=self.records.ledger,
                local_peers=self.network.near,
                run_loop=LoopThreads(spec.threads),
            ),
        )
        self.network.worker = self.worker
        self.worker.means.weight = spec.weight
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
        self._drift = DriftTask(self.worker, shared)
        self._demand = ParameterCopyRequests(self.worker, shared)
        self._keep_alive = KeepAlive(self.worker, self.now, self._received_packets, self._flush)
        self.worker.context.keep_alive = self._keep_alive

    # input and output, which `recording` writes down and `replay` replaces

    def _connected(self) -> tuple[WorkerSockets, ChunkLock, int]:
        """Return the network, the shared state's lock, and this process's incarnation number."""
        endpoints = Endpoints(Path(self.spec.folder), self.spec.topology, self.spec.phase)
        epoch = self.records.epoch(endpoints.find(self.spec.me).epoch)
        network = WorkerSockets(self.spec, self.shared, endpoints, epoch, self.now)
        network.poller.register(self.channel.fileno(), 1)
        self._parent = Parent()
        return network, ChunkLock(self.shared.fd), epoch

    def now(self) -> float:
        """Return the seconds since the trace began."""
        return time.perf_counter() - self.spec.origin_s

    def _steps_done(self) -> tuple[int, float]:
        """Return how many steps training has done, and when it has done the last."""
        return self.shared.steps, self.shared.stepped_s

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
        while not self._may_end():
            self.serve_once(1.0 if self.shared.steps else PUBLISH_S)  # to find new peers soon
        self.worker.close(self.now())
        self._send_to_training(answers.FinalStats(self.worker.context.stats.as_dict()))

    def serve_once(self, at_most_s: float) -> None:
        """Do what is due, wait until something happens, and handle what has arrived."""
        self._do_due_work()
        now_s = self.now()
        if self.shared.steps < self.shared.wake_step:
            wake_s = min(self.worker.wake_s(), self.network.wake_s, self._close_at_s)
            wait_s = min(wake_s - now_s, at_most_s)
            self.network.poller.poll(math.ceil(1000 * max(0.0, wait_s)))
        self.worker.context.now_s = self.now()
        for message in self._messages():
            self._obey(commands.decode(message))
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
        self.worker.poll(now_s)
        self._drift.poll()
        self._flush()
        self.shared.wait_us = 1e6 * self.worker.wait.limit_s
        self.shared.mixed_workers = self.worker.mixing.workers
        if isinstance(self.worker.wait, Lockstep):
            self.shared.missing_sites = len(self.worker.wait.missing_s)
            self.shared.lead_tick = self.worker.run_progress.lead_tick()
            self.shared.last_tick = self.worker.run_progress.last_tick()
        self.shared.mixed_step = self.worker.wait.mixed_step
        self._report_to_training(now_s)
        self.shared.wake_step = min(self.worker.wake_step(), self._drift.at)
        self.shared.cut_step = self.worker.checkpoint_step
        self._demand.schedule_next_copy()

    def _flush(self) -> None:
        self.shared.pulse += 1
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

    # the training process

    def _obey(self, command: commands.Command) -> None:
        worker = self.worker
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
            case commands.AskForCommonModel():
                worker.context.deferred.run("common", self._send_common_model, self.now())

            case commands.LendBase():
                worker.reductions.spare = self.shared.base
            case commands.HoldCommonModel():
                worker.context.deferred.run("hold", self._hold_common_model, self.now())
            case commands.ReclaimBase(keeps_result):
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

    def _send_common_model(self) -> None:
        for start, values in self.worker.method.mean_model.spans():
            self._send_to_training(answers.CommonSpan(start, values.tobytes()))

    def _hold_common_model(self) -> None:
        self.worker.method.mean_model.write_to(self.shared.base)
        self._send_to_training(answers.CommonModelHeld())

    def _load_restored(self) -> None:
        self.worker.method.load_restored(self.shared.base)
        self._send_to_training(answers.Restored())

    def _checkpoint(self) -> None:
        """Take a checkpoint. Training waits between two steps, but only for the copy in memory."""
        self._note_new_steps()
        if self.worker.reductions.started:  # since training has asked
            self._send_to_training(answers.Checkpoint(None))
            return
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
            self._send_to_training(
                answers.CommunicatorReady(self.worker.context.clock.steps, step, has_model)
            )
        if self._own_model is OwnModel.AWAITED and self.worker.reductions[0].started:
            self._own_model = OwnModel.BEING_COPIED
            self._send_to_training(answers.OwnModelFixed())
        self.shared.met_step = self.worker.method.mean_model.step
        if self._leaving and self.worker.departure.done:
            self._leaving = False
            self._send_to_training(answers.Left(self.worker.departure.reached))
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
            with self._lock:
                copy_in_spans(result, self._keep_alive, out=self.shared.state[0])
        else:
            vector = result.tobytes()
        self._send_to_training(
            answers.MeanTaken(round, list(reduction.among), reduction.weight, vector)
        )

    def _send_to_training(self, answer: answers.CommunicatorAnswer) -> None:
        self.channel.send_bytes(encode(answer))
