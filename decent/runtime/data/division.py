"""Divide the epochs of one loader among the workers by their speed (see `leases`).

Each pass of the script over the loader is one epoch of the run. It has this worker's samples of
that epoch: more than `len(loader)` batches at a fast worker, and fewer at a slow one.

If the planned steps are a whole number of epochs, the data *set the pace*: the run's step says how
much of them is used, and the last pass ends when all is. A worker that has no samples in an epoch
continues with the next one in the same pass, and as many passes at the end are empty.

The state of an `EpochDivision` has three independent parts:

    SampleSource   OWN_LANE → LEASES      at `begin`; back at `end`
    PassState      CLOSED → OPEN          the script asks for the first batch of a pass
                   OPEN → TRAINING        a step follows, or the pass is no longer than one step
                   both → CLOSED          the pass ends, or the script leaves it
    Pace           FREE → EVEN or UNEVEN  `epochs` is set
                   EVEN → UNEVEN          samples change their owner, or the run skips steps
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

from decent.runtime.data.leases import (
    LANE,
    USED,
    LeaseOwner,
    PeerProgress,
    SampleLeases,
    rebalance_leases,
)
from decent.worker.wire import messages as m

PATIENCE_S = 30.0
"""how long a worker without samples waits for a change, in addition to three of its peers' steps"""


class SampleSource(Enum):
    """Where a loader gets the indices of its samples from."""

    OWN_LANE = auto()
    """this worker's fixed shard of each epoch"""
    LEASES = auto()
    """the table in which workers hand samples to each other"""


class PassState(Enum):
    """The state of the script's current iteration over a loader."""

    CLOSED = auto()
    """the script is not iterating"""
    OPEN = auto()
    """no step has followed its batches yet; if it ends now, its samples are put back"""
    TRAINING = auto()
    """its samples count as used"""


class EpochPace(Enum):
    """How the run's step counter relates to the epochs of a loader."""

    FREE = auto()
    """the run has no fixed number of epochs, and the data do not move its step"""
    EVEN = auto()
    """every pass has `len(loader)` batches, so each local step counts as one"""
    UNEVEN = auto()
    """passes differ in length, so the run's step follows the used fraction of the epoch"""


class StepCounter(Protocol):
    """The run's step counter, as an `EpochDivision` uses it; `RunProgress` implements this."""

    planned: int | None
    is_over: bool

    @property
    def step(self) -> int: ...
    def skip(self) -> bool: ...
    def skip_to(self, step: int) -> None: ...
    def wait_for_peers(self) -> Mapping[int, PeerProgress]: ...


@dataclass(frozen=True)
class LoaderData:
    """A loader's data set: its size, its order, and the number of worker shards (`lanes`)."""

    samples: int
    fingerprint: int
    lanes: int
    batch_size: int
    batches: int
    """`len(loader)`"""
    order: Callable[[int], Sequence[int]]
    """returns the indices of all samples in an epoch; lane k has every `lanes`-th from the k-th"""

    @property
    def lengths(self) -> list[int]:
        """The number of samples in each worker's shard of one epoch."""
        return [len(range(lane, self.samples, self.lanes)) for lane in range(self.lanes)]


