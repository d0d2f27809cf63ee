"""One interface for all codes, and the rule that chooses factors."""

from typing import NamedTuple

from decent.errors import ProtocolError
from decent.worker.codes import dense, factors, sparse
from decent.worker.codes.common import CommonModel, Vector
from decent.worker.codes.dense import Changes
from decent.worker.codes.tensors import Tensors
from decent.worker.costs import WorkCosts, run_here
from decent.worker.slots import Array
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


class Coded(NamedTuple):
    """Changes in some code, which has `left` out this share of their squared norm."""

    layers: m.Layers | int
    payload: Array
    vector: Vector
    left: float


class Coder:
    """Encodes and decodes changes to the pieces of a `model`, which consists of these `tensors`.

    Changes are sent in multiples of a `unit`. An encoder returns None if they need another code.
    """

    def __init__(self, model: CommonModel, tensors: Tensors) -> None:
        self.has_factors = model.run is not None and tensors.are_mostly_wide
        self.blocks = [*map(tensors.blocks_in, model.spans)]
        self._encoders = [
            factors.FactorEncoder(each, model.run or run_here) for each in self.blocks
        ]
        self._model = model

    def in_factors(self, piece: int, changes: Changes, bits: float, unit: float) -> Coded | None:
        """Return factors that take about so many `bits` for each value."""
        if not (self.has_factors and unit < changes.norm < FACTORS_BELOW):
            return None
        encoded = self._encoders[piece].encode(changes.values, bits, unit)
        if encoded is None or encoded[0].size > dense.payload_bytes(changes.values.size, 1):
            return None  # signs are smaller, as for a piece with only biases
        payload, vector, removed = encoded
        return Coded(IN_FACTORS, payload, vector, min(1.0, max(0.0, 1 - removed / changes.norm**2)))

    def in_signs(self, changes: Changes, bits: int, unit: float) -> Coded | None:
        """Return the dense code, in at least so many `bits`."""
        run = self._model.run
        encoded = run and dense.encode_if_suited(changes, bits, unit, run)
        if not encoded:
            return None
        vector, error = encoded
        return Coded(vector.bits, vector.payload, vector, min(1.0, error / changes.norm) ** 2)

    def decode(self, piece: int, layers: m.Layers | int, payload: Array) -> Vector:
        """Decode changes in any code. Raises ProtocolError if they are malformed."""
        if not isinstance(layers, int):
            return sparse.decode(layers, payload, self._model.size(piece))
        if layers == IN_FACTORS and self.has_factors:
            return factors.decode(payload, self.blocks[piece])
        if self._model.run is None:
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
