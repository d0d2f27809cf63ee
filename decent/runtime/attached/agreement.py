"""Check that the workers which divide the steps of a script do the same job."""

from __future__ import annotations

from collections.abc import Mapping

from decent.errors import ConfigError
from decent.worker.parts.positions import PeerProgress
from decent.worker.wire.messages import Job, PartStage

NAMES = "batch size", "number of batches in a step", "number of steps"
"""of the fields of a `Job`"""


def check_jobs(me: int, own: Job, others: Mapping[int, Job]) -> None:
    """Raise ConfigError, with both values, if another worker's job differs from the `own`."""
    for worker, job in others.items():
        for name, ours, theirs in zip(NAMES, own, job, strict=True):
            if ours and theirs and ours != theirs:
                raise ConfigError(
                    f"the {name} is {ours} at worker {me}, but {theirs} at worker {worker}, so "
                    "they would save different models",
                    remedy="give all machines the same settings, and turn off any automatic choice "
                    "of the batch size. decent gives a smaller card a smaller part by itself",
                )


def has_first_worker_ended(me: int, step: int, peers: Mapping[int, PeerProgress]) -> bool:
    """Return whether the script of the run's first worker has ended its training before `step`."""
    first = peers.get(min([me, *peers]))
    return first is not None and first.part.stage is PartStage.ENDED and first.step < step


def describe_unequal_ends(workers: Mapping[int, PeerProgress]) -> str:
    """Return a warning if one worker's script has ended before another's; else an empty text."""
    ended = [(each.step, k) for k, each in workers.items() if each.part.stage is PartStage.ENDED]
    last, later = max((each.step, k) for k, each in workers.items())
    first, earlier = min(ended, default=(last, later))
    if first == last:
        return ""
    return (
        f"the script ended after {first} steps at worker {earlier}, but worker {later} made "
        f"{last}, so they may have saved different models. The merged one is in the run folder. "
        "Check that all machines have the same settings"
    )
