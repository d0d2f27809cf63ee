"""What is known of the loaders that a script trains on, and of the parts of their batches."""

from collections.abc import Iterable, Sized
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch.utils.data import (
    DataLoader,
    RandomSampler,
    SequentialSampler,
)

from decent.learning.fingerprint import (
    fingerprint,
)
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.loaders.samplers import width_of
from decent.user_scripts.losses.tracker import LossTracker
from decent.user_scripts.sums.passes import PassSums
from decent.worker.parts.bounds import WHOLE, PartBounds

REMEMBERED = 16
"""loaders that have trained, and parts of each pass"""
LoaderKey = tuple[object, ...]
"""a loader's data, the type of its sampler, and its batch size"""


class Cut(NamedTuple):
    """The `size` of a part, that of its `whole` batch, and its `share` of a full batch.

    It `is_usual` unless the batch is short, or the first of a pass. Neither are those that other
    processes cut from a stream, because a new size reaches them at an uncertain batch.
    """

    size: int = 1
    whole: int = 1
    share: float = 1.0
    is_usual: bool = True
    digest: int = 0
    """of the whole batch's indices, or of a stream's samples"""
    width: int = 1
    """the values in each sample of the part, after padding"""
    bounds: PartBounds = WHOLE


class PassCuts:
    """The cuts of the latest batches of one pass, by the numbers of these batches."""

    def __init__(self) -> None:
        self.given = 0
        """the batches that the script has got"""
        self.first_digest = 0
        self.other_size_at = -1
        """see `LoaderPass.ask_for_other_size`"""
        self.by_number: dict[int, Cut] = {}

    def of(self, number: int) -> Cut:
        return self.by_number.get(number, Cut())

    def on_given(self, batch: Any) -> None:
        """Count the next `batch`, and measure its width."""
        if not self.given:
            self.first_digest = self.of(0).digest
        if cut := self.by_number.get(self.given):
            self.by_number[self.given] = cut._replace(width=width_of(batch, cut.size) or 1)
        self.by_number.pop(self.given - REMEMBERED, None)
        self.given += 1


@dataclass(eq=False)
class LoaderUsage:
    """The observed batch size and usage of a DataLoader, kept even if each epoch recreates it."""

    dataset: Any
    losses: LossTracker
    size: int = 0
    """the samples in its first batch"""
    batches: int = 0
    """in a pass; 0 if that is not known"""
    latest: Cut = field(default_factory=Cut)
    """of the latest step"""
    borne: set[int] = field(default_factory=set)
    """the sizes of the parts of full batches on which the script has made a step"""
    is_shuffled: bool = False
    """whether its latest pass has an order that the script cannot know, and so cannot rely on"""
    has_groups: bool = False
    """whether its first batch has each of its samples several times"""
    modes: set[object] = field(default_factory=set)
    """of the model, at the start of passes that have trained"""
    per_step: int = 0
    """batches; 0 until that is known"""
    first_step: int = 0
    """the batches before its first step"""
    prefetched: int = 0
    """the batches that its own processes load in advance"""
    stand_in: tuple[Any, Cut] | None = None
    """a batch on which the script has made a step while it fast-forwarded"""
    sums: PassSums | None = None
    """None if the script's sums need no care, because its batches are never divided"""

    @property
    def whole_because(self) -> str:
        """Why the script's sums need whole batches; empty if they do not."""
        return self.sums.whole_because if self.sums else ""

    @property
    def prefetched_batches(self) -> int:
        """The number of batches that the script fetches ahead of the step that uses them."""
        return max(0, self.first_step - self.per_step) if self.per_step else 0


class TrainedLoaders:
    """The latest loaders that have trained. `loss` is the value of `work.loss`.

    With `watches_sums`, the script's sums over their passes are completed.
    """

    def __init__(self, loss: str, watches_sums: bool, past: Past) -> None:
        self.by_key: dict[LoaderKey, LoaderUsage] = {}
        self._loss = loss
        self._watches_sums = watches_sums
        self._past = past

    def find(self, loader: DataLoader[Any]) -> tuple[LoaderKey, LoaderUsage]:
        """Return the key of `loader`, and its usage, which is new unless it has trained."""
        sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        # A script may build its data anew for each epoch. Data for tests are rarely shuffled.
        is_shuffled = isinstance(sampler, RandomSampler) and isinstance(loader.dataset, Sized)
        data = fingerprint(loader.dataset) if is_shuffled else id(loader.dataset)
        key = data, type(sampler), getattr(loader.batch_sampler, "batch_size", None)
        source = self.by_key.get(key) or LoaderUsage(loader.dataset, LossTracker(self._loss))
        if self._watches_sums and source.sums is None:
            source.sums = PassSums(self._past, in_order=type(sampler) is SequentialSampler)
        return key, source

    def remember(self, used: Iterable[tuple[LoaderKey, LoaderUsage]]) -> None:
        """Note the loaders that a step has `used`, and forget the oldest."""
        for key, source in used:
            self.by_key[key] = self.by_key.pop(key, source)
        while len(self.by_key) > REMEMBERED:
            del self.by_key[next(iter(self.by_key))]
