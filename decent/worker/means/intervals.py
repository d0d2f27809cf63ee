"""Means over all workers during the run, which a schedule requests with EVERYONE.

No worker waits for them. The first worker whose schedule asks for a mean tells the others, and all
take part at once, however many steps they have made: a slow worker does not delay the fast ones.

A mean consists of fragments: the model's chunks from first to last, averaged one fragment after
another. So each fragment arrives soon after it was sent, even if the links need the whole time
between two means (as in Streaming DiLoCo, Douillard et al. 2025). For each fragment, a worker
copies m̂_i, the message that it would send in an exchange. When m̄ = Σ_i w_i·m̂_i / Σ_i w_i is
known, it applies m̄ − m̂_i like the difference of an exchange. So steps and exchanges that were
made meanwhile remain, and the sum over all workers does not change. If the dynamics have an outer
step, it is made then (see `Slots.apply_outer_step`).

Not every contribution counts: see `screening`. A worker whose own values are not finite stops
before it contributes them.

With the codec `int8`, values are sent in 16 bits. If a mean is not done when the next one is due,
the links are too slow for that. Then workers send the difference to the latest mean of the same
fragment, in 8 bits, if all of them have that mean. The final merge is sent as such differences too,
to the last mean that no living worker has missed. That mean cannot replace the merge, because the
steps made since then would be lost.

Fragments are numbered through the run. A worker leaves out those that begin before it has joined or
after its training ends; the others continue without it. They also do while it is silent.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import numpy as np

from decent.dynamics.outer import ANCHOR, MOMENTUM
from decent.worker.codes.codecs import Codec
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.means.changes import ModelChangeMonitor
from decent.worker.means.reduction import FIRST_MEAN, TreeAllReduce
from decent.worker.means.reductions import AllReduceRounds
from decent.worker.slots import Array, Slots, copy_in_spans
from decent.worker.wire import messages as m

FRAGMENTS = 16
"""fragments of a mean, if the model has as many chunks"""
AHEAD = 2
"""fragments that may be in flight at the same time, so that the links are always in use"""
REMEMBERED = 64
"""number of fragments that a worker remembers to have taken part in"""
LAST_MEAN = 1 << 50
"""the highest round of a fragment; a message about a higher one is ignored"""
STORED = "begun", "_joined", "_called", "_began"
"""the plain values in a checkpoint"""
KEPT = 4
"""number of closed fragments that are stored, for peers that ask again"""
MERGE_ERROR = 2**-9
"""the most by which rounding may change a chunk of the final merge, relative to its norm"""


@dataclass(eq=False, kw_only=True)
class PeriodicAveraging(AllReduceRounds):
    """One worker's side of the periodic, non-blocking averaging of the model over all workers."""

    slots: Slots
    codec: Codec = field(default_factory=Codec)
    weight: float = 1.0
    batch_share: Callable[[], float] = lambda: 1.0
    """returns the worker's part of each batch, by which its weight is multiplied"""
    divides_batches: Callable[[], bool] = lambda: False
    changes: ModelChangeMonitor | None = None  # set by `begin_reporting`
    begun: int = 0  # the number of the next fragment
    downloading: bool = False  # has no parameters yet, so it takes part in no mean
    over: bool = False  # no further fragment is begun
    _called: int = 0  # the fragments before this number are due
    _called_at_request: int = 0  # its value after the schedule has last asked for a mean
    _began: float = -math.inf  # local time at which the last mean has begun
    _returned: bool = False  # has restarted, and does not know which fragment is next
    _open: dict[int, int] = field(default_factory=dict)
    """the rounds that are not applied yet, with the local steps in this worker's contribution"""
    _joined: list[int] = field(default_factory=list)  # the latest rounds that it took part in
    _latest: dict[int, Array] = field(default_factory=dict)
    """the latest mean of each fragment, if the codec sends differences to it"""
    _common: dict[int, Array] = field(default_factory=dict)
    """the latest mean of each fragment that all living workers have, also those that have finished
    training. The final merge sends differences to it"""
    _slow: bool = False
    """whether the links are too slow to send values in time, so that differences are sent"""
    _has_queued: bool = False  # whether the next mean had to wait for that of its only fragment
    _ended: float = -math.inf  # local time at which the last fragment of a mean was applied

    def __post_init__(self) -> None:
        self.fragments = min(FRAGMENTS, self.slots.chunks)
        # Two open means of the same fragment would both subtract its deviation.
        self._ahead = min(AHEAD, self.fragments)
        for_differences, for_values = self.codec.for_means
        self._sends_differences = for_differences != for_values

    def begin_reporting(self) -> None:
        """Start to report the size of this worker's updates, for outlier detection."""
        fragments = [self._chunks_of_fragment(number) for number in range(self.fragments)]
        self.changes = ModelChangeMonitor(self.context, self.slots, fragments, self.codec.clip)

    @property
    def open(self) -> bool:
        return bool(self._open)

    @property
    def delays_meetings(self) -> bool:
        return self.open

    def _is_on_one_machine(self) -> bool:
        return all(map(self.context.has_free_link_to, self.peers.neighbours))

    def request(self) -> None:
        """Start or queue the next mean, unless a peer has called one since the last request."""
        is_covered = self._called > self._called_at_request
        self.context.stats.means_due += 1
        if self._returned:  # another worker may know which fragment is next
            self._returned = False
        elif not is_covered:
            self._schedule_fragments_through(self.begun + self.fragments - 1)
        self._called_at_request = self._called

    def _schedule_fragments_through(self, number: int) -> None:
        """Schedule all-reduce `number`, and all others up to the end of its averaging round."""
        self._called = max(self._called, (number // self.fragments + 1) * self.fragments)
        self._begin_next_all_reduce()

    def begin_download(self) -> None:
        """Skip all averaging rounds until `rejoin_after_restart`, while the model is downloaded."""
        self.downloading = True

    def rejoin_after_restart(self, up_to_date: bool) -> None:
        """Rejoin after a restart, skipping the all-reduces that are in progress.

        Parameters from a neighbour are `up_to_date`, those of a checkpoint are not.
        """
        self._returned = True
        self.downloading = False
        if self.changes is not None:
            self.changes.start_again(up_to_date)

    def expect_restored(self) -> None:
        """Do nothing: means go on until `on_restored`."""

    def on_restored(self) -> None:
        """Apply none of the open means, because a script has replaced the parameters in them."""
        self._open.clear()
        if self.changes is not None:
            self.changes.start_again(up_to_date=True)

    def values_for_joining_peer(self, chunk: int) -> Array:
        """Return a copy of the parameters in `chunk`, for a worker that joins."""
        if self.changes is not None:
            return self.changes.trusted_values(chunk)
        return self.slots.array[0, self.slots.slice_of(chunk)].copy()

    def end(self) -> None:
        self.over = True

    def trees(self) -> Iterable[TreeAllReduce]:
        return self.values()

    def on_silence(self, peer: int) -> None:
        """Exclude an unresponsive `peer` from the all-reduces that have not begun to sum.

        The peer may have the result of any other one, and use it when it wakes up.
        """
        for reduction in self.values():
            if not reduction.started:
                self._exclude(reduction, {peer})

    def poll(self) -> None:
        self._begin_next_all_reduce()
        super().poll()
        for reduction in self.values():
            if reduction.closed and reduction.round not in self._open:
                reduction.free()

    def _begin_next_all_reduce(self) -> None:
        if self._may_begin_all_reduce(self.begun):
            action = partial(self._begin_fragment, self.begun)
            self.context.deferred.run(("mean", self.begun), action, self.context.now_s)

    def _may_begin_all_reduce(self, number: int) -> bool:
        is_next = number == self.begun < self._called
        return is_next and len(self._open) < self._ahead and not self.over

    def _absent_workers(self) -> set[int]:
        return super()._absent_workers() | self._workers_in_state("dead", "silent")

    def _chunks_of_fragment(self, number: int) -> range:
        """Return the chunks of the model that all-reduce `number` averages."""
        edges = [
            self.slots.chunks * (number % self.fragments + k) // self.fragments for k in (0, 1)
        ]
        return range(*edges)

    def _span_of_fragment(self, number: int) -> slice:
        """Return the span of the vector that all-reduce `number` averages."""
        chunks = self._chunks_of_fragment(number)
        return slice(self.slots.slice_of(chunks[0]).start, self.slots.slice_of(chunks[-1]).stop)

    def _first_tree(self, number: int) -> int:
        """Return the number of the tree for a fragment's first chunk. It rotates over time."""
        return self._chunks_of_fragment(number)[0] + number // self.fragments

    def _begin_fragment(self, number: int) -> None:
        """Snapshot one fragment, and start its all-reduce."""
        if not self._may_begin_all_reduce(number):
            return
        chunks = self._chunks_of_fragment(number)
        for chunk in chunks:
            self.context.before_use(chunk, True)
        time = self.context.time
        vector = self._copy_fragment(number, time)
        if not self._is_safely_finite(vector):
            self.context.fail_diverged()
            return
        report = None
        share = 1.0
        staleness = self.context.staleness
        if self.changes is not None:
            report, share = self.changes.report_on_fragment(
                number % self.fragments, self.divides_batches()
            )
            # With whole batches, a side that has had fewer means may still have worked as much.
            if staleness.is_behind or (staleness.is_used and staleness.training.team()):
                report = msgspec.structs.replace(report, means=None)
        round = FIRST_MEAN + number
        self.begun = number + 1
        self._returned = False
        self._joined = [*self._joined[-REMEMBERED:], round]
        if number % self.fragments == 0:
            self._slow = self._are_links_slow(time)
            self._began = time
        self._open[round] = self.context.clock.steps
        latest = self._latest.get(number % self.fragments) if self._slow else None
        encoding = self._encoding(latest)
        first_tree = self._first_tree(number)
        weight = share * self.weight * self.batch_share() * staleness.pace
        reduction = self.begin(round, vector, weight, first_tree, encoding, report)
        if number % self.fragments == 0:  # the other fragments follow at all workers
            reduction.send_heartbeats()  # which tell them that a mean has begun
        closed = [round for round, reduction in self.items() if reduction.closed]
        for round in closed[:-KEPT]:
            del self[round]
        self._begin_next_all_reduce()

    def _copy_fragment(self, number: int, time: float) -> Array:
        vector = np.empty_like(self.slots.array[0, self._span_of_fragment(number)])
        for chunk, where in self.slots.slices_within(self._chunks_of_fragment(number)):
            out = vector[where]
            message = self.slots.snapshot(chunk, time, out=out)
            if message is not out:
                out[:] = message
        return vector

    def _is_safely_finite(self, values: Array) -> bool:
        """Return whether `values` are finite, and so are the squares of their differences."""
        with np.errstate(over="ignore", invalid="ignore"):
            return bool(np.dot(values, values) < np.finfo(values.dtype).max / 16)

    def _encoding(self, reference: Array | None) -> MeanEncoding:
        """Return the compression for a fragment. `reference` is an earlier mean, or None."""
        return MeanEncoding(*self.codec.for_means, reference, unchanged=self._is_on_one_machine())

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        """Set the compression and the outlier report of the final `merge`. Call this once, after
        all periodic means have finished."""
        merge.encoding = self._encoding_of_merge()
        if self.changes is not None:
            merge.report, share = self.changes.report_on_model()
            merge.offered *= share * self.context.staleness.pace
            if self.context.staleness.is_slower:  # and has not ended early
                merge.report = msgspec.structs.replace(merge.report, means=None)

    def _encoding_of_merge(self) -> MeanEncoding:
        """Return the final merge's compression: deltas to the last global average, if any.

        Workers may differ in whether they have that average, and in where their neighbours are.
        All have the same codec for values, so that each can read what any other sends.
        """
        self._latest.clear()
        for_differences, for_values = self.codec.for_means
        if not self._sends_differences:
            for_values = Codec()
        if len(self._common) < self.fragments:
            unchanged = self.changes is None or self._is_on_one_machine()
            return MeanEncoding(for_values=for_values, max_error=MERGE_ERROR, unchanged=unchanged)
        reference = np.empty_like(self.slots.array[0])
        for number in range(self.fragments):
            out = reference[self._span_of_fragment(number)]
            copy_in_spans(self._common.pop(number), self.context.keep_alive, out)
        return MeanEncoding(for_differences, for_values, reference, max_error=MERGE_ERROR)

    def _are_links_slow(self, time: float) -> bool:
        """Return whether the links are so slow that averaging needs stronger compression.

        They are if the previous round is still running, or would be at twice its compressed size.
        """
        if self.open or self._has_queued or not self._slow:
            return self.open or self._has_queued
        return 2 * (self._ended - self._began) > time - self._began

    def _check_result(self, reduction: TreeAllReduce) -> None:
        """Apply a finished all-reduce to the parameters."""
        if reduction.round in self._open and reduction.result is not None:
            action = partial(self._apply_mean, reduction, reduction.vector, reduction.result)
            self.context.deferred.run(("taken up", reduction.round), action, self.context.now_s)

    def _apply_mean(self, reduction: TreeAllReduce, ours: Array, mean: Array) -> None:
        if reduction.round not in self._open:
            return
        number = reduction.round - FIRST_MEAN
        # All workers have the same mean, so all skip it.
        if reduction.has_zero_total_weight or not self._is_safely_finite(mean):
            self.context.trace("fault", what="mean not usable", number=number // self.fragments)
            del self._open[reduction.round]
            self._begin_next_all_reduce()
            return
        for chunk, where in self.slots.slices_within(self._chunks_of_fragment(number)):
            if self._apply_to_chunk(chunk, ours[where], mean[where], reduction) is None:
                self.context.fail_diverged()
                return
        among = reduction.among
        if any(k in self.peers and not self.context.is_peer_behind(k) for k in among):
            self.context.staleness.on_taken(self._chunks_of_fragment(number), 1.0)
        has_all_living = len(super()._absent_workers().union(among)) == self.topology.n
        if self.changes is not None and reduction.report is not None:
            means, fragment = divmod(number, self.fragments)
            self.changes.on_mean(fragment, means + 1, mean, reduction.report, reduction.verdict)
            if has_all_living:
                self.changes.on_full_participation()
        self._count_outliers(reduction)
        if self._sends_differences and not reduction.encoding.unchanged:
            self._latest[number % self.fragments] = mean
            if has_all_living:
                self._common[number % self.fragments] = mean
        stats = self.context.stats
        stats.models_sent += reduction.models_sent() * len(ours) / self.slots.values
        copied_after = self._open.pop(reduction.round)
        if len(among) > 1:
            if not reduction.verdict.leaves_out(self.context.me):
                stats.shared_steps = max(stats.shared_steps, copied_after)
            others = [str(peer) for peer in among if peer != self.context.me]
            stats.exchanged_s |= dict.fromkeys(others, round(self.context.now_s, 3))
        if number % self.fragments == self.fragments - 1:
            self._ended = self.context.time
            if self._ahead == 1:
                self._has_queued = self._called > self.begun
            stats.means += 1
            self.context.trace("mean", number=number // self.fragments, among=list(among))
        self.context.instrument.on_mean(
            number, among, reduction.weight, self._chunks_of_fragment(number)
        )
        self._begin_next_all_reduce()

    def _apply_to_chunk(
        self, chunk: int, ours: Array, mean: Array, reduction: TreeAllReduce
    ) -> float | None:
        """Apply one chunk's mean. Return its squared distance to `ours`, or None if not finite."""
        me = self.context.me
        time = self.context.time
        slots = self.slots
        verdict = reduction.verdict
        kept = slots.array[0, slots.slice_of(chunk)].copy() if me in verdict.held else None
        if not slots.system.at_means:
            moved = slots.add(chunk, time, mean - ours, 2 * slots.system.mix)
        else:
            if verdict.plain or me in verdict.outdated or reduction.contribution.is_behind:
                # The outer steps begin again at the mean.
                slots.overwrite(chunk, time, ANCHOR, mean)
                slots.overwrite(chunk, time, MOMENTUM, np.zeros_like(mean))
            moved = slots.apply_outer_step(chunk, time, ours, mean)
        if kept is not None:
            slots.overwrite(chunk, time, slots.system.slots[0], kept)
        return moved

    # messages of other workers

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        if message.round > LAST_MEAN:
            return
        me = self.context.me
        number = message.round - FIRST_MEAN
        reduction = self.get(message.round)
        missed = isinstance(message, m.Close) and reduction is not None and reduction.result is None
        if reduction is not None and (missed or me in message.dead):
            del self[message.round]  # the others took this worker for dead, and go on without it
            self._joined = [round for round in self._joined if round != message.round]
            self._open.pop(message.round, None)
        elif reduction is not None:
            super().receive(message, payload)
        elif message.round in self._joined:  # all workers have closed it
            self.context.send(message.src, m.Close, round=message.round, dead=message.dead)
        elif me in message.dead:
            self._skip_fragments_up_to(number)
        elif number < self.begun or self.over or self._returned or self.downloading:
            self._skip_fragments_up_to(number + AHEAD - 1 if self._returned else number)
            self.context.send(message.src, m.DeadWorkers, round=message.round, dead=(me,))
        else:
            super().receive(message, payload)
            self._skip_fragments_up_to(number - self._ahead)  # the sender has done these
            self._schedule_fragments_through(number)

    def _skip_fragments_up_to(self, last: int) -> None:
        """Skip the all-reduces up to number `last` that this worker has not started."""
        self.begun = max(self.begun, last + 1)
        self._returned = False

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint, including the all-reduces that are in progress."""
        fragments = [
            {
                "round": reduction.round,
                "vector": reduction.vector,
                "weight": reduction.offered,
                "report": msgspec.to_builtins(reduction.report),
                "verdict": msgspec.to_builtins(reduction.verdict),
                "result": reduction.result,
                "among": reduction.among,
                "total": reduction.total,
                "reference": reduction.encoding.reference,
                "steps": self._open.get(reduction.round),
            }
            for reduction in self.values()
            if not reduction.closed
        ]
        stored = {name: getattr(self, name) for name in STORED}
        changes = None if self.changes is None else self.changes.state()
        stored["called_at_request"] = self._called_at_request
        stored["_asked"] = 0.0  # unused, but required by the file format
        return {**stored, "parts": fragments, "changes": changes}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the averaging rounds from a checkpoint."""
        for name in STORED:
            setattr(self, name, state[name])
        self._called_at_request = state["called_at_request"]
        if self.changes is not None:
            self.changes.start_again(up_to_date=True)
            if state["changes"] is not None:
                self.changes.restore(state["changes"])
        for each in state["parts"]:
            first = self._first_tree(each["round"] - FIRST_MEAN)
            encoding = self._encoding(each["reference"])
            reduction = self.begin(each["round"], each["vector"], each["weight"], first, encoding)
            reduction.started = True  # a peer may have a result with this contribution
            reduction.report = msgspec.convert(each["report"], m.Report | None)
            if each["steps"] is not None:
                self._open[reduction.round] = each["steps"]
            if each["result"] is not None:
                verdict = msgspec.convert(each["verdict"], m.Verdict)
                reduction.restore_result(each["result"], each["among"], each["total"], verdict)
