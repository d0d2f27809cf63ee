"""One interface for all codes, and the rule that chooses factors.

A method says how many bits it can afford for each value, and `Coder` picks the code. Whether a code
suits shows only in the statistics that come back with its result. If it does not, the piece is
encoded again in the next one: factors, signs, two bits, and last the sparse code. In a real run
that costs a step, so a code that has failed several times in a row is skipped for a while.

A new code needs a `jobs.Code`, its arithmetic in `decent.store`, a branch in `Coder.encode` and in
`Coder.decode`, and a number for `layers` in the messages.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from decent.errors import ProtocolError
from decent.worker import jobs
from decent.worker.codes import dense, factors, sparse
from decent.worker.codes.common import CommonModel
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import LARGEST, UNIT, Coded, Vector, sample_positions
from decent.worker.context import Context
from decent.worker.costs import WorkCosts
from decent.worker.jobs import Code, Difference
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
MOST_SKIPPED = 16
"""A code that does not suit is tried again after at most so many rounds, and so are the zeros."""


class Request(NamedTuple):
    """What a method asks for: about so many `bits` for each value, or with 0 the sparse code."""

    bits: float
    share: float
    """The share of the values that the sparse code may send."""
    limit: int
    """The most bytes in a sparse payload."""
    code: Code | None = None
    """Replaces the code that `bits` stand for."""
    sampled: tuple[int, int] = jobs.Encode.sampled
    sums_reference: bool = False
    set_aside: jobs.SetAside | None = None


class Changes(NamedTuple):
    """A piece's unsent changes after `step` local steps, as far as the host knows them."""

    piece: int
    size: int
    step: int
    request: Request
    job: jobs.Encode
    number: int  # of the job
    ranks: list[int]
    found: Difference

    @property
    def norm(self) -> float:
        return self.found.norm

    @property
    def has_diverged(self) -> bool:
        return not self.norm < LARGEST

    @property
    def common_norm(self) -> float:
        """An estimate of the reference's norm in this piece."""
        integers = self.found.integers[: -1 if self.job.sums_reference else None]
        return UNIT * math.sqrt(self.size * np.mean(np.square(integers, dtype=np.float64)))

    @property
    def positions(self) -> Array:
        """The positions of `found.sample`."""
        return sample_positions(self.size, self.job.sampled[0])

    @property
    def largest(self) -> tuple[Array, Array]:
        """The positions and values that the store has chosen for the sparse code."""
        positions, values = self.found.arrays
        is_used = (positions >= 0) & (values != 0)
        return positions[is_used].astype(np.int64), values[is_used]

    def share_left(self, coded: Coded | None) -> float:
        """Return the share of the squared norm that `coded` does not carry."""
        removed = coded.removed if coded else 0.0
        return min(1.0, max(0.0, 1 - removed / self.norm**2)) if self.norm else 0.0


class Unsuited(Exception):
    """The code of a result does not suit its values. The piece needs the `next_code`."""

    def __init__(self, next_code: Code) -> None:
        self.next_code = next_code


@dataclass
class _PieceCodes:
    """What earlier results have shown about one piece."""

    encoder: factors.FactorEncoder
    may_have_zeros: bool = True
    """Weights that have stayed 0, as in a padding row. One bit would move them."""
    has_zeros: bool = False
    requests: int = 0
    failures: Counter[Code] = field(default_factory=Counter)
    skipped: Counter[Code] = field(default_factory=Counter)


NEXT_CODE = {
    Code.FACTORS: Code.SIGNS,
    Code.SIGNS: Code.TWO_BITS,
    Code.TWO_BITS: Code.LARGEST,
    Code.THIRDS: Code.LARGEST,
}


