"""A store that tests drive by jobs, and the vectors of all codes in plain numpy."""

import math
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from hypothesis import strategies as st

from decent.dynamics import PlainGossip
from decent.schedule import stream
from decent.store import ModelStore, Parameters
from decent.store.workspace import ROW
from decent.worker import Driver, RunSettings, jobs
from decent.worker.codes import dense
from decent.worker.codes.coder import Changes, Coder, Request, Unsuited
from decent.worker.codes.tensors import Block, Shapes, Tensors
from decent.worker.codes.vectors import (
    UNIT,
    Coded,
    DenseVector,
    Factors,
    FactorVector,
    SparseVector,
    Vector,
)
from decent.worker.context import Limits
from decent.worker.jobs import Code, Difference, Term
from decent.worker.setup import make_context
from decent.worker.slots import Array, Slots

REFERENCE = 1
SIZES = st.integers(1, 600) | st.integers(8000, 30_000) | st.sampled_from([ROW, 17 * ROW + 5])
"""Sizes of a piece: within a group, within a row, whole rows, and more than one tile."""
KINDS = "signs", "two bits", "factors", "sparse"


class Bench:
    """A store with one reference of zeros, which has pieces of these `sizes` or else one."""

    def __init__(self, parameters: Array | Parameters, sizes: Sequence[int] = ()) -> None:
        if not isinstance(parameters, Parameters):
            parameters = Parameters.of_array(parameters.copy())
        self.store = ModelStore(parameters)
        ends = accumulate(sizes or [parameters.size], initial=0)
        self.spans = [slice(start, stop) for start, stop in pairwise(ends)]
        self.run(jobs.Create(REFERENCE, self.spans, from_parameters=False))

    def run(self, *waiting: jobs.Job, step: int = 0) -> list[Any]:
        """Run jobs together, and return their results."""
        results = self.store.run_now([*enumerate(waiting, 1)], step, lambda span: nullcontext())
        return [results.get(number) for number in range(1, len(waiting) + 1)]

    def apply(self, *terms: Term, held: Sequence[Term] | None = None) -> None:
        """Add `terms` to the first piece."""
        self.run(jobs.Apply(REFERENCE, 0, terms, held))

    def encode(self, code: Code = Code.VALUES, step: int = 0, **fields: Any) -> Difference:
        """Encode the first piece."""
        found: Difference = self.run(jobs.Encode(REFERENCE, 0, code, **fields), step=step)[0]
        return found

    def integers(self) -> Array:
        pieces = range(len(self.spans))
        return np.concatenate(self.run(*(jobs.ReadIntegers(REFERENCE, each) for each in pieces)))

    def parameters(self) -> Array:
        values: Array = self.run(jobs.Read(slice(0, self.spans[-1].stop)))[0]
        return values


class Sender:
    """Encodes one change after the other of a model with these `shapes`, as a worker does."""

    def __init__(self, shapes: Shapes, dtype: Any = np.float32) -> None:
        size = sum(map(math.prod, shapes))
        self._state = np.zeros((1, size), dtype)
        self._store = ModelStore.of_array(self._state[0])
        context = make_context(0, RunSettings(limits=Limits(dense_from=0)), Driver())
        self._jobs = context.jobs
        slots = Slots(self._state, PlainGossip().system(1, 1), size)
        self.coder = Coder(context, slots, Tensors(shapes), signs_for_factors=True)
        self.coder.divide(1, keeps_matrices_whole=False).clear()

    def measure(self, values: Array, request: Request, code: Code | None = None) -> Changes:
        self._state[0] = values.ravel()
        found: list[Changes] = []
        self.coder.measure(0, request, found.append, code)
        waiting = [*self._jobs.waiting]
        self._jobs.waiting.clear()
        results = self._store.run_now(waiting, 0, lambda span: nullcontext())
        self._jobs.on_results(results, waiting[-1][0], 0)
        return found[0]

    def encode(
        self, values: Array, bits: float, unit: float = UNIT, share: float = 0.03
    ) -> Coded | None:
        """Return the `values` in the first code that suits them."""
        code = None
        while True:
            changes = self.measure(values, Request(bits, share, 1 << 30), code)
            try:
                return self.coder.encode(changes, unit)
            except Unsuited as unsuited:
                code = unsuited.next_code


def unpack(payload: Array, size: int, bits: int) -> Array:
    """Decode a payload of the dense code as the docstring of `dense` describes it."""
    groups = math.ceil(size / 256)
    scales = payload[: 4 * groups].view("<i4").astype(np.int64)
    planes = np.unpackbits(payload[4 * groups :], bitorder="little").reshape(-1, 256, 32)
    codes = planes.transpose(0, 2, 1).reshape(-1, bits, 256)[:groups].astype(np.int64)
    signs = 1 - 2 * codes[:, 0] - codes[:, 1:].sum(axis=1)  # only a faulty peer sets both bits
    return (scales[:, None] * signs).ravel()[:size]


def expand(vector: Vector, size: int, multiple: float = 1.0) -> Array:
    """Return the integers that `multiple` times a vector adds to a reference."""
    if isinstance(vector, DenseVector):
        scales = np.rint(vector.scales * multiple).astype(np.int64)
        ones = np.concatenate([np.ones(len(scales), np.int32), vector.codes])
        return unpack(ones.view(np.uint8), size, vector.bits) * np.repeat(scales, 256)[:size]
    integers = np.zeros(size, np.int64)
    if isinstance(vector, SparseVector):
        integers[vector.positions] = np.rint(vector.integers * multiple)
        return integers
    for block, (scale, weights, left, right) in zip(vector.blocks, vector.factors, strict=True):
        product = (left.T.astype(np.int64) * weights) @ right.astype(np.int64)
        scaled = product.astype(np.float32) * np.float32(scale * multiple)
        integers[block.start : block.start + block.size] = np.rint(scaled).ravel()
    return integers


def any_vector(kind: str, size: int, *seed: int, largest: int = 2**20) -> Vector:
    """Return a random vector of one of the `KINDS`, whose integers are at most about `largest`."""
    random = stream(0, kind, size, *seed)
    if kind == "sparse":
        positions = np.sort(random.choice(size, 1 + size // 30, replace=False))
        return SparseVector(positions, random.integers(-largest, largest, positions.size))
    if kind == "factors":
        return _any_factors(random, size, largest)
    bits = 1 if kind == "signs" else 2
    scales = random.integers(largest, size=dense.groups_in(size)).astype(np.int32)
    words = dense.payload_bytes(size, bits) // 4 - len(scales)
    codes = random.integers(2**32, size=words, dtype=np.uint32)
    if bits == 2:
        codes &= ~((codes & 0xAAAAAAAA) >> 1)  # a zero is not negative
    return DenseVector(bits, scales, codes.view(np.int32))


def _any_factors(random: np.random.Generator, size: int, largest: int) -> FactorVector:
    rows, rest = divmod(size, 97)
    blocks = [each for each in (Block(0, rows, 97), Block(size - rest, 1, rest)) if each.size]
    found = []
    for block in blocks:
        rank = min(block.rows, 6)
        shapes = rank, (rank, block.rows), (rank, block.columns)
        arrays = (random.integers(-127, 128, each).astype(np.int8) for each in shapes)
        found.append(Factors(float(np.float32(largest / (6 * 127**3))), *arrays))
    return FactorVector(blocks, found, largest)


def noise(size: int, *seed: int, dtype: Any = np.float32) -> Array:
    """Return changes with heavy tails, of about the size of a step."""
    return (1e-3 * stream(0, "noise", *seed).standard_t(3, size)).astype(dtype)
