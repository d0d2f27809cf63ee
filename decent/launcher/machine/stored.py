"""The checkpoints that a machine could resume from, and the choice among them.

Checkpoints of several workers are consistent if they cover the same *cut* (see
`worker.checkpoint`).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from decent.worker import CheckpointSpan

Spans = Mapping[int, Sequence[tuple[int, int]]]
"""the checkpoints of some workers, by worker; the oldest first. Each is a `CheckpointSpan`"""


@dataclass(frozen=True)
class StoredCheckpoints:
    """The recent checkpoints of the workers in a run folder.

    `step` is the run's step at the newest checkpoint, and `run` is the name in run.json. They
    belong to the script's training `phase`.
    """

    run: str = ""
    spans: Spans = field(default_factory=dict)
    step: int = 0
    phase: int = 1

    @property
    def newest_cut(self) -> int:
        """The sequence number (cut) of the newest checkpoint; 0 if there is none."""
        return max((spans[-1][1] for spans in self.spans.values()), default=0)


def checkpoints_in_cut(spans: Spans, cut: int) -> dict[int, CheckpointSpan]:
    """Return each worker's checkpoint in the consistent snapshot number `cut`, if it has one."""
    return {
        worker: CheckpointSpan(since, last)
        for worker, own in spans.items()
        for since, last in own
        if since < cut <= last
    }


def best_cut(own: Spans, others: Iterable[Spans] = ()) -> int:
    """Return the number of the consistent snapshot from which the most workers can resume.

    It has to include the furthest worker in `own`, so that stopped workers never set the run back.
    """
    furthest = {0: max(own.values(), key=lambda spans: spans[-1][1])}
    machines = [own, *others]
    cuts = {cut for machine in machines for spans in machine.values() for _, cut in spans}

    def rank(cut: int) -> tuple[int, int]:
        return sum(len(checkpoints_in_cut(machine, cut)) for machine in machines), cut

    return max((cut for cut in cuts if checkpoints_in_cut(furthest, cut)), key=rank)
