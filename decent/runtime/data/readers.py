"""Where a script is in its data, so that a restarted worker continues there.

`decent.shard` returns loaders and streams that have a `Reader`. At each `Gossip.step()`, `Readers`
records how many batches of which epoch have been read by then. This is part of every checkpoint.
After a restart the script runs again from its first line, and iterates over its loader from the
first epoch on. The first pass then continues in the epoch and at the batch where training stopped.
If the planned number of steps is known, passes after the last of them are empty: they are as many
as there were complete ones before the restart.

Only passes during which `Gossip.step()` is called count as training. Others, such as an evaluation,
always read all data.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn

from decent.runtime.data.division import EpochDivision


class DataPosition(NamedTuple):
    """A position in a loader or stream: the epoch, and the batches of it that were trained on."""

    epoch: int
    batches: int
    """how many batches of this epoch have led to steps"""
    evaluating: bool = False
    """whether the epoch began with the model in evaluation mode"""


@dataclass(eq=False)
class DataPass:
    """One iteration over the data, from its first batch on."""

    epoch: int
    batches: int
    evaluating: bool
    read_at: int = 0
    """the number of batches that all readers together had read with the latest one"""


@dataclass(frozen=True)
class DataShard:
    """This worker's shard of a data set: `own` of its `samples` samples.

    A loader of `decent.shard` also has a `reader` and a `batch_size`.
    """

    samples: int
    own: int
    fingerprint: int
    reader: Reader | None = None
    batch_size: int = 1

    @property
    def position(self) -> DataPosition | None:
        """The epoch and batch that training has reached in this shard; None if unknown."""
        return None if self.reader is None else self.reader.position

    def read(self) -> int:
        """Return the samples that were read for training; 0 if that is not known."""
        position = self.position or DataPosition(0, 0)
        return position.epoch * self.own + position.batches * self.batch_size


class Readers:
    """Tracks the positions of all sharded loaders and streams, in the order of their creation."""

    def __init__(self) -> None:
        self.steps = 0
        """local steps so far"""
        self.batches = 0
        """batches that all readers together have read"""
        self.begun = 0
        """local steps that were done before this process began"""
        self.shares: list[DataShard] = []
        """all data with a length that `decent.shard` has divided"""
        self.divisions: list[EpochDivision] = []
        """of the loaders whose epochs can be divided by speed"""
        self.before_pass: Callable[[EpochDivision], None] = lambda division: None
        """is called before such a loader is read for training"""
        self._readers: list[Reader] = []
        self._model: nn.Module | None = None
        self._planned: int | None = None
        self._positions: list[DataPosition | None] = []
        """the positions at which the readers continue after a restart"""

    def add(self, length: Callable[[], int | None]) -> Reader:
        """Create a position tracker for a loader; `length` returns its batches per epoch."""
        reader = Reader(self, length)
        self._readers.append(reader)
        self._restore_position(len(self._readers) - 1)
        return reader

    def begin(
        self,
        model: nn.Module,
        steps: int,
        planned: int | None,
        positions: list[Any] | None = None,
    ) -> None:
        """Begin training after `steps` local steps, and continue at `positions` after a restart."""
        self._model = model
        self.steps = steps
        self.begun = steps
        self._planned = planned
        for division in self.divisions:  # an earlier training of the script may have used it
            division.reset()
        self._positions = [
            None if each is None else DataPosition(*each) for each in positions or []
        ]
        for number in range(len(self._readers)):
            self._restore_position(number)

    def _restore_position(self, number: int) -> None:
        if number < len(self._positions):
            self._readers[number].restore(self._positions[number])

    def end(self) -> None:
        """Note that training has ended, so that loaders no longer resume or skip batches."""
        self._model = None
        self._positions = []
        for reader in self._readers:
            reader.restore(None)
        for division in self.divisions:
            division.end()

    def step(self, steps: int) -> None:
        """Record what has been read for a local step; `steps` were done in total."""
        self.steps = steps
        current = [(reader, each) for reader in self._readers for each in reader.passes]
        latest = max((each.read_at for _, each in current), default=0)
        for reader, each in current:
            if reader.trains or each.read_at == latest:
                reader.position = DataPosition(each.epoch, each.batches, each.evaluating)
                reader.continues = False

    def training_share(self) -> DataShard | None:
        """Return the data shard that the script trains on; in doubt, that of the largest set."""
        return max(self.shares, key=lambda each: (bool(each.position), each.samples), default=None)

    def positions(self) -> list[Any]:
        """Return the position of each reader; None for those that are not used for training."""
        return [None if each.position is None else [*each.position] for each in self._readers]

    @property
    def is_training(self) -> bool:
        """Whether training has begun, and has not ended."""
        return self._model is not None

    @property
    def is_evaluating(self) -> bool:
        """Whether the script evaluates the model now, as far as one can see."""
        return self._model is not None and not (torch.is_grad_enabled() and self._model.training)

    @property
    def is_training_done(self) -> bool:
        """Whether this process was restarted, and all planned steps are done."""
        return bool(
            self.is_training and self.begun and self._planned and self.steps >= self._planned
        )


class Reader:
    """The position in the data of one loader or stream.

    `length` returns the number of batches in an epoch, or None if it is unknown. For a stream that
    is not read by a loader of `decent.shard`, a batch is one item.
    """

    def __init__(self, readers: Readers, length: Callable[[], int | None]) -> None:
        self.number = 0
        """the next epoch, as the script counts them"""
        self.passes: list[DataPass] = []
        """those that have not ended"""
        self.position: DataPosition | None = None
        """where training was at the latest step"""
        self.trains = False
        """whether batches are read between steps"""
        self.continues = False
        """whether the next pass continues at `position`"""
        self.is_training_pass = False
        """whether the latest pass that has begun may be one of training"""
        self._readers = readers
        self.length = length
        self._shift = 0
        """what to add to the script's number of an epoch, because it counts from the first again"""
        self._before: int | None = None
        """how many passes were complete when this process began; None: not known yet"""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, because copies in other processes do not track the training position."""
        return type(None), ()

    def restore(self, position: DataPosition | None) -> None:
        """Make the next training iteration resume at the saved `position`."""
        self.continues = position is not None
        if position is not None:
            self.position = position
            self.trains = True
            self._before = position.epoch + (
                self._readers.is_training_done or self._is_epoch_complete()
            )

    def epoch(self, number: int) -> int:
        """Return the epoch to read when the script begins the one with this `number`."""
        if self.continues and self.position is not None:
            self._shift = self.position.epoch + self._is_epoch_complete() - number
        return number + self._shift

    def before_pass(self, division: EpochDivision) -> None:
        """Notify the run's progress tracker that a loader is about to start a training epoch."""
        self._readers.before_pass(division)

    def _is_epoch_complete(self) -> bool:
        """Return whether the epoch at `position` has been read to its end, as far as is known."""
        length = self.length()
        return self.position is not None and length is not None and self.position.batches >= length

    def read(self, batches: Callable[[int, int], Iterator[Any]]) -> Iterator[Any]:
        """Yield the batches of the next epoch.

        `batches(epoch, skipped)` returns the batches of an epoch without the first ones.
        """
        number = self.number
        self.number += 1
        evaluating = self._readers.is_evaluating
        is_evaluation = evaluating and not (self.position and self.position.evaluating)
        self.is_training_pass = self._readers.is_training and not is_evaluation
        if is_evaluation:
            yield from batches(self.epoch(number), 0)
            return
        if self._is_pass_beyond_plan():
            return
        epoch = self.epoch(number)
        skipped = 0
        if self.continues and self.position is not None and not self._is_epoch_complete():
            skipped = self.position.batches
        current = DataPass(epoch, skipped, evaluating)
        self.passes.append(current)
        try:
            yield from self._count_batches(current, batches(epoch, skipped))
            if skipped and current.batches == skipped:  # a stream had been read to its end
                self._shift += 1
                self._before = (self._before or 0) + 1
                current.epoch += 1
                current.batches = 0
                yield from self._count_batches(current, batches(current.epoch, 0))
        finally:
            self.passes.remove(current)

    def _count_batches(self, current: DataPass, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield `batches` and count them, until all planned steps are done after a restart."""
        readers = self._readers
        for batch in batches:
            readers.batches += 1
            current.read_at = readers.batches
            current.batches += 1
            steps = readers.steps
            yield batch
            if readers.steps > steps:
                self.trains = True
                if readers.is_training_done:
                    return

    def _is_pass_beyond_plan(self) -> bool:
        """Return whether a pass that begins now comes after the last planned step.

        Later ones do not: they are as many as the script had completed before the restart.
        """
        readers = self._readers
        if not (self.trains and readers.is_training_done):
            return False
        if self._before is None:  # the worker has no checkpoint, and its steps are a neighbour's
            self._before = readers.begun // (self.length() or readers.begun)
        self._before -= 1
        return self._before >= 0
