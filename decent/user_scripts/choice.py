"""Choose how the workers share the steps of a script, from what its first step has shown."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from decent.user_scripts.loaders.usage import LoaderUsage
from decent.user_scripts.losses.batch_norm import LEAST_FOR_FLAT_NORM, LEAST_FOR_NORM

FINE = 4
"""With so many accumulated batches for each worker, these are divided in any case."""
COUPLED = "the loss compares the samples of a batch with each other"
UNCLEAR = (
    "decent cannot tell how each term of the loss grows with the batch (if all are means over "
    "samples, or all are sums, use --set work.loss=mean or sum)"
)
CONTRACT = "Training metrics are estimated from this worker's samples"
SMALLER = "use 1/{workers} of the batch size with as many steps, or else 1/{workers} of the steps"
STATE_LOSS = "add --set work.loss=mean if the loss is a mean over independent samples"
WITHOUT_SUM = (
    "remove that, or add --set work.batches=parts if it may cover only this worker's samples"
)
FEWER_STEPS = "train for fewer steps: each one now has {workers} times the samples"


@dataclass
class FrameworkInfo:
    """The models and step counts that a framework, such as Lightning, reports before training."""

    name: str = "the script's optimizer"
    models: list[nn.Module] = field(default_factory=list)
    planned: int | None = None
    first_step: int | None = None
    """that of a checkpoint which it has loaded"""
    accumulated: int = 1
    """the batches of a step, if it can leave some out (see `StepShare.own_batches`)"""
    prefers_batch: bool = False
    """whether the script can notice that"""
    can_skip: bool = False
    """whether it can leave all of them out, and can stop the training"""
    kept: dict[str, Any] = field(default_factory=dict)
    """objects for decent's checkpoints"""
    named: dict[str, Any] = field(default_factory=dict)
    """objects whose states a worker takes over when it fast-forwards (see `handover`)"""
    best_models: Callable[[], list[Path]] = list
    """returns the files of its best model, which it does not save while it fast-forwards"""
    scaler: Any = None
    """the GradScaler that was used last"""


class SplitMode(Enum):
    """What the workers split in a training step: accumulated batches, one batch, or nothing."""

    ACCUMULATION = "the batches that each step accumulates"
    BATCH = "the samples of each batch"
    NOTHING = "nothing"


class StepSplit(NamedTuple):
    """The decision on how workers split each training step, and into how many samples or batches.

    A worker takes at least `least` items. If nothing is divided, `because` is the reason, and
    `remedy` the advice for the user.
    """

    way: SplitMode
    items: int = 1
    least: int = 1
    because: str = ""
    remedy: str = FEWER_STEPS

    def describe(self, workers: int) -> str:
        """Explain to the user how the steps are divided, or why they are not."""
        if self.way is not SplitMode.NOTHING:
            contract = CONTRACT
            if self.least >= LEAST_FOR_NORM:
                contract += ". Batch norm sees only these samples too"
            return f"the workers divide {self.way.value} ({self.items}). {contract}"
        return (
            f"the steps are not divided, because {self.because}. Each worker takes whole batches, "
            "so the run takes as long as alone. To end sooner, "
            + self.remedy.format(workers=workers)
        )


def whole_batches(because: str, remedy: str = FEWER_STEPS) -> StepSplit:
    """Return the `StepSplit` that every worker takes whole batches, for the reason `because`."""
    return StepSplit(SplitMode.NOTHING, because=because, remedy=remedy)


OWN_DATA = whole_batches("each site trains on its own data")
"""for a run of sites, in which the user expects nothing else"""


def choose_step_split(
    sources: Sequence[LoaderUsage],
    accumulated: int,
    has_batch_norm: bool,
    workers: int,
    prefers_batch: bool = False,
) -> StepSplit:
    """Decide whether workers split each batch, the accumulated batches, or nothing.

    A framework can leave out some of the step's `accumulated` batches; with `prefers_batch`, only
    those of a single loader, and only if batches are too small.
    """
    by_batch = _choose_batch_split(sources, has_batch_norm)
    has_groups = any(each.has_groups for each in sources)
    adds_batches = any(each.sums and each.sums.adds_batches for each in sources)
    if accumulated > 1 and adds_batches and by_batch.way is SplitMode.NOTHING:
        return whole_batches(f"{by_batch.because}, and the script adds up its losses", WITHOUT_SUM)
    is_counted = adds_batches or any(each.whole_because for each in sources)
    if accumulated < 2 or has_groups or is_counted or (prefers_batch and len(sources) != 1):
        return by_batch
    parts = by_batch.items // by_batch.least
    is_finer = accumulated >= min(parts, FINE * workers)
    if by_batch.way is SplitMode.NOTHING or (is_finer and (parts < workers or not prefers_batch)):
        return StepSplit(SplitMode.ACCUMULATION, accumulated)
    return by_batch


def why_whole(sources: Sequence[LoaderUsage]) -> StepSplit | None:
    """Return whole batches if a loss or a sum on these `sources` needs them; otherwise None."""
    if any(each.losses.couples_samples for each in sources):
        return whole_batches(COUPLED)
    if any(each.losses.is_compiled for each in sources):
        return whole_batches("the loss is compiled, and might compare samples", STATE_LOSS)
    if any(each.losses.is_unclear for each in sources):
        return whole_batches(UNCLEAR)
    because = next((each.whole_because for each in sources if each.whole_because), "")
    return whole_batches(because, WITHOUT_SUM) if because else None


def _choose_batch_split(sources: Sequence[LoaderUsage], has_batch_norm: bool) -> StepSplit:
    if not sources:
        return whole_batches("the script's batches do not come from a DataLoader", SMALLER)
    size = min(each.size for each in sources)
    if size < 2:
        return whole_batches("a step has only one sample", f"{FEWER_STEPS}, or use a larger batch")
    if any(each.has_groups for each in sources):
        return whole_batches("a batch has groups of equal samples")
    if needed := why_whole(sources):
        return needed
    least = LEAST_FOR_NORM if has_batch_norm else 1
    if has_batch_norm and any(each.losses.has_flat_norm for each in sources):
        least = LEAST_FOR_FLAT_NORM
    if size < 2 * least:
        return whole_batches(f"a part of a batch of {size} samples is too small for batch norm")
    return StepSplit(SplitMode.BATCH, size, least)
