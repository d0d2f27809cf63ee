"""Sharded aggregation for large runs: one worker, the *collector*, sums each block of the model.

A worker that sends its update to N − 1 peers can give each only that share of its uplink. Instead
it may *propose* its largest changes in each block to that block's collector only. The collector
adds up the proposals, and sends the largest values of the sum to all, as an update of its own. The
rest stays in its sum. So a worker sends and receives two sparse models in a round, for any N.

Workers need not agree on the collectors: any worker passes on whatever is proposed to it. A
collector that dies takes its sums with it, like its own unsent changes.

Proposals are not repeated: losing one loses a little training, but the common model stays the same
everywhere.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes import sparse
from decent.worker.codes.common import UNIT, CommonModel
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
    """A strided shard of the model piece `piece`: every k-th value, starting at `offset`."""

    piece: int
    offset: int


def blocks_per_piece(sizes: Sequence[int], workers: int) -> int:
    """Return into how many blocks to split each model piece, to balance the workers' loads.

    Each block costs two messages in a round, so they are as few as possible.
    """
    for count in range(math.ceil(workers / len(sizes)), workers):
        collectors = np.arange(count * len(sizes)) % workers
        loads = np.bincount(collectors, weights=np.repeat(sizes, count))
        if loads.max() <= MOST_LOAD * loads.mean():
            return count
    return workers


class ModelBlocks:
    """Splits the common model into blocks, so that workers can divide the aggregation."""

    def __init__(self, common: CommonModel, workers: int) -> None:
        sizes = [common.size(piece) for piece in range(len(common.spans))]
        self.per_piece = blocks_per_piece(sizes, workers)
        self._common = common
        self._workers = workers

    def of_piece(self, piece: int) -> list[Stripe]:
        """Return the blocks into which one piece of the model is split."""
        return [Stripe(piece, k) for k in range(min(self.per_piece, self._common.size(piece)))]

    def size(self, block: Stripe) -> int:
        """Return the number of values in a block."""
        return len(range(block.offset, self._common.size(block.piece), self.per_piece))

    def id_of(self, block: Stripe) -> int:
        """Return the id of a block in messages. Lower ids stand for whole pieces of the model."""
        return len(self._common.spans) + block.piece * self.per_piece + block.offset

    def find_by_id(self, number: int) -> Stripe:
        """Return the block that a message names. Raises ProtocolError for an unknown number."""
        pieces = len(self._common.spans)
        block = Stripe(*divmod(number - pieces, self.per_piece))
        if not 0 <= block.piece < pieces:
            raise ProtocolError("malformed update: it names a block that the model does not have")
        return block

    def collector(self, block: Stripe, collectors: Sequence[int]) -> int:
        """Return the worker that aggregates `block`: its owner, or else one of `collectors`."""
        number = self.id_of(block)
        own = number % self._workers
        return own if own in collectors else collectors[number % len(collectors)]

    def decode(self, block: Stripe, layers: Sequence[Layer], payload: Array) -> sparse.SparseVector:
        """Decode a sparse update of `block`. Raises ProtocolError if it is malformed."""
        return sparse.decode(layers, payload, self.size(block))

    def to_piece_indices(self, block: Stripe, vector: sparse.SparseVector) -> sparse.SparseVector:
        """Convert a sparse vector's indices from a block to the model piece that contains it."""
        return vector._replace(positions=vector.positions * self.per_piece + block.offset)

    def start(self, block: Stripe) -> int:
        """Return a block's approximate offset in the model, as if blocks were contiguous."""
        shortest = self._common.size(block.piece) // self.per_piece
        return int(self._common.spans[block.piece].start) + block.offset * shortest


@dataclass
class BlockSum:
    """The accumulated updates of one block that this worker has not broadcast yet."""

    values: Array
    due_s: float
    full_norm: float | None = None
    """its norm after the latest proposal; None until that is needed"""


class BlockSums:
    """Accumulates the workers' updates for the blocks that this worker aggregates."""

    def __init__(self, blocks: ModelBlocks) -> None:
        self.of_block: dict[Stripe, BlockSum] = {}
        """in the order in which they are sent"""
        self._blocks = blocks

    @property
    def due_s(self) -> float:
        """The time at which the next block's accumulated updates are to be broadcast."""
        return next((each.due_s for each in self.of_block.values()), math.inf)

    @property
    def parameter_count(self) -> int:
        """The total number of parameters in the blocks with accumulated updates."""
        return sum(each.values.size for each in self.of_block.values())

    def add(self, block: Stripe, proposal: sparse.SparseVector, now_s: float) -> None:
        """Add a worker's sparse update to the accumulated sum of `block`."""
        if block not in self.of_block:
            self.of_block[block] = BlockSum(np.zeros(self._blocks.size(block), np.float32), now_s)
        total = self.of_block[block]
        total.values[proposal.positions] += proposal.integers * UNIT
        total.full_norm = None

    def subtract(self, block: Stripe, sent: sparse.SparseVector | None, due_s: float) -> None:
        """Subtract what was `sent` from a block's sum, and schedule the remainder for `due_s`."""
        total = self.of_block.pop(block)
        if sent is None:
            return
        total.full_norm = total.full_norm or float(np.linalg.norm(total.values))
        total.values[sent.positions] -= sent.integers * UNIT
        total.due_s = due_s
        if np.linalg.norm(total.values) > REMNANT * total.full_norm:
            self.of_block[block] = total

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {"sums": [[*block, each.values] for block, each in self.of_block.items()]}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""
        for piece, offset, values in state["sums"]:
            self.of_block[Stripe(piece, offset)] = BlockSum(values.copy(), -math.inf)
