"""Sharded aggregation for large runs: one worker, the *collector*, sums each stripe of the model.

A worker that sends its update to N − 1 peers can give each only that share of its uplink. Instead
it may *propose* its largest changes in each stripe to that stripe's collector only. The collector
adds up the proposals, and sends the largest values of the sum to all, as an update of its own. The
rest stays in its sum. So a worker sends and receives two sparse models in a round, for any N.

Workers need not agree on the collectors: any worker passes on whatever is proposed to it. A
collector that dies takes its sums with it, like its own unsent changes.

Proposals are not repeated: losing one loses a little training, but the common model stays the same
everywhere.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes import sparse
from decent.worker.codes.common import CommonModel
from decent.worker.codes.vectors import UNIT, SparseVector
from decent.worker.slots import Array
from decent.worker.wire.messages import Layer

LEAST_COLLECTORS = 12
"""With fewer collectors, the delay of a second hop costs more than the denser updates bring."""
ENOUGH_SHARE = 0.02
"""A worker that can send all peers this share of its values in a round needs no collectors."""
MOST_LOAD = 1.25
"""The maximum ratio of the values that one worker collects to the mean over all workers."""
REMNANT = 1e-3
"""A sum is forgotten when this share of it is left, and nothing more was proposed."""


class Stripe(NamedTuple):
    """Every k-th value of a `piece`, starting at `offset`."""

    piece: int
    offset: int


def stripes_per_piece(sizes: Sequence[int], workers: int) -> int:
    """Return into how many stripes to split each model piece, to balance the workers' loads.

    Each stripe costs two messages in a round, so they are as few as possible.
    """
    for count in range(math.ceil(workers / len(sizes)), workers):
        collectors = np.arange(count * len(sizes)) % workers
        loads = np.bincount(collectors, weights=np.repeat(sizes, count))
        if loads.max() <= MOST_LOAD * loads.mean():
            return count
    return workers


@dataclass
class StripeSum:
    """The proposals for one stripe that this worker has not broadcast yet."""

    values: Array
    due_s: float
    full_norm: float | None = None
    """its norm after the latest proposal; None until that is needed"""


class Stripes:
    """The stripes of the common model, and the sums of those that this worker collects."""

    def __init__(self, common: CommonModel, workers: int) -> None:
        sizes = [common.size(piece) for piece in range(len(common.spans))]
        self.per_piece = stripes_per_piece(sizes, workers)
        self.sums: dict[Stripe, StripeSum] = {}
        """in the order in which they are sent"""
        self._common = common
        self._workers = workers

    def of_piece(self, piece: int) -> list[Stripe]:
        return [Stripe(piece, k) for k in range(min(self.per_piece, self._common.size(piece)))]

    def size(self, stripe: Stripe) -> int:
        return len(range(stripe.offset, self._common.size(stripe.piece), self.per_piece))

    def id_of(self, stripe: Stripe) -> int:
        """Return the id of a stripe in messages. Lower ids stand for whole pieces of the model."""
        return len(self._common.spans) + stripe.piece * self.per_piece + stripe.offset

    def find_by_id(self, number: int) -> Stripe:
        """Return the stripe that a message names. Raises ProtocolError for an unknown number."""
        pieces = len(self._common.spans)
        stripe = Stripe(*divmod(number - pieces, self.per_piece))
        if not 0 <= stripe.piece < pieces:
            raise ProtocolError("malformed update: it names a stripe that the model does not have")
        return stripe

    def collector(self, stripe: Stripe, collectors: Sequence[int]) -> int:
        """Return the worker that collects `stripe`: its owner, or else one of `collectors`."""
        number = self.id_of(stripe)
        own = number % self._workers
        return own if own in collectors else collectors[number % len(collectors)]

    def decode(self, stripe: Stripe, layers: Sequence[Layer], payload: Array) -> SparseVector:
        """Decode a sparse update of `stripe`. Raises ProtocolError if it is malformed."""
        return sparse.decode(layers, payload, self.size(stripe))

    def to_piece_indices(self, stripe: Stripe, vector: SparseVector) -> SparseVector:
        return vector._replace(positions=vector.positions * self.per_piece + stripe.offset)

    def start(self, stripe: Stripe) -> int:
        """Return a stripe's approximate offset in the model, as if stripes were contiguous."""
        shortest = self._common.size(stripe.piece) // self.per_piece
        return int(self._common.spans[stripe.piece].start) + stripe.offset * shortest

    @property
    def due_s(self) -> float:
        return next((each.due_s for each in self.sums.values()), math.inf)

    def add(self, stripe: Stripe, proposal: SparseVector, now_s: float) -> None:
        if stripe not in self.sums:
            self.sums[stripe] = StripeSum(np.zeros(self.size(stripe), np.float32), now_s)
        total = self.sums[stripe]
        total.values[proposal.positions] += proposal.integers * UNIT
        total.full_norm = None

    def subtract(self, stripe: Stripe, sent: SparseVector | None, due_s: float) -> None:
        """Subtract what was `sent` from a stripe's sum, and schedule the remainder for `due_s`."""
        total = self.sums.pop(stripe)
        if sent is None:
            return
        total.full_norm = total.full_norm or float(np.linalg.norm(total.values))
        total.values[sent.positions] -= sent.integers * UNIT
        total.due_s = due_s
        if np.linalg.norm(total.values) > REMNANT * total.full_norm:
            self.sums[stripe] = total
