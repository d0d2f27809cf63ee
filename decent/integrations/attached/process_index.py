"""Let `process_index == 0` hold only in a machine's main process, without sharding anything.

To Accelerate and the Trainer, each worker is the only process. Scripts use its index in two ways:
to do something once, and to pick their share of the data. An index of 1 would serve the first, but
`data[index::processes]` would then lose samples. So the other workers get a 0 that is unequal to 0.
"""

from __future__ import annotations

from decent.runtime.attached.hooks import override_unless_main
from decent.runtime.attached.main_process import has_main_died
from decent.runtime.attached.script import ScriptObserver


class OtherIndex(int):
    """Counts as 0 in arithmetic, slices and texts, but as above 0 in comparisons and conditions."""

    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OtherIndex)

    def __ne__(self, other: object) -> bool:
        return not isinstance(other, OtherIndex)

    def __gt__(self, other: int) -> bool:
        return other <= 0

    def __le__(self, other: int) -> bool:
        return other > 0

    def __bool__(self) -> bool:
        return True

    def __reduce__(self) -> tuple[type, tuple[int]]:
        return int, (0,)


class OneProcess(int):
    """The number of processes, for which `sample % processes == index` holds for every sample."""

    def __rmod__(self, other: int) -> int:
        return OtherIndex() if isinstance(other, int) else NotImplemented

    def __reduce__(self) -> tuple[type, tuple[int]]:
        return int, (1,)


def override_indices(script: ScriptObserver, kind: type, count: str) -> None:
    """Replace the process indices of `kind`, and its property `count`, the number of processes."""
    for name in ("process_index", "local_process_index"):
        override_unless_main(script, kind, name, OtherIndex(), has_main_died)
    override_unless_main(script, kind, count, OneProcess(1), has_main_died)
