"""The communicator: runs a worker's protocol in a process of its own, next to the training process.

`communicator_process` starts that process, and `communicator_main` runs in it. The process sleeps
until a packet or a message of the training process arrives, or the next event of the worker is due.
It ends when the training process ends, for whatever reason.

Messages are dictionaries. The training process sends {do: …}:

    wake      a step is done that the communicator waits for
    values    the numbers of a step, for a schedule of the user's own
    merge     round, weight, vector: take the mean over all workers
    taken     the training process has copied what this worker adds to the merge
    cut       take a checkpoint
    progress  training: what this worker knows of its progress; at_once: tell the peers now
    peers     send their progress
    finish    ask all workers to end their training now
    meet      take the mean of all models after the present step (see `worker.means.meetings`)
    lend      training does not need the shared `base`, so a meeting or the merge may use it
    hold      put the common model into `base`: that of continuous means, or that mean
    reclaim   keeps_result: stop using `base`, because training goes on
    expect    stop gossiping, because the script has restored its weights
    restore   go on from those, which are in `base`
    common    send the common model
    flush     within_s: send the peers what they lack of the steps so far
    drop      give up what they still lack
    leave     within_s: exchange once more with each neighbour, because the worker leaves
    exchange  outgoing, senders, label: trade parcels with peers (see `worker.parcels`)
    memo      receivers, name, content: send it (see `worker.memos`)
    memos     hand over those that have come
    close     end

The communicator sends:

    ready     peers are there, and training may begin after so many `steps`, at the run's `step`
    peers     their states and reports; own: this worker's report
    fixed     the shared state holds what this worker adds to the merge, until `taken`
    merged    round; among: the workers in the mean; weight: of this one; vector
    cut       the checkpoint's span, or None if none was taken
    common    a piece of its values, from `start` on
    held      `base` has the common model
    reclaimed the worker does not use `base` any more
    restored  the shared state has the values of `base`
    left      the neighbours with which the last exchange is complete
    parcels   of each sender; or None and the `awaited` peers, if these take long
    memos     the sender, name and content of each
    stats     counters, at the end
    error     the error's type, and its text
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from decent.files.worker_log import say
from decent.runtime.communicator.background_tasks import DriftTask, KeepAlive
from decent.runtime.communicator.communicator_files import CommunicatorFiles
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.communicator.demand import ParameterCopyRequests
from decent.runtime.communicator.network import Network
from decent.runtime.communicator.threads import LoopThreads
from decent.runtime.shared.communicator_process import CommunicatorSpec, decode, encode
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.locks import ChunkLock
from decent.runtime.shared.shared_state import SharedState
from decent.system.children import Parent
from decent.worker import Driver, Packet, TreeAllReduce, Worker
from decent.worker.continuous.drift import ROUNDS_TO_ADVISE, describe_drift
from decent.worker.continuous.means import ContinuousMeans
from decent.worker.gossip.blocks import Tensors
from decent.worker.gossip.choice import advise_gossip
from decent.worker.slots import copy_in_slices
from decent.worker.wire.messages import Training

LINGER_S = 10.0
"""how long a worker that has the merged model stays for others that still need it"""
AWAITED_S = 20.0
"""after this time training is told whose parcels it waits for, and again each time it has passed"""
LEAST_ROUNDS = 20
"""of continuous means, in which they find the rate of their links"""
PUBLISH_S = 0.1
"""between two updates of the counters that the training process reads"""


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
        self._leaving = False  # whether to send `left` when the last exchanges are complete
        self._has_to_show = False  # whether to send `fixed` when the merge begins
        self._showing = False  # whether it was sent, and not answered by `taken`
        self._named = set[str]()  # workers that the log has named as left out
        self._advised = set[str]()  # topics
        self._suits_factors = Tensors(spec.settings.shapes).are_mostly_wide
        self._close_at_s = math.inf
        self._publish_at_s = -math.inf
        self._name_awaited_at_s = math.inf
        self._drift = DriftTask(self.worker, shared)
        self._demand = ParameterCopyRequests(self.worker, shared)
        self._keep_alive = KeepAlive(self.worker, self.now, self._received_packets, self._flush)
        self.worker.context.keep_alive = self._keep_alive

    # input and output, which `recording` writes down and `replay` replaces

    def _connected(self) -> tuple[Network, ChunkLock, int]:
        """Return the network, the shared state's lock, and this process's incarnation number."""
        endpoints = Endpoints(Path(self.spec.folder), self.spec.topology, self.spec.phase)
        epoch = self.records.epoch(endpoints.find(self.spec.me).epoch)
        network = Network(self.spec, self.shared, endpoints, epoch, self.now)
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
        self._send_to_training(stats=self.worker.context.stats.as_dict())

    def serve_once(self, at_most_s: float) -> None:
        """Do what is due, wait until something happens, and handle what has arrived."""
        self._do_due_work()
        now_s = self.now()
        if self.shared.steps < self.shared.wake_step:
            wait_s = min(self.worker.wake_s() - now_s, self._close_at_s - now_s, at_most_s)
            self.network.poller.poll(math.ceil(1000 * max(0.0, wait_s)))
        self.worker.context.now_s = self.now()
        self._handle_messages()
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

    def _handle_messages(self) -> None:
        for message in map(decode, self._messages()):
            if message["do"] == "merge":
                self._begin_all_reduce(message)
            elif message["do"] == "values":
                self.worker.tell_values(message["values"])
            elif message["do"] == "taken":
                self._showing = False
            elif message["do"] == "cut":
                self._checkpoint()
            elif message["do"] == "progress":
                self._store_training_progress(message)
            elif message["do"] == "peers":
                self._send_peer_progress()
            elif message["do"] == "finish":
                self.worker.run_progress.finish = True
            elif message["do"] == "common":
                self.worker.deferred.run("common", self._send_common_model, self.now())
            elif message["do"] == "lend":
                self.worker.reductions.spare = self.shared.base
            elif message["do"] == "hold":
                self.worker.deferred.run("hold", self._hold_common_model, self.now())
            elif message["do"] == "reclaim":
                self.worker.reductions.vacate(self.shared.base, message["keeps_result"])
                self._send_to_training(reclaimed=True)
            elif message["do"] == "expect":
                self.worker.expect_restored()
            elif message["do"] == "restore":
                self._note_new_steps()
                self.worker.deferred.run("restore", self._load_restored, self.now())
            elif message["do"] == "meet":
                self._note_new_steps()
                self.worker.meet(self.now())
            elif message["do"] == "flush":
                self._note_new_steps()
                overtime_s = message.get("overtime_s", 0.0)  # only in recordings up to format 8
                self._continuous_averaging.sender.flush(message["within_s"], overtime_s)
            elif message["do"] == "drop":
                self._continuous_averaging.drop_unsent_changes()
            elif message["do"] == "leave":
                self._note_new_steps()
                self._leaving = True
                self.worker.depart(message["within_s"], self.now())
            elif message["do"] == "exchange":
                self._begin_exchange(message)
            elif message["do"] == "memo":
                self.worker.memos.send(message["receivers"], message["name"], message["content"])
            elif message["do"] == "memos":
                self._send_to_training(memos=self.worker.memos.take())
            elif message["do"] == "close":
                self._close_at_s = self.now() + LINGER_S

    def _begin_all_reduce(self, message: dict[str, Any]) -> None:
        """Start an all-reduce that averages the vector in `message`, or else the model."""
        if message["vector"] is None:
            vector = self.shared.state[0]
        else:
            vector = np.frombuffer(message["vector"], self.spec.dtype)
        self._has_to_show = message.get("show", False)
        self._note_new_steps()
        now_s = self.now()
        number = message["round"]
        self._merges[number] = self.worker.reduce(number, vector, message["weight"], now_s)
        self._send_packets()

    def _begin_exchange(self, message: dict[str, Any]) -> None:
        self._name_awaited_at_s = self.worker.context.now_s + AWAITED_S
        self.worker.parcels.begin(message["outgoing"], message["senders"], message["label"])
        self._send_packets()

    def _deliver_parcels(self, now_s: float) -> None:
        """Answer an open exchange, or say now and then for whom it waits."""
        parcels = self.worker.parcels.result()
        if parcels is not None:
            self._name_awaited_at_s = math.inf
            self._send_to_training(parcels=parcels)
            self._send_packets()  # receipts that were held back
        elif now_s >= self._name_awaited_at_s:
            self._name_awaited_at_s = now_s + AWAITED_S
            self._send_to_training(parcels=None, awaited=self.worker.parcels.awaited)

    def _store_training_progress(self, message: dict[str, Any]) -> None:
        self.worker.run_progress.training = msgspec.convert(message["training"], Training)
        if message["at_once"]:
            self.worker.membership.send_progress()

    def _send_peer_progress(self) -> None:
        progress = self.worker.run_progress
        peers = {
            me: (progress.is_lost(me), epoch, progress.reports.get(me))
            for me, epoch in self.worker.peers.epochs().items()
        }
        self._send_to_training(peers=peers, own=progress.report())

    @property
    def _continuous_averaging(self) -> ContinuousMeans:
        assert isinstance(self.worker.means, ContinuousMeans)
        return self.worker.means

    def _send_common_model(self) -> None:
        for start, values in self.worker.common_pieces():
            self._send_to_training(common=values.data, start=start)

    def _hold_common_model(self) -> None:
        self.worker.write_common_model(self.shared.base)
        self._send_to_training(held=True)

    def _load_restored(self) -> None:
        self.worker.load_restored(self.shared.base)
        self._send_to_training(restored=True)

    def _checkpoint(self) -> None:
        """Take a checkpoint. Training waits between two steps, but only for the copy in memory."""
        self._note_new_steps()
        if self.worker.reductions.started:  # since training has asked
            self._send_to_training(cut=None)
            return
        self.worker.exchanges.mixing.check(self.shared.state[0])
        if self.worker.context.fatal is not None:  # a restart needs the last finite checkpoint
            raise self.worker.context.fatal
        tree = self.worker.checkpoint(self.now())
        self.shared.cut_step = self.worker.checkpoint_step
        self._send_to_training(cut=[tree["since"], tree["cut"]])
        self.records.write_checkpoint(tree)

    def _report_to_training(self, now_s: float) -> None:
        """Send the training process any pending results, and publish the statistics."""
        self._deliver_parcels(now_s)
        if self.worker.context.fatal is not None:
            raise self.worker.context.fatal
        if not self._ready and self.worker.ready:
            self._ready = True
            self.worker.on_ready()
            step = self.worker.run_progress.step_to_join_at()
            self._send_to_training(ready=True, steps=self.worker.context.clock.steps, step=step)
        if self._has_to_show and self.worker.reductions[0].started:
            self._has_to_show = False
            self._showing = True
            self._send_to_training(fixed=True)
        self.shared.met_step = self.worker.synchronised_step
        if self._leaving and self.worker.departure.done:
            self._leaving = False
            self._send_to_training(left=self.worker.departure.reached)
        if not self._showing:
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
            self._log_advice()

    def _log_excluded_workers(self) -> None:
        """Log, once for each worker, that its updates are left out of the average as outliers."""
        for worker in sorted(self.worker.context.stats.left_out.keys() - self._named):
            self._named.add(worker)
            say(
                f"worker {self.spec.me}: worker {worker} changes the model far more than the "
                "others, so its changes are left out. Check its learning rate and its data"
            )

    def _log_advice(self) -> None:
        """Log once that the correction of drift is missing, or that gossip would do better."""
        stats = self.worker.context.stats
        advice = {"drift": describe_drift(vars(stats))} if stats.means >= ROUNDS_TO_ADVISE else {}
        if self._suits_factors and stats.means >= LEAST_ROUNDS:
            advice["links"] = advise_gossip(stats.link_bits)
        for topic, text in advice.items():
            if text and topic not in self._advised:
                self._advised.add(topic)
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
                copy_in_slices(result, self._keep_alive, out=self.shared.state[0])
        else:
            vector = result.tobytes()
        self._send_to_training(
            merged=round, among=list(reduction.among), weight=reduction.weight, vector=vector
        )

    def _send_to_training(self, **message: Any) -> None:
        self.channel.send_bytes(encode(message))
