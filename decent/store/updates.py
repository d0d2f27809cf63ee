"""Add the vectors of messages to a reference and to the parameters.

All devices have to compute the same integers. Signs need only integer arithmetic. The products of
factors are exact in float32, whatever the order of their sums, and their operands are exact even in
bfloat16, so no setting of the precision changes them.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent.store.parameters import Parameters
from decent.store.reference import INT32, Reference
from decent.store.workspace import ROW, padded
from decent.worker.codes.vectors import UNIT, DenseVector, Factors, FactorVector, SparseVector
from decent.worker.jobs import Term
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

EXACT_IN_BFLOAT16 = 256
"""bfloat16 has all integers up to this one."""
LOW_BITS = 0x55555555
"""The lower bit of each pair of bits in a word."""
FOR_REFERENCE, FURTHER = 0, 1
"""The two sums of an update: what the reference gets, and what the parameters get beyond that."""


def multiples_of(term: Term) -> tuple[float, float]:
    """Return the multiples of a term's vector in the two sums."""
    return term.multiple, term.factor / UNIT - term.multiple


def kind_of(terms: Sequence[Term]) -> tuple[object, ...]:
    """Return what has to be equal for neighbouring pieces to get their `terms` together."""
    full = _full_terms(terms)
    largest = sum(sum(map(abs, multiples_of(each))) * each.vector.largest for each in full)
    return largest > INT32 / 2, *map(_code_of, full)


def _code_of(term: Term) -> int:
    return term.vector.bits if isinstance(term.vector, DenseVector) else 0


def _full_terms(terms: Sequence[Term]) -> list[Term]:
    """Return the terms that are not sparse. Those that count in both sums come last."""
    full = [each for each in terms if not isinstance(each.vector, SparseVector)]
    return sorted(full, key=lambda each: (bool(multiples_of(each)[FURTHER]), _code_of(each)))


class _Signs(NamedTuple):
    """One dense term of each piece, by tile: its `_fields`, and for each sum its scales or None."""

    fields: Sequence[Tensor]
    scales: list[Sequence[Tensor] | None]


class _Products(NamedTuple):
    """One term in factors of each piece. A block has its span, operands and two scales."""

    blocks: list[tuple[slice, Tensor | None, Tensor, tuple[float, ...]]]


