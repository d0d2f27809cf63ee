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
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import numpy as np

from decent.compat.gossip import edge_in_pieces
from decent.errors import ConfigError, ProtocolError
from decent.worker.codes import sparse
from decent.worker.codes.codecs import Codec
from decent.worker.codes.coder import Changes, Coder, Request, Unsuited
from decent.worker.codes.compressor import Compressed, describe_large_error
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import (
    LARGEST,
    UNIT,
    Coded,
    SparseVector,
    Vector,
    sample_positions,
)
from decent.worker.context import Context
from decent.worker.jobs import SAMPLED_PARAMETERS, Code, Term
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
"""the same for the dense code, where an exchange leaves a third (see `Code.THIRDS`)"""
FAR = 3.0
"""After a break, z has to approach the models if it is so many times as far away as usual."""
ERROR_WEIGHT = 0.25
"""of the latest exchange in the mean error of a user's compressor"""
NO_PAYLOAD = np.zeros(1, np.uint8)


class Half(NamedTuple):
    """What one end contributes to an exchange, as it is sent and decoded."""

    terms: m.Terms
    payload: Array
    vector: Vector


class Draft(NamedTuple):
    """A half that the peer has not seen, so it may still be dropped. It lacks its weight."""

    half: Half
    norm: float
    """of x − z"""
    distance: float | None
    """the next `EdgePiece.distance`"""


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
    """The vector z of one edge, and the arithmetic of its exchanges. One end `is_first`."""

    def __init__(
        self, context: Context, slots: Slots, is_first: bool, codec: Codec, tensors: Tensors
    ) -> None:
        self._own_code = codec if isinstance(codec, Compressed) else None
        self._is_first = is_first
        self._context = context
        self._slots = slots
        self.coder = Coder(context, slots, tensors, signs_for_factors=True)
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
        self.coder.forget_zeros()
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

    def encode(
        self,
        piece: int,
        may_mix: bool,
        factor_bits: float,
        then: Callable[[Draft], None],
        is_probe: bool = False,
    ) -> None:
        """Have the store encode this end's half of the next exchange, and give it to `then`.

        With `factor_bits`, it is to be in factors that take so many bits for each value, or in the
        sparse code if it `is_probe`. `then` is not called if a new generation has begun, or if
        training has diverged.
        """
        slots = self._slots
        if len(slots.array) > 1:
            for chunk in self.z.chunks[piece]:
                slots.drift(chunk, self._context.time)
        state = self.pieces[piece]

        def measure(may_settle: bool = True, code: Code | None = None) -> None:
            request = self._request_for(state, may_mix, factor_bits)
            if is_probe and request.bits < 1:
                request = request._replace(bits=0, share=sparse.density_for_bits(request.bits))
            self.coder.measure(piece, request, lambda changes: finish(changes, may_settle), code)

        def finish(changes: Changes, may_settle: bool) -> None:
            if self.pieces[piece] is not state:
                return
            if changes.has_diverged:
                self._context.fail_diverged()
                return
            distance = state.distance and self._distance_of(changes)
            if self._changes_stage(state, changes, distance, may_settle):
                measure(may_settle=False)
                return
            try:
                half = self._half_of(changes, mixes=may_mix and distance is None)
            except Unsuited as unsuited:
                measure(False, unsuited.next_code)
            except ProtocolError:  # a user's compressor has returned huge values
                self._context.fail_diverged()
            else:
                then(Draft(half, changes.norm, distance))

        measure()

    def _request_for(self, state: EdgePiece, may_mix: bool, factor_bits: float) -> Request:
        mixes = may_mix and state.distance is None
        code = None
        if mixes and self._own_code:
            code = Code.VALUES
        elif state.distance is not None and self.coder.has_dense_code:
            code = Code.THIRDS
        bits = (self.coder.has_factors and factor_bits) or 1 if mixes else 2
        share = sparse.density_for_bits(1 if mixes else 2)
        limit = largest_frame(self._slots.chunk, self._slots.array.dtype)
        return Request(bits, share, limit, code, sums_reference=not state.number)

    def _distance_of(self, changes: Changes) -> float:
        """Return how far z has yet to go. For thirds, the largest value of each group counts."""
        if changes.job.code is Code.THIRDS:
            return max(UNIT, 1.5 * float(np.linalg.norm(changes.found.arrays[0])))
        return max(UNIT, changes.norm)

    def _changes_stage(
        self, state: EdgePiece, changes: Changes, distance: float | None, may_settle: bool
    ) -> bool:
        """Let z begin or cease to approach the models. Return whether it does either."""
        is_after_break = state.is_after_break
        state.is_after_break = False
        is_far = is_after_break and changes.norm * state.number > FAR * state.distances
        if is_far:
            was_settled = state.distance is None
            state.distance = math.inf
            return was_settled
        if distance is None or state.distance is None or not may_settle:
            return False
        settled = SETTLED_IN_THIRDS if self.coder.has_dense_code else SETTLED
        if distance >= settled * state.distance:
            state.distance = None
        return state.distance is None

    def _half_of(self, changes: Changes, mixes: bool) -> Half:
        """Return the half for `changes`. Raises Unsuited if they need another code."""
        piece = changes.piece
        check = m.checksum(changes.found.integers.astype(np.int64))
        is_turn = mixes or (self.pieces[piece].number + piece) % 2 != self._is_first
        coded = None
        if changes.job.code is Code.VALUES:
            coded = self._in_own_code(changes)
        elif is_turn:
            coded = self.coder.encode(changes, RESOLUTION)
        weight = float(is_turn)
        if coded is None:
            return Half(m.Terms(0, weight, mixes, check), NO_PAYLOAD, SparseVector.zeros())
        terms = m.Terms(coded.layers, weight, mixes, check, changes.share_left(coded))
        return Half(terms, coded.payload, coded.vector)

    def _in_own_code(self, changes: Changes) -> Coded | None:
        """Return `changes` in the user's code. Raises ProtocolError if that has huge values."""
        code = self._own_code
        assert code is not None
        [values] = changes.found.arrays
        blocks = self.coder.blocks[changes.piece]
        payload = code.compress(values, blocks) if changes.norm else np.zeros(0, np.uint8)
        if payload.nbytes > changes.request.limit:
            raise ConfigError(
                f"the compressor {code.title} has made {payload.nbytes:,} bytes of "
                f"{values.size:,} values",
                remedy="use at most two bits for each value"
                if code.takes_tensors
                else "use fewer bytes than the values have",
            )
        vector = SparseVector.zeros()
        if payload.size:
            vector = _in_integers(code.expand(payload, values.size, blocks))
        sent = vector.integers * RESOLUTION
        removed = float(sent @ (2 * values[vector.positions] - sent))
        error = math.sqrt(max(0.0, 1 - removed / changes.norm**2)) if changes.norm else 0.0
        stats = self._context.stats
        stats.compressor_error += ERROR_WEIGHT * (error - stats.compressor_error)
        self._context.why_diverging = describe_large_error(code.title, stats.compressor_error)
        return Coded(1, payload, vector, removed) if payload.size else None

    def commit(self, piece: int, draft: Draft, weight: float, reached: int) -> Half:
        """Make a `draft` this end's half of the open exchange. It counts with `weight`."""
        state = self.pieces[piece]
        terms = msgspec.structs.replace(draft.half.terms, reached=reached)
        state.distance = draft.distance
        if terms.mixes:
            terms = msgspec.structs.replace(terms, weight=weight)
            state.distances += draft.norm
        state.sent = draft.half._replace(terms=terms)
        return state.sent

    def decode(self, piece: int, terms: m.Terms, payload: Array) -> Half:
        """Decode a half of an exchange. Raises ProtocolError if it is malformed."""
        if not terms.layers:
            return Half(terms, payload, SparseVector.zeros())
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
        positions = sample_positions(size, SAMPLED_PARAMETERS)
        difference = RESOLUTION * (ours.vector.at(positions) - theirs.vector.at(positions))
        return size * float(np.mean(np.square(difference)))

    def mix(self, piece: int, ours: Half, theirs: Half) -> tuple[Term, Term]:
        """Complete an exchange. Return what the two halves add, ours first."""
        total = ours.terms.weight + theirs.terms.weight
        own_share = ours.terms.weight / total if total else 0.5
        peer_share = theirs.terms.weight / total if total else 0.5
        mix = self._slots.system.mix
        moved = 2 * peer_share * RESOLUTION if ours.terms.mixes and theirs.terms.mixes else 0.0
        factor = moved * float(mix[0])
        given = Term(ours.vector, 2 * own_share, -factor)
        taken = Term(theirs.vector, 2 * peer_share, factor)
        self.z.apply(piece, [taken, given])
        if moved and len(mix) > 1:
            positions = np.arange(self.z.size(piece))
            self._mix_other_slots(
                piece, moved * (theirs.vector.at(positions) - ours.vector.at(positions))
            )
        state = self.pieces[piece]
        state.number += 1
        state.sent = None
        state.previous = ours
        return given, taken

    def _mix_other_slots(self, piece: int, difference: Array) -> None:
        """Move the slots by their shares of `difference`, as far as the parameters' has not."""
        slots = self._slots
        system = slots.system
        shares = system.mix - system.mix[0] * system.inverse[:, 0]
        time = self._context.time
        for chunk, where in slots.slices_within(self.z.chunks[piece]):
            slots.drift(chunk, time)
            for slot, share in zip(system.slots[1:], shares[1:], strict=True):
                values = slots.read(chunk, slot) + share * difference[where]
                slots.overwrite(chunk, time, slot, values.astype(slots.array.dtype))

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint. Arrays are not copied."""
        pieces = [
            [each.number, _stored(each.sent), _stored(each.previous), each.distance, each.distances]
            for each in self.pieces
        ]
        return {"generation": self.generation, "z": self.z.read_now(), "pieces": pieces}

    def restore(self, state: dict[str, Any]) -> None:
        self.generation = state["generation"]
        if not state["z"]:  # the edge had not begun
            self.z.free()
            return
        state = edge_in_pieces(state, self.z.spans)
        self.z.restore(state["z"])
        for piece, (number, *stored, distance, distances) in enumerate(state["pieces"]):
            sent, previous = (
                each and self.decode(piece, msgspec.convert(each[0], m.Terms), each[1])
                for each in stored
            )
            self.pieces[piece] = EdgePiece(number, sent, previous, distance, distances)


def _in_integers(values: Array) -> SparseVector:
    if not np.abs(values).max() < LARGEST:
        raise ProtocolError("malformed exchange: a value is too large")
    positions = np.flatnonzero(values)
    return SparseVector(positions, np.rint(values[positions] / RESOLUTION).astype(np.int64))


def _stored(half: Half | None) -> list[Any] | None:
    return None if half is None else [msgspec.to_builtins(half.terms), half.payload]