class EpochDivision:
    """Divides the epochs of one loader among the workers, so that faster ones read more.

    Before `begin`, and in passes that do not train, the loader reads its own fixed shard.
    """

    def __init__(self, data: LoaderData) -> None:
        self.data = data
        self._pass = PassState.CLOSED
        self.unused = 0
        """batches that the script has got since its last step"""
        self.reset()

    def reset(self) -> None:
        """Reset the epoch counters and the sample assignment for a new training."""
        self._source = SampleSource.OWN_LANE
        if self._pass is PassState.TRAINING:
            self._pass = PassState.OPEN
        self.epoch = 0
        self.epochs = 0
        """of the run, if the data set its pace; otherwise 0"""
        self.skipped = 0
        """samples of this worker that it has left out"""
        self.first = 0
        """the script's number of the first epoch, from which the order of the samples follows"""
        self.leases: SampleLeases
        self._run: StepCounter
        self._drawn = 0  # samples of the own lane, in a pass before `begin`
        self._batches_in_step = 0  # 0 before the first step
        self._empty_passes = 0  # passes at the end that will be empty
        self._is_uneven = False  # whether a pass may have other than `len(loader)` batches

    def begin(self, run: StepCounter, owner: LeaseOwner) -> None:
        """Start dividing the samples by speed. Call it before a pass, or at the first step."""
        self._run = run
        self._source = SampleSource.LEASES
        if self.data.lanes == 1:  # no other worker has these data
            owner = LeaseOwner(0, 0)
        self.leases = SampleLeases(self.data.lengths, owner)
        own_batches = math.ceil(
            self.data.lengths[owner.worker % self.data.lanes] / self.data.batch_size
        )
        self._is_uneven |= own_batches < self.data.batches
        if self.is_open:
            self.leases.reserve(0, self._drawn)

    def end(self) -> None:
        """Stop dividing by speed: the loader reads this worker's fixed shard again."""
        self._source = SampleSource.OWN_LANE

    @property
    def is_leased(self) -> bool:
        """True while the samples are divided by speed: from `begin` until `end`."""
        return self._source is SampleSource.LEASES

    @property
    def is_open(self) -> bool:
        """True while the script iterates over the loader."""
        return self._pass is not PassState.CLOSED

    @property
    def pace(self) -> EpochPace:
        """How the run's step counter follows this loader's epochs at present."""
        if not self.epochs:
            return EpochPace.FREE
        return EpochPace.UNEVEN if self._is_uneven else EpochPace.EVEN

    def steps_to_epochs(self, planned: int) -> int:
        """Convert `planned` steps to epochs; return 0 if they are not a whole number of epochs.

        Call this at the first step.
        """
        exact = self.data.batches / self.unused
        for steps in (math.ceil(exact), math.floor(exact), exact):
            if steps and planned == int(round(planned / steps) * steps):
                return round(planned / steps)
        return 0

    @property
    def samples_in_step(self) -> int:
        """The number of samples in one optimizer step; 0 before the first step."""
        return self._batches_in_step * self.data.batch_size

    @property
    def _last_epoch(self) -> int:
        return self.epochs - 1 if self.epochs else LANE

    def _first_step_of(self, epoch: int) -> int:
        return epoch * (self._run.planned or 0) // self.epochs

    def _samples_left(self, epoch: int) -> int:
        """Count this worker's unused samples up to and including `epoch`."""
        return self.leases.count_unused(epoch, self.leases.me)

    # one pass

    def indices(self, own_lane: Iterator[int]) -> Iterator[int]:
        """Yield the samples that this worker reads, until it has no more in this epoch."""
        self._drawn = 0
        while not self.is_leased:
            index = next(own_lane, None)
            if index is None:
                return
            self._drawn += 1
            yield index
        while places := self.leases.reserve(self.epoch, self.data.batch_size):
            for epoch, lane, number in map(self.leases.locate, places):
                yield int(self.data.order(self.first + epoch)[lane + number * self.data.lanes])

    def read(
        self, number: int, batches: Callable[[EpochDivision | None], Iterator[Any]]
    ) -> Iterator[Any]:
        """Yield this worker's batches for the script's epoch `number`.

        `batches(self)` iterates over the loader with `indices`, and `batches(None)` over its own
        lane.
        """
        if not self.is_leased:
            self.first = number
        elif not self._find_epoch():
            if self._empty_passes and self.epoch > self._last_epoch:
                self._empty_passes -= 1
            else:  # the script trains longer than it has planned, or peers do not answer
                yield from batches(None)
            return
        self._pass = PassState.OPEN
        count = 0
        try:
            while True:
                for batch in batches(self):
                    count += 1
                    self.unused += 1
                    yield batch
                    if self._is_epoch_overtaken():
                        return
                if not (self.is_leased and self._has_more_samples()):
                    return
        finally:
            has_trained = self._pass is PassState.TRAINING
            self._pass = PassState.CLOSED
            if self.is_leased:
                self._end_pass(count, has_trained)
            self.unused = 0

    def _find_epoch(self) -> bool:
        """Continue with the first epoch in which this worker has samples; False if none has."""
        if self.pace is not EpochPace.FREE and self._run.is_over:
            self._skip_to_epoch(self.epochs)
        if self.epoch > self._last_epoch:
            return False
        if self._wait_for_samples():
            self._skip_to_epoch(self.leases.first_epoch(self.leases.me) or 0)
            self._go_to_epoch_of_step()
            return True
        self._skip_to_epoch(self.epochs)
        return False

    def _go_to_epoch_of_step(self) -> None:
        """Advance to the epoch of the run's step, keeping unread samples of earlier epochs.

        Peers may hand those to a process that has joined late.
        """
        if self.pace is EpochPace.FREE or self.data.lanes == 1:
            return
        while self.epoch < self._last_epoch:
            if self._run.step <= self._first_step_of(self.epoch + 1):
                return
            self.epoch += 1
            self._empty_passes += 1

    def _skip_to_epoch(self, epoch: int) -> None:
        """Advance to a later `epoch`, and drop this worker's unread samples of earlier ones."""
        if epoch <= self.epoch:
            return
        self.skipped += self.leases.skip(epoch - 1)
        if self.pace is not EpochPace.FREE:
            self._empty_passes += epoch - self.epoch
            self._run.skip_to(self._first_step_of(epoch))
        self.epoch = epoch

    def _is_epoch_overtaken(self) -> bool:
        """Return whether to cut this epoch short, because the run has ended or moved past it.

        That happens at a deadline, or if workers with other data are faster.
        """
        if self.pace is EpochPace.FREE or self.unused:
            return False
        has_skipped = self._run.skip()
        end = self._first_step_of(self.epoch + 1)
        self._is_uneven |= has_skipped
        if self.pace is EpochPace.EVEN and not self._run.is_over:
            return False
        return self._run.is_over or self._run.step > end or (has_skipped and self._run.step == end)

    def _has_more_samples(self) -> bool:
        """Return whether this worker has gained more samples since its loader ran out."""
        if self._pass is PassState.OPEN and self.unused > max(1, self._batches_in_step):
            return False  # it is no pass of training
        self._pass = PassState.TRAINING
        self.leases.mark_used(self.unused * self.data.batch_size)
        self.unused = 0
        self.skipped += self.leases.mark_used(LANE)  # a last batch that the loader has dropped
        if self.epoch == self._last_epoch:
            return self._wait_for_samples()
        return self._samples_left(self.epoch) > 0

    def _end_pass(self, batches: int, has_trained: bool) -> None:
        if has_trained:
            self.leases.mark_used(self.unused * self.data.batch_size)
        self.leases.put_back()
        is_complete = not self._samples_left(self.epoch)
        is_limited = (
            not is_complete and self.pace is EpochPace.FREE and batches == self.data.batches
        )
        if not has_trained or is_limited:
            return  # the script has only looked at data, or reads `len(loader)` batches at most
        self.skipped += self.leases.skip(self.epoch)
        self.epoch += 1
        if self.pace is EpochPace.UNEVEN:
            if is_complete:
                self._run.skip_to(self._first_step_of(self.epoch))
            self._skip_to_epoch(
                min(self.epochs, self._run.step * self.epochs // (self._run.planned or 1))
            )

    def _wait_for_samples(self) -> bool:
        """Wait until this worker has samples in the planned epochs. Return False if no worker has
        any, if the run is over, or if nothing changes for long."""
        table: list[m.Lease] = []
        changed_s = longest_step_s = 0.0
        while not self._samples_left(self._last_epoch):
            if self.leases.table != table:
                table = self.leases.table
                changed_s = time.perf_counter()
            is_late = time.perf_counter() > changed_s + PATIENCE_S + 3 * longest_step_s
            if is_late or self._run.is_over or not self.leases.count_unused(self._last_epoch):
                return False
            reports = [each.progress for each in self._run.wait_for_peers().values()]
            longest_step_s = max((each.step_s for each in reports if each), default=0.0)
        return True

    # between two steps

    def on_step(self, step: float) -> float:
        """Mark a step's samples as used, and return how far the run's global step advances.

        The global step reaches the end of the epoch with this worker's last samples.
        """
        batches = self.unused
        self.unused = 0
        if self._pass is PassState.OPEN:
            self._pass = PassState.TRAINING
        self._batches_in_step = self._batches_in_step or batches
        self.leases.mark_used(batches * self.data.batch_size)
        if not batches or self.pace is not EpochPace.UNEVEN:
            return 1.0
        own_steps = 1 + math.ceil(self._samples_left(self.epoch) / self.samples_in_step)
        return max(0.0, self._first_step_of(self.epoch + 1) - step) / own_steps

    def ownership_report(self) -> m.Reading:
        """Return the message that tells peers which worker owns which samples.

        A long list is truncated to the earliest epochs.
        """
        leases = sorted(self.leases.table, key=lambda each: self.leases.locate(each.start))
        told = tuple(leases[: m.MAX_LEASES])
        return m.Reading(
            leases=told, epochs=self.epochs, skipped=self.skipped, first=max(0, self.first)
        )

    def update(self, own: m.Progress, neighbours: Mapping[int, PeerProgress]) -> None:
        """Merge the peers' tables of sample ownership, and rebalance the unread samples."""
        if self.data.lanes > 1:
            rebalance_leases(self.leases, own, neighbours, self._last_epoch)
            self._is_uneven |= any(0 < each.version < USED for each in self.leases.table)

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the sample ownership and the epoch counters, for a checkpoint."""
        return {
            "fingerprint": self.data.fingerprint,
            "table": [[*each] for each in self.leases.table],
            "counts": [
                self.epoch,
                self.epochs,
                self.skipped,
                self._batches_in_step,
                self._empty_passes,
            ],
            "first": self.first,
            "is_uneven": self._is_uneven,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, after `begin`."""
        self.leases.merge(m.Lease(*each) for each in state["table"])
        counts = state["counts"]
        self.epoch, self.epochs, self.skipped, self._batches_in_step, self._empty_passes = counts
        self.first = state["first"]
        self._is_uneven = state["is_uneven"]