class Update:
    """The `terms` of neighbouring `pieces` of a reference, which are of one `kind_of`.

    Signs are added in `tiles`, if the caller `may_tile`.
    """

    def __init__(
        self, reference: Reference, pieces: range, terms: Sequence[Sequence[Term]], may_tile: bool
    ) -> None:
        self._reference = reference
        self._pieces = pieces
        self._space = reference.workspace
        self._span = reference.span_of(pieces)
        self.size = self._span.stop - self._span.start
        self._starts = [reference.spans[each].start - self._span.start for each in pieces]
        self._dtype = torch.int64 if kind_of(terms[0])[0] else torch.int32
        self._sparse = [
            (start, each)
            for start, own in zip(self._starts, terms, strict=True)
            for each in own
            if isinstance(each.vector, SparseVector) and each.vector.positions.size
        ]
        self._changes_parameters = any(each.factor for own in terms for each in own)
        layers = [*zip(*map(_full_terms, terms), strict=True)]
        self._products = [self._upload_factors(each) for each in layers if not _code_of(each[0])]
        self.tiles = self._space.tiles(self.size, may_tile and not (self._products or self._sparse))
        self._signs = self._upload_signs([each for each in layers if _code_of(each[0])])
        self._expanded: _Signs | None = None  # the term whose signs are in scratch buffer 1

    def apply(self, parameters: Parameters) -> None:
        """Add the terms to the reference and to the `parameters`."""
        integers = self._reference.integers(self._pieces)
        self._add_sparse_integers(integers)
        for tile, own in enumerate(self.tiles.split(integers)):
            size = own.numel()
            has_sum = self._add_up(tile, size, FOR_REFERENCE, False)
            if has_sum:
                own.add_(self._space.scratch(0, size, self._dtype))
            if self._changes_parameters:
                has_sum = self._add_up(tile, size, FURTHER, has_sum)
                values = self._in_floats(size, has_sum, parameters.dtype)
                parameters.add(self._span.start + tile * self.tiles.step, values, UNIT)

    def change_of_parameters(self, tile: int, size: int, dtype: torch.dtype) -> Tensor:
        """Return what `apply` would add to a `tile` of them, in units, in scratch buffer 1."""
        has_sum = self._add_up(tile, size, FOR_REFERENCE, False)
        return self._in_floats(size, self._add_up(tile, size, FURTHER, has_sum), dtype)

    # the sums

    def _add_up(self, tile: int, size: int, which: int, has_sum: bool) -> bool:
        """Put one of the two sums in scratch buffer 0, or add it if that `has_sum`.

        Return whether it has one now.
        """
        if which == FOR_REFERENCE:
            self._expanded = None
        total = self._space.scratch(0, padded(size), self._dtype, GROUP)
        # The second sum begins with the term whose signs the first has left.
        for term in self._signs if which == FOR_REFERENCE else self._signs[::-1]:
            if (scales := term.scales[which]) is None:
                continue
            signs = self._expand(term, tile, padded(size))
            if has_sum:
                total.addcmul_(signs, scales[tile])
            else:
                torch.mul(signs, scales[tile], out=total)
            has_sum = True
        for products in self._products:
            if any(scales[which] for *_, scales in products.blocks):
                self._add_products(products, which, has_sum)
                has_sum = True
        return has_sum

    def _expand(self, term: _Signs, tile: int, size: int) -> Tensor:
        """Return a term's values −1, 0 and 1 in scratch buffer 1, with a row for each group."""
        space = self._space
        if self._expanded is not term:
            fields = term.fields[tile]
            out = space.scratch(1, size, torch.int32, 16, *fields.shape[2:])
            torch.bitwise_left_shift(fields, space.to_top_field, out=out)
            out.bitwise_right_shift_(space.top_field)
            self._expanded = term
        return space.scratch(1, size, torch.int32, GROUP)

    def _add_products(self, products: _Products, which: int, has_sum: bool) -> None:
        self._expanded = None
        floats = self._space.scratch(1, self.size, torch.float32)
        views = [floats[span] for span, *_ in products.blocks]
        rows = []
        for view, (_, left, right, _) in zip(views, products.blocks, strict=True):
            if left is None:
                rows.append((view, right))
            else:
                torch.mm(left, right, out=view.view(len(left), -1))
        if rows:
            targets, sources = zip(*rows, strict=True)
            torch._foreach_copy_(targets, sources)
        torch._foreach_mul_(views, [scales[which] for *_, scales in products.blocks])
        floats.round_()
        total = self._space.scratch(0, padded(self.size), self._dtype)[: self.size]
        if not has_sum:
            total.copy_(floats)
        elif self._dtype == torch.int32:
            total += floats.view(torch.int32).copy_(floats)
        else:
            total += floats.long()

    def _in_floats(self, size: int, has_sum: bool, dtype: torch.dtype) -> Tensor:
        """Return the sum and the sparse terms' share of the parameters, in scratch buffer 1."""
        self._expanded = None
        values = self._space.scratch(1, size, dtype)
        if has_sum:
            values.copy_(self._space.scratch(0, size, self._dtype))
        else:
            values.zero_()
        self._add_sparse(values, [each.factor / UNIT for _, each in self._sparse])
        return values

    def _add_sparse_integers(self, integers: Tensor) -> None:
        self._add_sparse(integers, [each.multiple for _, each in self._sparse])

    def _add_sparse(self, target: Tensor, multiples: Sequence[float]) -> None:
        positions = []
        values = []
        for (start, term), multiple in zip(self._sparse, multiples, strict=True):
            assert isinstance(term.vector, SparseVector)
            if multiple:
                positions.append(term.vector.positions + start)
                values.append(_times(term.vector.integers, multiple, target.dtype))
        if positions:
            arrays = np.concatenate(positions), np.concatenate(values)
            target.index_add_(0, *self._space.upload(arrays))

    # from the host to the device

    def _upload_signs(self, layers: Sequence[Sequence[Term]]) -> list[_Signs]:
        size = padded(self.size)
        arrays = []
        kept = [self._own_codes(layer) for layer in layers]
        for layer, own in zip(layers, kept, strict=True):
            vectors = [each.vector for each in layer if isinstance(each.vector, DenseVector)]
            if own is None:
                arrays.append(_join([each.codes for each in vectors], size * vectors[0].bits // 32))
            for multiples in zip(*map(multiples_of, layer), strict=True):
                if any(multiples):
                    pairs = zip(vectors, multiples, strict=True)
                    scales = [_times(each.scales, factor, self._dtype) for each, factor in pairs]
                    arrays.append(_join(scales, size // GROUP))
        uploaded = iter(self._space.upload(arrays))
        found = []
        for layer, own in zip(layers, kept, strict=True):
            codes = next(uploaded) if own is None else own
            bits = _code_of(layer[0])
            fields = self.tiles.split(_fields(codes, bits), ROW // bits)
            counts = map(any, zip(*map(multiples_of, layer), strict=True))
            for_sums = [
                self.tiles.split(next(uploaded).view(-1, 1), GROUP) if each else None
                for each in counts
            ]
            found.append(_Signs(fields, for_sums))
        return found

    def _own_codes(self, layer: Sequence[Term]) -> Tensor | None:
        """Return the codes of these terms if the device still has them all."""
        parts = []
        for piece, term in zip(self._pieces, layer, strict=True):
            own = self._reference.own_codes.get(piece)
            if own is None or own.made_by != getattr(term.vector, "made_by", 0):
                return None
            parts.append(own.codes)
        return torch.cat(parts)

    def _upload_factors(self, layer: Sequence[Term]) -> _Products:
        arrays = []
        blocks = []
        for start, term in zip(self._starts, layer, strict=True):
            assert isinstance(term.vector, FactorVector)
            for block, factors in zip(term.vector.blocks, term.vector.factors, strict=True):
                span = slice(start + block.start, start + block.start + block.size)
                scales = (float(np.float32(factors.scale * each)) for each in multiples_of(term))
                left, right = _operands(factors)
                if block.rows == 1:
                    arrays.append((left @ right)[0])
                else:
                    arrays += left, right
                blocks.append((span, block.rows, tuple(scales)))
        uploaded = iter(self._space.upload(arrays))
        return _Products(
            [
                (span, None if rows == 1 else next(uploaded), next(uploaded), scales)
                for span, rows, scales in blocks
            ]
        )


def _fields(codes: Tensor, bits: int) -> Tensor:
    """Return the `codes` as signed numbers of two bits: 01 for 1, 11 for −1, and 00 for 0.

    Two shifts make an integer of such a field. The result has the shape [rows, 1, 2 / bits, GROUP],
    because a word of signs becomes two: one for its even groups, and one for its odd groups.
    """
    words = codes.view(-1, 1, 1, GROUP)
    if bits == 1:
        return torch.cat([words << 1, words], 2).bitwise_or_(LOW_BITS)
    return (words & LOW_BITS) << 1 | ~words >> 1 & LOW_BITS


def _operands(factors: Factors) -> tuple[Array, Array]:
    """Return matrices [rows, k] and [k, columns] of small integers whose product is the block.

    A component whose weighted values are too large for bfloat16 is split into two.
    """
    left = factors.left * factors.weights[:, None].astype(np.float32)
    right = factors.right.astype(np.float32)
    large = np.flatnonzero(np.abs(left).max(1, initial=0) > EXACT_IN_BFLOAT16)
    if large.size:
        low = np.fmod(left[large], EXACT_IN_BFLOAT16)
        left[large] -= low
        left = np.concatenate([left, low])
        right = np.concatenate([right, right[large]])
    return left.T, right


def _times(integers: Array, multiple: float, dtype: torch.dtype) -> Array:
    """Return `multiple` times the `integers` in this type, rounded if that has no fractions."""
    name = str(dtype).removeprefix("torch.")
    if dtype.is_floating_point:
        return (integers * multiple).astype(name)
    if abs(multiple) == 1:
        return (integers * int(multiple)).astype(name, copy=False)
    rounded: Array = np.rint(integers * multiple)
    return rounded.astype(name)


def _join(arrays: Sequence[Array], size: int) -> Array:
    """Return the `arrays` one after the other, followed by zeros up to this `size`."""
    missing = size - sum(map(len, arrays))
    if len(arrays) == 1 and not missing:
        return arrays[0]
    return np.concatenate([*arrays, np.zeros(missing, arrays[0].dtype)])
