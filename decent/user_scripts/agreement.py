"""Check that the workers of a script do the same job: its size, samples, rate and last step."""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping

from decent.errors import ConfigError, DataDiffer
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Job, PartStage, StepFacts

NAMES = "batch size", "number of batches in a step", "number of steps"
"""of the first fields of a `Job`"""
REMEMBERED = 1024
"""steps by which a peer may lag, and still be compared"""
SAME_FOR = 16
"""steps for which whole batches may be the same, apart from those that were loaded in advance"""
OTHER_BATCH = "the workers get different batches at the same step"
SEED_THE_ORDER = "give the loader's order a fixed seed that does not depend on the rank"
DATA_UNSEEN = (
    "decent cannot compare the workers' training sets. If the script splits a list of files, "
    "sort that list first"
)
SAME_BATCH = (
    "the workers train on the same samples, so the further ones do not help. Shuffle the data with "
    "a DataLoader, or with the global generator of torch, NumPy or random"
)
OTHER_RATE = (
    "the script has set different learning rates at the workers, perhaps from their own training "
    "losses. All use that of the worker that has trained longest"
)
ENDED_EARLY = (
    "the script of worker {worker} has ended after {step} steps, perhaps because it stops early by "
    "its own training loss. The others take over its part"
)
OTHER_NUMBERS = (
    "the workers have drawn different random numbers between two passes. They now get a common "
    "seed after each pass, so later draws differ from those alone"
)


class StepAgreement:
    """Compares the steps of worker `me` with those that its peers report."""

    def __init__(self, me: int) -> None:
        self.latest: StepFacts | None = None
        self.rate_factor = 1.0
        """turns this worker's learning rate into that of the eldest worker"""
        self.has_same_batches = False
        """whether the latest batch that was compared is the peer's too"""
        self.diverged = set[int]()
        """the positions in `StepFacts.numbers` that have differed"""
        self._me = me
        self._own: dict[int, StepFacts] = {}
        self._heard: dict[int, int] = {}  # each peer's latest step
        self._waiting = defaultdict[int, deque[StepFacts]](lambda: deque(maxlen=REMEMBERED))
        self._wrong_since: dict[int, int] = {}  # the first step of a peer's run of wrong batches
        self._widest: dict[int, int] = {}  # of all parts that were compared, by step

    @property
    def padding(self) -> float:
        """How many times as wide as this worker's parts the recent whole batches would be."""
        own = sum(self._own[step].width for step in self._widest)
        return sum(self._widest.values()) / own if own else 1.0

    def record(self, facts: StepFacts) -> None:
        """Remember a step of this worker."""
        self.latest = facts
        self._own[facts.step] = facts
        if len(self._own) > REMEMBERED:
            oldest = next(iter(self._own))
            del self._own[oldest]
            self._widest.pop(oldest, None)

    def compare(
        self, peers: Mapping[int, PeerPosition], is_whole: bool, ahead: int, since: int = 0
    ) -> list[str]:
        """Return the differences in steps that both this worker and a peer have made by now.

        Loaders choose their samples so many steps `ahead`. See `Tenure` for `since`.
        """
        found = []
        first = eldest(self._me, since, {k: each for k, each in peers.items() if each.trains})
        for worker, (_, part, _) in peers.items():
            has_stopped = self.latest and 0 < part.last_step < self.latest.step
            if has_stopped and worker != eldest(self._me, since, peers):
                found.append(ENDED_EARLY.format(worker=worker, step=part.last_step))
            waiting = self._waiting[worker]
            if part.is_whole != is_whole:
                waiting.clear()
            elif part.facts and part.facts.step != self._heard.get(worker):
                self._heard[worker] = part.facts.step
                waiting.append(part.facts)
            while waiting and self.latest and waiting[0].step <= self.latest.step:
                theirs = waiting.popleft()
                if ours := self._own.get(theirs.step):
                    found += self._compare_batches(worker, ours, theirs, is_whole, ahead)
                    found += self._compare_numbers(ours, theirs)
                    if not is_whole:
                        found += self._compare_rates(ours, theirs, follows=worker == first)
                        widest = self._widest.get(ours.step, ours.width)
                        self._widest[ours.step] = max(widest, theirs.width)
        return found

    def _compare_batches(
        self, worker: int, ours: StepFacts, theirs: StepFacts, is_whole: bool, ahead: int
    ) -> list[str]:
        if not (ours.batch and theirs.batch):
            return []
        self.has_same_batches = ours.batch == theirs.batch
        if self.has_same_batches != is_whole:
            self._wrong_since.pop(worker, None)
            return []
        steps = ours.step - self._wrong_since.setdefault(worker, ours.step)
        if is_whole:
            return [SAME_BATCH] if steps >= SAME_FOR + ahead else []
        return [OTHER_BATCH] if steps else []

    def _compare_numbers(self, ours: StepFacts, theirs: StepFacts) -> list[str]:
        differing = {k for k, each in enumerate(ours.numbers) if each != theirs.numbers[k]}
        self.diverged |= differing
        return [OTHER_NUMBERS] if differing else []

    def _compare_rates(self, ours: StepFacts, theirs: StepFacts, follows: bool) -> list[str]:
        is_same = math.isclose(ours.rate, theirs.rate, rel_tol=0.01)
        if follows:
            self.rate_factor = theirs.rate / ours.rate if ours.rate and theirs.rate else 1.0
        return [] if is_same else [OTHER_RATE]


