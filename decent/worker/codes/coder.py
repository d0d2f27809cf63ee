"""One interface for all codes, and the rule that chooses factors.

A method says how many bits it can afford for each value, and `Coder` picks the code. So a new one
needs a branch in `Coder.encode` and in `Coder.decode`, and a number for `layers` in the messages.
"""

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes import dense, factors, sparse
from decent.worker.codes.common import CommonModel
from decent.worker.codes.dense import Changes
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import Coded, FullVector, SparseVector, Vector
from decent.worker.context import Context
from decent.worker.costs import WorkCosts, run_here
from decent.worker.slots import Array, Slots
from decent.worker.wire import messages as m

IN_FACTORS = 3
"""the `layers` of a message in that code"""
FACTORS_BELOW = 1e4
"""A larger distance could overflow while it is factored."""
LEAST_BITS, MOST_BITS = 0.01, 0.5
"""that factors take for each value"""
RANK_WORK = 0.5
"""A processor that limits the rounds spends at most this share of their fixed cost on the rank."""
SOONER = 2.0
"""A round in factors carries less than one in signs, so it has to be so many times as short."""


class Coder:
    """Encodes and decodes changes to the pieces of a model, which consists of these `tensors`.

    Call `divide` first. Changes are sent in multiples of a `unit`.
    """

    def __init__(self, context: Context, slots: Slots, tensors: Tensors) -> None:
        is_large = slots.values >= context.limits.dense_from
        self.has_dense_code = is_large and slots.array.dtype == np.float32
        self.has_factors = self.has_dense_code and tensors.are_mostly_wide
        self._context = context
        self._slots = slots
        self._tensors = tensors

    def divide(self, least_pieces: int, keeps_matrices_whole: bool) -> CommonModel:
        """Return an empty model in integers, whose pieces are encoded from now on."""
        run = self._context.run_loop if self.has_dense_code else None
        self._model = CommonModel(self._slots, run, least_pieces)
        if keeps_matrices_whole:
            self._model.keep_matrices_whole(self._tensors)
        self.blocks = [*map(self._tensors.blocks_in, self._model.spans)]
        self._encoders = [factors.FactorEncoder(each, run or run_here) for each in self.blocks]
        return self._model

    def encode(
        self, piece: int, changes: Changes, bits: float, unit: float
    ) -> Coded[FullVector] | None:
        """Encode all values, in about so many `bits` each. Return None if no such code suits."""
        if bits < 1:
            return self._in_factors(piece, changes, bits, unit)
        run = self._model.run
        encoded = run and dense.encode_if_suited(changes, int(bits), unit, run)
        if not encoded:
            return None
        vector, error = encoded
        return Coded(vector.bits, vector.payload, vector, min(1.0, error / changes.norm) ** 2)

    def _in_factors(
        self, piece: int, changes: Changes, bits: float, unit: float
    ) -> Coded[FullVector] | None:
        if not (self.has_factors and unit < changes.norm < FACTORS_BELOW):
            return None
        encoded = self._encoders[piece].encode(changes.values, bits, unit)
        if encoded is None or encoded[0].size > dense.payload_bytes(changes.values.size, 1):
            return None  # signs are smaller, as for a piece with only biases
        payload, vector, removed = encoded
        return Coded(IN_FACTORS, payload, vector, min(1.0, max(0.0, 1 - removed / changes.norm**2)))

    def encode_largest(
        self, values: Array, share: float, unit: float, limit: int
    ) -> Coded[SparseVector] | None:
        """Encode this `share` of the values, or fewer, in at most `limit` bytes; None for zeros."""
        coded = sparse.encode(values, share, unit)
        while coded is not None and coded.payload.nbytes > limit:
            share /= 2
            coded = sparse.encode(values, share, unit)
        return coded

    def decode(self, piece: int, layers: m.Layers | int, payload: Array) -> Vector:
        """Decode changes in any code. Raises ProtocolError if they are malformed."""
        if not isinstance(layers, int):
            return sparse.decode(layers, payload, self._model.size(piece))
        if layers == IN_FACTORS and self.has_factors:
            return factors.decode(payload, self.blocks[piece])
        if not self.has_dense_code:
            raise ProtocolError("malformed update: this model has no dense code")
        return dense.decode(layers, payload, self._model.size(piece))


def bits_of_factors(signs_s: float, least_s: float, costs: WorkCosts, values: float) -> float:
    """Return the bits that a round in factors may take for each value; 0 to send signs.

    A round in signs would take `signs_s` on the link, and no round is shorter than `least_s`. In
    one round, the processor works as for an exchange of so many `values`.
    """
    if signs_s <= SOONER * least_s:
        return 0.0
    fixed_s, bit_s = values * costs.factors_s, values * costs.factor_bit_s
    bits = least_s / signs_s
    if fixed_s + bits * bit_s > least_s:  # the processor sets the pace, and the rank fills the link
        bits = fixed_s / max(signs_s - bit_s, bit_s / RANK_WORK)
    bits = min(MOST_BITS, max(LEAST_BITS, bits))
    return bits if signs_s > SOONER * (fixed_s + bits * bit_s) else 0.0