class Coder:
    """Encodes and decodes changes to the pieces of a model, which consists of these `tensors`.

    Call `divide` first. Without `signs_for_factors`, a piece whose factors do not suit gets the
    sparse code.
    """

    def __init__(
        self, context: Context, slots: Slots, tensors: Tensors, signs_for_factors: bool
    ) -> None:
        is_large = slots.values >= context.limits.dense_from
        self.has_dense_code = is_large and slots.array.dtype == np.float32
        self.has_factors = self.has_dense_code and tensors.are_mostly_wide
        self._context = context
        self._slots = slots
        self._tensors = tensors
        self._next = NEXT_CODE | ({} if signs_for_factors else {Code.FACTORS: Code.LARGEST})

    def divide(self, least_pieces: int, keeps_matrices_whole: bool) -> CommonModel:
        """Return an empty model in integers, whose pieces are encoded from now on."""
        self._model = CommonModel(self._context, self._slots, least_pieces)
        if keeps_matrices_whole:
            self._model.keep_matrices_whole(self._tensors)
        self.blocks = [*map(self._tensors.blocks_in, self._model.spans)]
        self._pieces = [_PieceCodes(factors.FactorEncoder(each)) for each in self.blocks]
        return self._model

    def forget_zeros(self) -> None:
        """Note that the reference has new values."""
        for each in self._pieces:
            each.may_have_zeros = True

    def measure(
        self,
        piece: int,
        request: Request,
        then: Callable[[Changes], None],
        code: Code | None = None,
        on_lost: Callable[[], None] = lambda: None,
    ) -> None:
        """Have the store encode a piece, in the `code` that `Unsuited` names or else the best.

        `then` gets the changes, and passes them to `encode`. If the model is freed first, `on_lost`
        is called instead.
        """
        state = self._pieces[piece]
        code = code or self._first_code(state, request)
        job = jobs.Encode(self._model.number, piece, code, request.sampled, request.share)
        job.sums_reference = request.sums_reference
        job.set_aside = request.set_aside
        ranks = []
        if code is Code.FACTORS:
            ranks = state.encoder.ranks_for(request.bits)
            job.blocks = self.blocks[piece]
            job.bases = state.encoder.bases_for(ranks)
            job.finds_zeros = bool(state.failures[code]) or state.requests % MOST_SKIPPED == 1
        elif code in (Code.SIGNS, Code.TWO_BITS):
            job.finds_zeros = state.may_have_zeros
        size = self._model.size(piece)
        queue = self._context.jobs

        def on_result(found: Difference | None) -> None:
            if found is None:
                on_lost()
            else:
                number = queue.result_number
                then(Changes(piece, size, queue.step, request, job, number, ranks, found))

        queue.add(job, on_result)

    def _first_code(self, state: _PieceCodes, request: Request) -> Code:
        state.requests += 1
        if request.code is not None:
            return request.code
        if not (request.bits and self.has_dense_code):
            return Code.LARGEST
        code = Code.FACTORS
        if request.bits >= 1:
            code = Code.SIGNS if request.bits < 2 else Code.TWO_BITS
        while state.skipped[code] > 0 or (code is Code.SIGNS and state.has_zeros):
            state.skipped[code] -= 1
            code = self._next[code]
        return code

    def encode(self, changes: Changes, unit: float) -> Coded | None:
        """Return finite `changes` in multiples of `unit`, or None if all are smaller.

        Raises Unsuited if they have to be measured again.
        """
        code = changes.job.code
        state = self._pieces[changes.piece]
        if changes.norm < unit:
            return None
        if code is Code.LARGEST:
            limit = changes.request.limit
            return sparse.encode_largest(*changes.largest, changes.size, unit, limit)
        if code is Code.FACTORS:
            coded = self._in_factors(state.encoder, changes, unit)
        else:
            coded = self._in_dense_code(state, changes, unit)
        if coded is None:
            state.skipped[code] = min(MOST_SKIPPED, state.failures[code])
            state.failures[code] += 1
            raise Unsuited(self._next[code])
        state.failures[code] = 0
        return coded

    def _in_dense_code(self, state: _PieceCodes, changes: Changes, unit: float) -> Coded | None:
        code = changes.job.code
        scales, codes, *gains = changes.found.arrays
        if changes.job.finds_zeros:
            state.may_have_zeros = state.has_zeros = changes.found.has_zeros
        payload = dense.payload_of(scales, codes, unit)
        if payload is None:
            return None
        bits = 1 if code is Code.SIGNS else 2
        vector = dense.decode(bits, payload, changes.size)._replace(made_by=changes.number)
        if code is Code.SIGNS:
            removed = dense.removed_by_signs(scales, vector, unit, changes.size)
            is_zero = np.abs(changes.found.sample) < unit
            moved = np.count_nonzero(vector.at(changes.positions[is_zero]))
            if state.has_zeros or moved > dense.MOST_ZEROS * is_zero.size:
                return None
        else:
            removed = float(gains[0].sum())
        if code is not Code.THIRDS and removed <= (1 - dense.MOST_ERROR) * changes.norm**2:
            return None
        return Coded(bits, payload, vector, removed)

    def _in_factors(
        self, encoder: factors.FactorEncoder, changes: Changes, unit: float
    ) -> Coded | None:
        if changes.found.has_zeros or changes.norm >= FACTORS_BELOW:
            return None
        is_first_pass = not encoder.has_directions
        exact = encoder.approximate(changes.found.arrays)
        if is_first_pass:
            raise Unsuited(Code.FACTORS)
        payload, vector, removed = encoder.encode(exact, changes.ranks, unit)
        if payload.size > dense.payload_bytes(changes.size, 1):
            return None  # signs are smaller, as for a piece with only biases
        return Coded(IN_FACTORS, payload, vector, removed)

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
