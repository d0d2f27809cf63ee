"""Keep a worker's own changes in its parameters until its peers' changes take their place.

Of a change q that it has sent, a worker keeps only its share w·q. If it gave up the rest at once,
it would fall back until its peers' updates arrive, and make the same steps again. So it *holds* the
rest until half of its peers' updates from about the same time have come, or are overdue.

Workers with different data hold nothing: their own changes are no estimate of their peers'.
"""

import math
from dataclasses import dataclass

from decent.worker.codes.common import Vector
from decent.worker.continuous.history import StoredUpdate


@dataclass(eq=False)
class HeldPart:
    """An own update, of which `factor` times the `vector` has yet to be added to the parameters.

    It waits for so many `awaited` updates of the same piece, between `from_s` and `until_s`.
    """

    entry: StoredUpdate
    vector: Vector
    factor: float
    from_s: float = -math.inf
    until_s: float = -math.inf
    awaited: int = 0

    @property
    def piece(self) -> int:
        return self.entry.content.piece


class HeldParts:
    """The parts that one worker holds, the oldest first."""

    def __init__(self) -> None:
        self.parts: list[HeldPart] = []

    @property
    def due_s(self) -> float:
        """The time at which the oldest part is overdue."""
        return self.parts[0].until_s if self.parts else math.inf

    def of_piece(self, piece: int) -> list[HeldPart]:
        """Return the parts in one piece of the model."""
        return [part for part in self.parts if part.piece == piece]

    def take_replaced(self, piece: int, now_s: float) -> HeldPart | None:
        """Count a peer's update of `piece`. Remove and return a part that waits for no more."""
        part = next((each for each in self.parts if each.piece == piece), None)
        if part is None or now_s < part.from_s:
            return None
        part.awaited -= 1
        if part.awaited > 0:
            return None
        self.parts.remove(part)
        return part