def check_jobs(me: int, own: Job, others: Mapping[int, Job]) -> None:
    """Raise ConfigError, with both values, if another worker's job differs from the `own`."""
    for worker, job in others.items():
        for name, ours, theirs in zip(NAMES, own, job, strict=False):
            if ours and theirs and ours != theirs:
                raise ConfigError(
                    f"the {name} is {ours} at worker {me}, but {theirs} at worker {worker}, so "
                    "they would save different models",
                    remedy="give all machines the same settings, and turn off any automatic choice "
                    "of the batch size. decent gives a smaller card a smaller part by itself",
                )


def check_data(me: int, own: Job, others: Mapping[int, Job]) -> None:
    """Raise DataDiffer if another worker's training set differs from the `own`."""
    for worker, job in others.items():
        if own.data and job.data and own.data != job.data:
            raise DataDiffer(
                f"workers {min(me, worker)} and {max(me, worker)} have different training sets, so "
                "each might train on the other's validation samples",
                remedy="sort lists of files, as in sorted(os.listdir(…)), give random splits a "
                "fixed seed, and do not split by the rank. If the data are meant to differ, use "
                "--private",
            )


def has_other_first_batch(own: Job, others: Iterable[Job]) -> bool:
    """Return whether a worker has begun with other samples. One with a smaller batch restarts."""
    digests = {each.first_batch for each in others if each.batch_size == own.batch_size}
    return bool(own.first_batch and digests - {0, own.first_batch})


def eldest(me: int, since: int, peers: Mapping[int, PeerPosition]) -> int:
    """Return the worker that has kept up with the run longest; of several, the lowest number."""
    return min([(since, me), *((each.part.tenure.since, k) for k, each in peers.items())])[1]


def has_eldest_ended(me: int, since: int, step: int, peers: Mapping[int, PeerPosition]) -> bool:
    """Return whether the script of the `eldest` worker has ended its training before `step`."""
    first = peers.get(eldest(me, since, peers))
    return first is not None and first.part.stage is PartStage.ENDED and first.step < step


def describe_unequal_ends(workers: Mapping[int, PeerPosition]) -> str:
    """Return a warning if one worker's script has ended before another's; else an empty text."""
    ended = [(each.step, k) for k, each in workers.items() if each.part.stage is PartStage.ENDED]
    last, later = max((each.step, k) for k, each in workers.items())
    first, earlier = min(ended, default=(last, later))
    if first == last:
        return ""
    return (
        f"the script ended after {first} steps at worker {earlier}, but worker {later} made "
        "more, so they may have saved different models. The merged one is in the run folder. "
        "Give all machines the same settings, and let early stopping watch a validation loss"
    )
