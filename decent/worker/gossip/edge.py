"""One end of an edge: what it sends in an exchange, and how it mixes that with the peer's half.

Both ends keep the same vector z, in integers. Q is one of the `codes`: `dense`, or `sparse` where
that does not suit, or on a slow link `factors`. With a the peer's share of the two weights, an
exchange is

    q_i = Q(x_i − z)        x_i += a·(q_j − q_i)        z += (1 − a)·q_i + a·q_j

at worker i, and the same with i and j swapped at worker j. So the weighted sum of the two models
stays, and what was not sent stays in x − z. Each piece of the model has its own exchanges.

z begins as the initial model. If the ends find that their copies differ, as after a restart, both
begin a new *generation* with z = 0. Its first exchanges only move z, until that has reached the
models; mixing before then would add the error of the code for whole parameters. Both ends would
send nearly the same in them, so they take turns. After a break in which the models have moved far
from z, it approaches them in the same way.
"""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import numpy as np

from decent.compat.gossip import edge_in_pieces
from decent.errors import ConfigError, ProtocolError
from decent.worker.codes import dense, sparse
from decent.worker.codes.codecs import Codec
from decent.worker.codes.coder import Coder
from decent.worker.codes.common import LARGEST, UNIT
from decent.worker.codes.compressor import Compressed, describe_large_error
from decent.worker.codes.dense import Changes
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import Coded, SparseVector, Vector
from decent.worker.contacts.history import SAMPLE
from decent.worker.context import Context
from decent.worker.slots import Array, Slots
from decent.worker.wire import messages as m
from decent.worker.wire.frames import largest_frame

PIECES = 32
"""A large model has about so many pieces or more, so that each is mixed soon after it is read."""
RESOLUTION = 2 * UNIT
"""of q, so that half of it is a whole number of z's units"""
SETTLED = 0.95
"""z has reached the models when an exchange leaves this share of the distance, or more"""
SETTLED_IN_THIRDS = 0.6
"""the same for the dense code, where an exchange leaves a third (see `_in_thirds`)"""
FAR = 3.0
"""After a break, z has to approach the models if it is so many times as far away as usual."""
CHECKED = 64
"""the approximate number of values of z that the ends compare in an exchange"""
ERROR_WEIGHT = 0.25
"""of the latest exchange in the mean error of a user's compressor"""


class Half(NamedTuple):
    """What one end contributes to an exchange, as it is sent and decoded."""

    terms: m.Terms
    payload: Array
    vector: Vector


@dataclass
class EdgePiece:
    """The state of one piece of the model on an edge."""

    number: int = 0
    """of the next exchange, or the open one"""
    sent: Half | None = None
    """this end's half of the open exchange"""
    previous: Half | None = None
    """its half of the exchange before, which the peer may not have received"""
    distance: float | None = None
    """from x to z before the latest exchange while z approaches the models, and None afterwards"""
    distances: float = 0.0
    """the sum of ‖x − z‖ over the later exchanges"""
    is_after_break: bool = False


