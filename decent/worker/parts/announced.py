"""The sizes of parts that were announced, and whose announcement counts if two differ."""

from decent.worker.parts.planner import Sizes
from decent.worker.wire.messages import MAX_CLAIMS, Division, Part

NOBODY = 2**32
"""ranks after every worker"""


class Announced:
    """The latest `divisions`. The first has `sizes` from `step` on, and stays if it `is_final`."""

    def __init__(
        self, step: int, sizes: Sizes, author: int = NOBODY, is_final: bool = False
    ) -> None:
        self.divisions = [_division(step, sizes)]
        self.version = 0
        self.author = author
        self.is_final = is_final

    def replace_from(self, step: int, sizes: Sizes, author: int) -> None:
        self._take(self.version + 1, author, _division(step, sizes))

    def hear(self, author: int, part: Part, lead: int) -> None:
        """Take a peer's parts if they are newer. After a split its side has a `lead`, in steps or
        else in workers, and the side that leads keeps its parts."""
        is_newer = (part.version, -author) > (self.version, -self.author)
        if lead < 0:
            self.version = max(self.version, part.version + 1)
        elif lead > 0 or is_newer:
            self._take(part.version, author, *part.divisions)

    def _take(self, version: int, author: int, *divisions: Division) -> None:
        self.version = version
        self.author = author
        earlier = [each for each in self.divisions if each.step < divisions[0].step]
        self.divisions = [*earlier, *divisions][-MAX_CLAIMS:]


def _division(step: int, sizes: Sizes) -> Division:
    return Division(step, tuple(sizes.get(each, 0) for each in range(max(sizes, default=-1) + 1)))
