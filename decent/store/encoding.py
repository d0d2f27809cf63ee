"""Compute what the host needs to encode the difference d between the parameters and a reference.

The results are sums, samples and codes (see `jobs.Code`). Nothing here depends on their values, so
the host never waits for them.
"""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor
from torch.linalg import vector_norm

from decent.store.feedback import Feedback
from decent.store.parameters import Parameters
from decent.store.reference import OwnCodes, Reference
from decent.store.updates import Update
from decent.store.workspace import ROW, Download, padded
from decent.worker.codes import dense
from decent.worker.codes.vectors import UNIT, sample_stride
from decent.worker.jobs import Code, Difference, Encode
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

DENSE_CODES = Code.SIGNS, Code.TWO_BITS, Code.THIRDS
ALL_ZERO = -0x55555556
"""A word of two-bit codes that all mean 0."""
THRESHOLD_SAMPLE = 16_384
"""About so many values are sampled to find the threshold of the sparse code."""
SAMPLED_ROWS = 16
"""Zeros are counted in so many rows of a matrix that is sent in factors."""


class Encoding:
    """Runs the numbered `jobs` for neighbouring `pieces` of a reference. They have one code."""

    def __init__(
        self,
        reference: Reference,
        parameters: Parameters,
        pieces: range,
        jobs: Sequence[tuple[int, Encode]],
    ) -> None:
        self._reference = reference
        self._parameters = parameters
        self._pieces = pieces
        self._numbers, self._jobs = zip(*jobs, strict=True)
        self._code = self._jobs[0].code
        self._space = reference.workspace
        self._start = reference.spans[pieces[0]].start
        self._integers = reference.integers(pieces)
        self._size = len(self._integers)
        spans = reference.spans[pieces.start : pieces.stop]
        self._spans = [slice(each.start - self._start, each.stop - self._start) for each in spans]
        held = [reference.held.get(piece, ()) for piece in pieces]
        may_tile = self._code in DENSE_CODES and parameters.may_be_tiled
        may_tile &= self._jobs[0].set_aside is None
        self._held = Update(reference, pieces, held, may_tile) if any(held) else None
        self._tiles = self._held.tiles if self._held else self._space.tiles(self._size, may_tile)
        self._samples: list[Tensor] = []  # of all pieces in turn, by tile
        self._zeros: list[list[Tensor]] = [[] for _ in pieces]

    def run(self, step: int) -> tuple[Download, Callable[[], dict[int, Difference]]]:
        """Queue the work. Return its download, and what makes the results of that."""
        rows = padded(self._size) // ROW
        norms = self._space.empty(rows, self._parameters.dtype)
        is_dense = self._code in DENSE_CODES
        bits = 1 if self._code is Code.SIGNS else 2
        tiles = self._tiles
        outputs = []
        if is_dense:
            scales = self._space.empty((rows * 32, 1), torch.float32)
            codes = self._space.empty((rows * bits, GROUP), torch.int32)
            gains = self._space.empty(rows, torch.float32)
            outputs = [tiles.split(scales, GROUP), tiles.split(codes, ROW // bits)]
            outputs += [tiles.split(gains, ROW)] * (bits - 1)
        encode = self._encode_signs if bits == 1 else self._encode_two_bits
        each_tile = zip(tiles.split(self._integers), tiles.split(norms, ROW), *outputs, strict=True)
        for tile, (integers, own_norms, *own_outputs) in enumerate(each_tile):
            values = self._difference(tile, integers, step)
            size = padded(values.numel())
            vector_norm(self._space.scratch(0, size, values.dtype, ROW), dim=1, out=own_norms)
            self._look_at(tile * tiles.step, values)
            if is_dense:
                encode(size, *own_outputs)
        arrays = []
        for number, piece, job, span in self._each_piece():
            own = slice(span.start // ROW, padded(span.stop) // ROW)
            if is_dense:
                words = _part(codes, own, bits).view(-1)
                if not self._space.is_host:
                    self._reference.own_codes[piece] = OwnCodes(number, words)
                arrays.append([_part(scales, own, 32), words, *([gains[own]] * (bits - 1))])
            else:
                arrays.append(self._encode_other(job, values[span], piece))
        return self._download(norms, arrays)

    def _each_piece(self) -> zip[tuple[int, int, Encode, slice]]:
        return zip(self._numbers, self._pieces, self._jobs, self._spans, strict=True)

    def _difference(self, tile: int, integers: Tensor, step: int) -> Tensor:
        """Return a `tile` of d in scratch buffer 0, where zeros follow it up to whole rows."""
        size = integers.numel()
        dtype = self._parameters.dtype
        held = self._held.change_of_parameters(tile, size, dtype) if self._held else None
        if size % ROW:
            self._space.scratch(0, padded(size), dtype)[size:].zero_()
        values = self._space.scratch(0, size, dtype)
        own = self._parameters.read(self._start + tile * self._tiles.step, values)
        if own is not values and self._space.is_host:  # where mixed types are slow
            integers = values.copy_(integers)
        torch.sub(own, integers, alpha=UNIT, out=values)
        if held is not None:
            values.add_(held, alpha=UNIT)
        if (request := self._jobs[0].set_aside) is not None:
            piece = self._pieces[0]
            if piece not in self._reference.feedback:
                self._reference.feedback[piece] = Feedback.zeros(values)
            feedback = self._reference.feedback[piece]
            self._parameters.add(self._start, feedback.set_aside(values, step, request))
            values.copy_(feedback.unsent)
        return values

    def _look_at(self, first: int, values: Tensor) -> None:
        """Sample these `values` of d, and look for zeros that one bit would move."""
        parts = []
        for zeros, job, span in zip(self._zeros, self._jobs, self._spans, strict=True):
            start = max(span.start, first)
            stop = min(span.stop, first + values.numel())
            stride = sample_stride(span.stop - span.start, job.sampled[0])
            parts.append(
                values[start - first + (span.start - start) % stride : stop - first : stride]
            )
            if job.finds_zeros and job.code in DENSE_CODES:
                is_zero = values[start - first : stop - first] == 0
                zeros.append(is_zero.logical_and_(self._integers[start:stop] == 0).any())
        self._samples.append(torch.cat(parts))

    # the codes

    def _encode_signs(self, size: int, scales: Tensor, codes: Tensor) -> None:
        """Fill the outputs from d, which this overwrites. The scales are the sums of |d|."""
        space = self._space
        vector_norm(space.scratch(0, size, torch.float32, GROUP), 1, 1, keepdim=True, out=scales)
        masks = space.scratch(0, size, torch.int32, 32, GROUP).bitwise_right_shift_(space.sign_bit)
        torch.sum(masks.bitwise_and_(space.bit_values), 1, dtype=torch.int32, out=codes)

    def _encode_two_bits(self, size: int, scales: Tensor, codes: Tensor, gains: Tensor) -> None:
        """Fill the outputs from d, which this overwrites."""
        space = self._space
        groups = space.scratch(0, size, torch.float32, GROUP)
        excess = torch.abs(groups, out=space.scratch(1, size, torch.float32, GROUP))
        if self._code is Code.THIRDS:
            torch.amax(excess, 1, keepdim=True, out=scales).mul_(2 / 3)
        else:
            squares = vector_norm(groups, dim=1, keepdim=True).square_()
            torch.div(squares, excess.sum(1, keepdim=True), out=scales).nan_to_num_(0.0)
        excess.sub_(scales, alpha=0.5).clamp_(min=0)
        torch.sum(excess.sum(1, keepdim=True).mul_(2 * scales).view(-1, 32), 1, out=gains)
        # Each code is 2 for zero, minus 2 for a positive value, or minus 1 for a negative one.
        lowered = groups.view(torch.int32).bitwise_right_shift_(space.sign_bit).add_(2)
        lowered *= excess.view(torch.int32).clamp_(0, 1)
        lowered = lowered.view(-1, 16, GROUP).mul_(space.bit_values[::2])
        torch.sum(lowered, 1, dtype=torch.int32, out=codes).neg_().add_(ALL_ZERO)

    def _encode_other(self, job: Encode, values: Tensor, piece: int) -> list[Tensor]:
        if job.code is Code.LARGEST:
            return self._find_largest(values, job.share)
        if job.code is Code.FACTORS:
            return self._multiply(job, values, self._zeros[piece - self._pieces.start])
        return [values] if job.code is Code.VALUES else []

    def _find_largest(self, values: Tensor, share: float) -> list[Tensor]:
        """Return the positions and values of those that a sample puts into the largest `share`."""
        size = len(values)
        magnitudes = torch.abs(values, out=self._space.scratch(1, size, values.dtype))
        stride = sample_stride(size, max(THRESHOLD_SAMPLE, round(30 / share)))
        count = max(1, round(share * size))
        if stride == 1:
            positions = magnitudes.topk(count, sorted=False).indices.sort().values
            return [positions.int(), values[positions]]
        sample = magnitudes.mul_(self._space.ramp(size))[::stride]
        largest = sample.topk(max(1, round(share * len(sample))), sorted=False).values
        threshold = largest.min().clamp_(min=torch.finfo(values.dtype).tiny)
        positions = torch.nonzero_static(magnitudes >= threshold, size=min(size, 2 * count))
        return [positions.view(-1).int(), values[positions.view(-1)]]

    def _multiply(self, job: Encode, values: Tensor, zeros: list[Tensor]) -> list[Tensor]:
        bases = iter(self._space.upload([each for each in job.bases if each is not None]))
        products = []
        for block in job.blocks:
            matrix = values[block.start : block.start + block.size].view(block.rows, block.columns)
            if block.rows == 1:
                products.append(matrix)
                continue
            basis = next(bases)
            left = torch.mm(basis, matrix.T, out=matrix.new_empty(len(basis), block.rows))
            products += left, torch.mm(left, matrix, out=torch.empty_like(basis))
            if job.finds_zeros and 2 * block.size > len(values):
                zeros.append(_is_pruned(matrix, left[0]))
        return products

    # from the device to the host

    def _download(
        self, norms: Tensor, arrays: list[list[Tensor]]
    ) -> tuple[Download, Callable[[], dict[int, Difference]]]:
        tensors = [norms, *self._samples]
        for job, span, zeros, own in zip(self._jobs, self._spans, self._zeros, arrays, strict=True):
            integers = self._integers[span]
            tensors.append(integers[:: sample_stride(len(integers), job.sampled[1])])
            if job.sums_reference:
                tensors.append(integers.sum(0, keepdim=True))
            tensors += *zeros, *own
        download = self._space.download(tensors)
        counts = len(self._samples), [*map(len, self._zeros)], [*map(len, arrays)]
        numbered = [*zip(self._numbers, self._jobs, self._spans, strict=True)]
        return download, lambda: _differences(download.arrays(), numbered, *counts)


def _part(tensor: Tensor, rows: slice, each: int) -> Tensor:
    """Return the part of an output that belongs to some `rows` of values, with `each` for a row."""
    return tensor[rows.start * each : rows.stop * each]


def _is_pruned(matrix: Tensor, strengths: Tensor) -> Tensor:
    """Return whether many values have not changed, apart from whole rows and columns."""
    rows = strengths.abs().topk(min(len(strengths), SAMPLED_ROWS)).indices
    is_zero = matrix[rows].abs() < UNIT
    counts = ~is_zero.all(1, keepdim=True)
    is_single = is_zero & counts & ~(is_zero | ~counts).all(0)
    return is_single.sum() > dense.MOST_ZEROS * matrix.shape[1] * counts.sum()


def _differences(
    arrays: list[Array],
    jobs: Sequence[tuple[int, Encode, slice]],
    tiles: int,
    zeros: Sequence[int],
    outputs: Sequence[int],
) -> dict[int, Difference]:
    """Divide the `arrays` of `Encoding._download` among the jobs."""
    squares = np.square(arrays[0], dtype=np.float64)
    samples = np.concatenate(arrays[1 : 1 + tiles])
    rest = iter(arrays[1 + tiles :])
    found = {}
    for (number, job, span), zero_count, count in zip(jobs, zeros, outputs, strict=True):
        size = span.stop - span.start
        norm = float(np.sqrt(squares[span.start // ROW : padded(span.stop) // ROW].sum()))
        sample, samples = np.split(
            samples, [len(range(0, size, sample_stride(size, job.sampled[0])))]
        )
        integers = np.concatenate([next(rest) for _ in range(1 + job.sums_reference)])
        has_zeros = any([bool(next(rest)) for _ in range(zero_count)])  # noqa: C419
        own = [next(rest) for _ in range(count)]
        if job.code in DENSE_CODES:
            own[:2] = _without_padding(own[0], own[1], size, job.code)
        found[number] = Difference(norm, sample, integers, has_zeros, own)
    return found


def _without_padding(scales: Array, codes: Array, size: int, code: Code) -> tuple[Array, Array]:
    """Return the scales and the codes of so many values, as the payload has them."""
    groups = dense.groups_in(size)
    scales = scales.reshape(-1)[:groups]
    if code is not Code.SIGNS:
        return scales, codes[: dense.payload_bytes(size, 2) // 4 - groups]
    scales[-1] *= GROUP / (GROUP - -size % GROUP)
    return scales / GROUP, codes