class EdgeModel:
    """The vector z of one edge, and the arithmetic of its exchanges.

    Call `encode` and `mix` only while holding the state's lock. One of the two ends `is_first`.
    """

    def __init__(
        self, context: Context, slots: Slots, is_first: bool, codec: Codec, tensors: Tensors
    ) -> None:
        self._own_code = codec if isinstance(codec, Compressed) else None
        self._is_first = is_first
        self._context = context
        self._slots = slots
        self.coder = Coder(context, slots, tensors)
        if self._own_code:  # which may need as many bytes as the values have
            self.z = self.coder.divide(slots.chunks, self._own_code.takes_tensors)
        else:
            pieces = max(1, min(PIECES, slots.values // context.limits.gossip_piece))
            self.z = self.coder.divide(pieces, self.coder.has_factors)
        self.generation = 0
        self.pieces = [EdgePiece() for _ in self.z.spans]

    def begin_generation(self, generation: int) -> None:
        """Forget z and all exchanges."""
        self.generation = generation
        self.z.clear()
        self.pieces = [EdgePiece(distance=math.inf) for _ in self.z.spans]

    def on_break(self) -> None:
        """Note that the edge has had no exchange for a while."""
        for piece in self.pieces:
            piece.is_after_break = True

    @property
    def is_settled(self) -> bool:
        """Whether z has reached this end's model in all pieces."""
        return all(piece.distance is None for piece in self.pieces)

    def usual_distance(self, piece: int) -> float:
        """Return the root mean square of x − z in a piece, as a mean over its exchanges."""
        state = self.pieces[piece]
        return state.distances / max(1, state.number) / math.sqrt(self.z.size(piece))

    def checksum(self, piece: int) -> int:
        """Return a checksum of z: of all values before the first exchange, later of a sample."""
        values = self.z.pieces[piece]
        if self.pieces[piece].number:
            values = values[:: values.size // CHECKED | 1].astype(np.int64)
        return m.checksum(values)

    def encode(
        self, piece: int, weight: float, may_mix: bool = True, factor_bits: float = 0.0
    ) -> Half | None:
        """Return this end's half of the next exchange, or None if training has diverged.

        With `factor_bits`, it is to be in factors that take so many bits for each value.
        """
        slots = self._slots
        if len(slots.array) > 1:
            for chunk in self.z.chunks[piece]:
                slots.drift(chunk, self._context.time)
        changes = self.z.changes(piece)
        if changes.reach(LARGEST):
            return None
        state = self.pieces[piece]
        if state.is_after_break and changes.norm * state.number > FAR * state.distances:
            state.distance = math.inf
        state.is_after_break = False
        if state.distance is not None:
            changes, state.distance = self._approach(changes, state.distance)
        mixes = may_mix and state.distance is None
        if mixes:
            state.distances += changes.norm
        elif (state.number + piece) % 2 == self._is_first:  # it is the peer's turn
            terms = m.Terms(0, 0.0, mixes, self.checksum(piece))
            return Half(terms, np.zeros(1, np.uint8), _no_change())
        else:
            weight = 1.0
        if mixes and self._own_code:
            return self._own_half(piece, changes, weight, self._own_code)
        coded = None
        if mixes and factor_bits:
            coded = self.coder.encode(piece, changes, factor_bits, RESOLUTION)
        layers, payload, vector, left = coded or self._compress(piece, changes, 1 if mixes else 2)
        return Half(m.Terms(layers, weight, mixes, self.checksum(piece), left), payload, vector)

    def _own_half(
        self, piece: int, changes: Changes, weight: float, code: Compressed
    ) -> Half | None:
        """Return a half in the user's code, or None if its values have diverged."""
        payload = np.zeros(0, np.uint8)
        if changes.norm:
            payload = code.compress(changes.values, self.coder.blocks[piece])
        if payload.nbytes > largest_frame(self._slots.chunk, self._slots.array.dtype):
            raise ConfigError(
                f"the compressor {code.title} has made {payload.nbytes:,} bytes of "
                f"{changes.values.size:,} values",
                remedy="use at most two bits for each value"
                if code.takes_tensors
                else "use fewer bytes than the values have",
            )
        terms = m.Terms(min(1, payload.size), weight, True, self.checksum(piece))
        try:
            half = self.decode(piece, terms, payload if payload.size else np.zeros(1, np.uint8))
        except ProtocolError:
            return None
        assert isinstance(half.vector, SparseVector)
        left = _share_left(changes, half.vector)
        stats = self._context.stats
        stats.compressor_error += ERROR_WEIGHT * (math.sqrt(left) - stats.compressor_error)
        self._context.why_diverging = describe_large_error(code.title, stats.compressor_error)
        return half._replace(terms=msgspec.structs.replace(terms, left=min(1.0, left)))

    def _approach(self, changes: Changes, before: float) -> tuple[Changes, float | None]:
        """Return what to send while z approaches the model, and the new `EdgePiece.distance`."""
        if not self.coder.has_dense_code:
            return changes, changes.norm if changes.norm < SETTLED * before else None
        starts = range(0, changes.values.size, m.GROUP)
        largest = np.maximum.reduceat(np.abs(changes.values), starts)
        distance = float(np.linalg.norm(largest))
        if distance >= SETTLED_IN_THIRDS * before:
            return changes, None
        if largest.max() < dense.LARGEST_SCALE * RESOLUTION:
            changes = _in_thirds(changes.values, largest)
        return changes, distance

    def _compress(self, piece: int, changes: Changes, bits: int) -> Coded[Any]:
        """Return `changes` in the dense code, or else in the sparse one."""
        if coded := self.coder.encode(piece, changes, bits, RESOLUTION):
            return coded
        limit = largest_frame(self._slots.chunk, self._slots.array.dtype)
        share = sparse.density_for_bits(bits)
        largest = self.coder.encode_largest(changes.values, share, RESOLUTION, limit)
        if largest is None:
            return Coded(0, np.zeros(1, np.uint8), _no_change())
        return largest._replace(left=min(1.0, _share_left(changes, largest.vector)))

    def decode(self, piece: int, terms: m.Terms, payload: Array) -> Half:
        """Decode a half of an exchange. Raises ProtocolError if it is malformed."""
        payload = payload.copy()  # its memory may belong to a socket
        if not terms.layers:
            return Half(terms, payload, _no_change())
        if not isinstance(terms.layers, int):
            if max(layer.magnitude for layer in terms.layers) * RESOLUTION > LARGEST:
                raise ProtocolError("malformed exchange: a value is too large")
        elif terms.mixes and self._own_code:
            values = self._own_code.expand(payload, self.z.size(piece), self.coder.blocks[piece])
            return Half(terms, payload, _in_integers(values))
        return Half(terms, payload, self.coder.decode(piece, terms.layers, payload))

    def squared_distance(self, piece: int, ours: Half, theirs: Half) -> float:
        """Estimate ‖q_i − q_j‖² from a sample. It lacks what the code has left out."""
        size = self.z.size(piece)
        stride = size // SAMPLE | 1
        difference = _sample(ours.vector, size, stride) - _sample(theirs.vector, size, stride)
        return size * float(np.mean(np.square(difference, dtype=float)))

    def mix(self, piece: int, ours: Half, theirs: Half) -> tuple[Vector, Vector]:
        """Complete an exchange. Return what the two halves have added to z, ours first."""
        total = ours.terms.weight + theirs.terms.weight
        own_share = ours.terms.weight / total if total else 0.5
        peer_share = theirs.terms.weight / total if total else 0.5
        given = ours.vector.scaled(2 * own_share)
        taken = theirs.vector.scaled(2 * peer_share)
        mixes = ours.terms.mixes and theirs.terms.mixes
        factor = -peer_share * RESOLUTION
        if mixes and self._slots.system.mix.tolist() == [0.5]:
            self.z.receive(piece, taken, ours.vector, factor, 2 * own_share)
        else:
            self.z.add(piece, given)
            self.z.add(piece, taken)
            if mixes:
                self._mix_all_slots(piece, taken, ours.vector, factor)
        state = self.pieces[piece]
        state.number += 1
        state.sent = None
        state.previous = ours
        return given, taken

    def _mix_all_slots(self, piece: int, taken: Vector, own: Vector, factor: float) -> None:
        """Move each state vector by its share of `taken`, and of `factor` times `own`."""
        slots = self._slots
        mix = slots.system.mix.tolist()
        moved = np.zeros(self.z.size(piece), slots.array.dtype)
        taken.add_to(moved, UNIT)
        own.add_to(moved, factor)
        time = self._context.time
        for chunk, where in slots.slices_within(self.z.chunks[piece]):
            change = moved[where]
            slots.drift(chunk, time)
            for slot, coefficient in zip(slots.system.slots, mix, strict=True):
                values = slots.read(chunk, slot) + 2 * coefficient * change
                slots.overwrite(chunk, time, slot, values)

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint. Arrays are not copied."""
        pieces = [
            [each.number, _stored(each.sent), _stored(each.previous), each.distance, each.distances]
            for each in self.pieces
        ]
        return {"generation": self.generation, "z": self.z.pieces, "pieces": pieces}

    def restore(self, state: dict[str, Any]) -> None:
        self.generation = state["generation"]
        if not state["z"]:  # the edge had not begun
            self.z.set_pieces([])
            return
        state = edge_in_pieces(state, self.z.spans)
        self.z.set_pieces(list(state["z"]))
        for piece, (number, *stored, distance, distances) in enumerate(state["pieces"]):
            sent, previous = (
                each and self.decode(piece, msgspec.convert(each[0], m.Terms), each[1])
                for each in stored
            )
            self.pieces[piece] = EdgePiece(number, sent, previous, distance, distances)


def _in_thirds(values: Array, largest: Array) -> Changes:
    """Round `values` for the code of two bits, so that a third of each group's `largest` is left.

    The code's own scale suits the mass of the values. The largest would need dozens of exchanges.
    """
    scales = np.repeat(np.maximum(2 / 3 * largest, RESOLUTION), m.GROUP)[: values.size]
    return Changes.of(np.clip(np.rint(values / scales), -1, 1) * scales)


def _share_left(changes: Changes, sent: SparseVector) -> float:
    """Return the share of the squared norm of `changes` that `sent` does not carry."""
    values = sent.integers * RESOLUTION
    carried = float(values @ (2 * changes.values[sent.positions] - values))
    return max(0.0, 1 - carried / changes.norm**2) if changes.norm else 0.0


def _sample(vector: Vector, size: int, stride: int) -> Array:
    """Return every `stride`-th value of a half."""
    if not isinstance(vector, SparseVector):
        return vector.sample(0, stride, RESOLUTION)
    values = np.zeros(-(-size // stride))
    is_seen = vector.positions % stride == 0
    values[vector.positions[is_seen] // stride] = RESOLUTION * vector.integers[is_seen]
    return values


def _in_integers(values: Array) -> SparseVector:
    if not np.abs(values).max() < LARGEST:
        raise ProtocolError("malformed exchange: a value is too large")
    positions = np.flatnonzero(values)
    return SparseVector(positions, np.rint(values[positions] / RESOLUTION).astype(np.int64))


def _stored(half: Half | None) -> list[Any] | None:
    return None if half is None else [msgspec.to_builtins(half.terms), half.payload]


def _no_change() -> SparseVector:
    return SparseVector(np.zeros(0, np.int64), np.zeros(0, np.int64))
