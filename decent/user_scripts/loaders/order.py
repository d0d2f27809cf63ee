"""Draw the batches of a pass from its sampler, in the same order at all workers."""

from collections import deque
from collections.abc import Iterator, Sized
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from torch.utils.data import (
    IterableDataset,
    SubsetRandomSampler,
)

from decent.learning.fingerprint import (
    fingerprint,
    fingerprint_of_attributes,
    fingerprint_of_file_names,
)
from decent.user_scripts.loaders.samplers import (
    SHUFFLING,
    count_indices,
    digest_of_indices,
    reorder_for_worker,
    repeats_every_sample,
)
from decent.user_scripts.loaders.usage import REMEMBERED, LoaderUsage
from decent.user_scripts.random_numbers import (
    TORCH,
    RandomNumbers,
    RandomStream,
    draws_only_at_start,
)

END = object()
"""follows the last batch"""


@dataclass
class EarlierOrders:
    """How the script's passes have begun."""

    first_batches: set[int] = field(default_factory=set)
    """their digests"""
    numbers: dict[int, RandomStream | None] = field(default_factory=dict)
    """those of the first passes' samplers, by the state of torch's generator before them"""


class OrderStage(Enum):
    """Whether a batch has been drawn, and whether this worker has reordered the rest."""

    NEW = auto()
    COMMON = auto()
    REORDERED = auto()


class SampleOrder:
    """The indices of one pass over `loader`. `number` counts the other passes that are open."""

    def __init__(
        self, loader: Any, numbers: RandomNumbers, earlier: EarlierOrders, number: int
    ) -> None:
        self.stage = OrderStage.NEW
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        self.name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self.sampler = getattr(loader, self.name)
        self.draws_once = draws_only_at_start(self.sampler)
        self.chosen: Iterator[Any] = iter(())
        """the sampler's batches"""
        self.drawn = deque[Any]()
        """those of them that the script has not got yet"""
        self._loader = loader
        self._numbers = numbers
        self._earlier = earlier
        self._number = number
        self._stream: RandomStream | None = None
        self._state = TORCH.digest(TORCH.get_state())
        self._is_reseeded = self._state in earlier.numbers and loader.generator is None

    def common_numbers(self, began_at: int) -> AbstractContextManager[None]:
        """Let a block draw the random numbers of this pass, which `began_at` a step."""
        first = self._earlier.numbers
        if self._stream is None and self._is_reseeded:  # the script wants an earlier order again
            self._stream = copy(first[self._state])
        elif self._stream is None:
            self._stream = self._numbers.for_sampler(began_at, self._number, self.is_stream)
            if len(first) < REMEMBERED and self._loader.generator is None:
                first.setdefault(self._state, copy(self._stream))
        if self._stream is None:
            return self._numbers.in_common() if self._is_reseeded else nullcontext()
        return self._numbers.sampling(self._stream)

    def draw(self, source: LoaderUsage, began_at: int, place: tuple[int, int]) -> Any:
        """Return the next batch of indices, or `END`, and note in `source` what it shows.

        If `place` is a rank among several workers, each gets a shuffled pass in another order.
        """
        reorders = self.stage is OrderStage.COMMON and place[1] > 1 and source.is_shuffled
        if reorders:
            self.stage = OrderStage.REORDERED
        may_draw = self.stage is not OrderStage.COMMON or not self.draws_once
        with self.common_numbers(began_at) if may_draw else nullcontext():
            if reorders:
                self.chosen = reorder_for_worker(self.chosen, *place)
            batch = next(self.chosen, END)
        if batch is END:
            return END
        if not source.size:
            source.has_groups = count_indices(batch) > 1 and repeats_every_sample(batch)
            source.size = max(1, count_indices(batch))
        if self.stage is OrderStage.NEW:
            self.stage = OrderStage.COMMON
            digest = digest_of_indices(batch)
            sampler = getattr(self.sampler, "sampler", self.sampler)
            shuffles = isinstance(sampler, SHUFFLING) and getattr(sampler, "shuffle", True)
            source.is_shuffled = shuffles and digest not in self._earlier.first_batches
            self._earlier.first_batches.add(digest)
        self.drawn.append(batch)
        return batch

    def digest_of_data(self, dataset: Any) -> int:
        """Return a digest of the samples of `dataset` that this pass may load."""
        if self.is_stream or not isinstance(dataset, Sized):
            return fingerprint_of_file_names(dataset)
        sampler = getattr(self.sampler, "sampler", self.sampler)
        chosen = sampler.indices if isinstance(sampler, SubsetRandomSampler) else ()
        digests = fingerprint(dataset), fingerprint_of_attributes(dataset)
        return (sum(digests) + fingerprint(sorted(map(int, chosen)))) % 2**48
