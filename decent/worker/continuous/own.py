"""A worker's own changes, where they are not simply its parameters minus the common model.

They are *proposed* to collectors (`stripes`), or held until its peers' changes take their place.
The store counts both as sent when it encodes a piece.

Of a change q that it has sent, a worker keeps only its share w·q. If it gave up the rest at once,
it would fall back until its peers' updates arrive, and make the same steps again. So it *holds* the
rest until half of its peers' updates from about the same time have come, or are overdue.

Workers with different data hold nothing: their own changes are no estimate of their peers'.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from decent.worker.codes.common import CommonModel
from decent.worker.codes.vectors import UNIT, SparseVector, Vector
from decent.worker.continuous.history import StoredUpdate
from decent.worker.jobs import Term
from decent.worker.slots import Array


@dataclass(eq=False)
class HeldUpdate:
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

    @property
    def term(self) -> Term:
        return Term(self.vector, factor=self.factor * UNIT)


class OwnChanges:
    """What one worker has proposed and held."""

    def __init__(self, common: CommonModel) -> None:
        self.proposed: dict[int, tuple[Array, Array]] = {}
        """by piece, the positions and values of this worker's latest proposals"""
        self.held: list[HeldUpdate] = []
        """the oldest first"""
        self._common = common

    def clear(self) -> None:
        """Forget all, because the store does."""
        self.proposed.clear()
        self.held.clear()

    def apply(self, piece: int, terms: Sequence[Term] = ()) -> None:
        """Add `terms` to a piece, and tell the store what is held and proposed there now."""
        held = [each.term for each in self.held if each.piece == piece]
        if piece in self.proposed:
            held.append(Term(SparseVector(*self.proposed[piece]), factor=-1.0))
        self._common.apply(piece, terms, held)

    def subtract_proposed(self, piece: int) -> None:
        """Subtract from the parameters the changes that were last proposed.

        They stay there for a round, about until the collectors' updates come. Otherwise this worker
        would make the same steps again, and training would oscillate.
        """
        if piece in self.proposed:
            vector = SparseVector(*self.proposed.pop(piece))
            self.apply(piece, [Term(vector, factor=-1.0, sent=1.0)])

    def give_up_held(self, until_s: float = math.inf) -> None:
        """Take the held updates that are overdue at `until_s` out of the parameters."""
        while self.held and self.held_until_s <= until_s:
            held = self.held.pop(0)
            self.apply(held.piece, [held.term])

    def drop_held(self) -> None:
        """Leave the held updates in the parameters for good."""
        while self.held:
            self.apply(self.held.pop().piece)

    @property
    def held_until_s(self) -> float:
        return self.held[0].until_s if self.held else math.inf

    def take_replaced(self, piece: int, now_s: float) -> HeldUpdate | None:
        """Count a peer's update of `piece`. Remove and return a held one that waits for no more."""
        held = next((each for each in self.held if each.piece == piece), None)
        if held is None or now_s < held.from_s:
            return None
        held.awaited -= 1
        if held.awaited > 0:
            return None
        self.held.remove(held)
        return held
