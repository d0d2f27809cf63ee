"""Choose how the workers share the steps of a script, from what its first step has shown."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

from torch import nn

from decent.runtime.attached.loaders import LoaderUsage
from decent.runtime.attached.losses.batch_norm import LEAST_FOR_FLAT_NORM, LEAST_FOR_NORM

FINE = 4
"""With so many accumulated batches for each worker, these are divided in any case."""
COUPLED = "the loss compares the samples of a batch with each other"
UNCLEAR = (
    "decent cannot tell how each term of the loss grows with the batch (if all are means over "
    "samples, or all are sums, use --set work.loss=mean or sum)"
)
CONTRACT = (
    "Steps, schedules, evaluations and files stay as alone. Printed training losses and accuracies "
    "cover only this worker's samples, as under DDP: a sum that is divided by the size of the data "
    "set shows about 1/{workers} of its value"
)
SMALLER = "use 1/{workers} of the batch size with as many steps, or else 1/{workers} of the steps"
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
    """the batches of a step, if it can leave some out (see `ScriptTraining.own_batches`)"""
    prefers_batch: bool = False
    """whether the script can notice that"""
    can_skip: bool = False
    """whether it can leave all of them out, and can stop the training"""
    kept: dict[str, Any] = field(default_factory=dict)
    """objects for decent's checkpoints"""
    named: dict[str, Any] = field(default_factory=dict)
    """objects whose states a worker takes over when it catches up (see `handover`)"""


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
            contract = CONTRACT.format(workers=workers)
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
    if accumulated < 2 or has_groups or (prefers_batch and len(sources) != 1):
        return by_batch
    pieces = by_batch.items // by_batch.least
    is_finer = accumulated >= min(pieces, FINE * workers)
    if by_batch.way is SplitMode.NOTHING or (is_finer and (pieces < workers or not prefers_batch)):
        return StepSplit(SplitMode.ACCUMULATION, accumulated)
    return by_batch


def why_loss_needs_whole(sources: Sequence[LoaderUsage]) -> str:
    """Explain why a loss on these `sources` needs whole batches; empty if none does."""
    if any(each.losses.couples_samples for each in sources):
        return COUPLED
    return UNCLEAR if any(each.losses.is_unclear for each in sources) else ""


def _choose_batch_split(sources: Sequence[LoaderUsage], has_batch_norm: bool) -> StepSplit:
    if not sources:
        return whole_batches("the script's batches do not come from a DataLoader", SMALLER)
    size = min(each.size for each in sources)
    if size < 2:
        return whole_batches("a step has only one sample", f"{FEWER_STEPS}, or use a larger batch")
    if any(each.has_groups for each in sources):
        return whole_batches("a batch has groups of equal samples")
    if because := why_loss_needs_whole(sources):
        return whole_batches(because)
    least = LEAST_FOR_NORM if has_batch_norm else 1
    if has_batch_norm and any(each.losses.has_flat_norm for each in sources):
        least = LEAST_FOR_FLAT_NORM
    if size < 2 * least:
        return whole_batches(f"a part of a batch of {size} samples is too small for batch norm")
    return StepSplit(SplitMode.BATCH, size, least)
