"""A worker's own changes, where they are not simply its parameters minus the common model.

They are *set aside* while drift is corrected (`drift`), *proposed* to collectors (`stripes`), or
held until its peers' changes take their place.

Of a change q that it has sent, a worker keeps only its share w·q. If it gave up the rest at once,
it would fall back until its peers' updates arrive, and make the same steps again. So it *holds* the
rest until half of its peers' updates from about the same time have come, or are overdue.

Workers with different data hold nothing: their own changes are no estimate of their peers'.
"""

import math
from dataclasses import dataclass

from decent.worker.codes.common import UNIT, CommonModel
from decent.worker.codes.dense import Changes
from decent.worker.codes.vectors import Vector
from decent.worker.continuous.drift import ErrorFeedback
from decent.worker.continuous.history import StoredUpdate
from decent.worker.slots import Array, Slots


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


class OwnChanges:
    """What one worker has set aside, proposed and held."""

    def __init__(self, common: CommonModel, slots: Slots) -> None:
        self.aside: dict[int, ErrorFeedback] = {}
        """by piece, changes of this worker that are not in its parameters"""
        self.proposed: dict[int, tuple[Array, Array]] = {}
        """by piece, the positions and values of this worker's latest proposals"""
        self.held: list[HeldUpdate] = []
        """the oldest first"""
        self._common = common
        self._slots = slots

    def clear(self) -> None:
        self.aside.clear()
        self.proposed.clear()
        self.held.clear()

    def unsent(self, piece: int) -> Changes:
        """Return the changes in a piece that this worker has yet to send."""
        changes = self._common.changes(piece)
        held = [each for each in self.held if each.piece == piece]
        if not (held or piece in self.aside or piece in self.proposed):
            return changes
        difference = changes.values
        if piece in self.aside:
            difference += self.aside[piece].total
        if piece in self.proposed:
            positions, values = self.proposed[piece]
            difference[positions] -= values
        for each in held:
            each.vector.add_to(difference, each.factor * UNIT)
        return Changes.of(difference, changes.common_norm, changes.has_zeros)

    def subtract_proposed(self, piece: int) -> None:
        """Subtract from the parameters the changes that were last proposed.

        They stay there for a round, about until the collectors' updates come. Otherwise this worker
        would make the same steps again, and training would oscillate.
        """
        if piece in self.proposed:
            positions, values = self.proposed.pop(piece)
            self._slots.add_sparse(positions + self._common.spans[piece].start, -values)

    def set_aside(self, piece: int, aside: ErrorFeedback | None, cut: Array | float = 0.0) -> None:
        """Replace the error-feedback buffer of a piece with `aside`.

        The old buffer is added back to the parameters, and the new one is subtracted. The
        changes `cut` are subtracted permanently.
        """
        before = self.aside.pop(piece, None)
        if before is None and aside is None:
            return
        values = self._slots.array[0, self._common.spans[piece]] - cut
        if before is not None:
            values += before.total
        if aside is not None:
            values -= aside.total
            self.aside[piece] = aside
        self._slots.assign(self._common.chunks[piece], values)

    def return_sent(self, piece: int, sent: Vector, unit: float) -> None:
        """Move unit·sent from a piece's error-feedback buffer back to the parameters."""
        sent.add_to(self.aside[piece].unsent, -unit)
        self._common.add_to_parameters(piece, sent, unit)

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
