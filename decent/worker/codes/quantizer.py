"""Numbers as integers of a few bits, with one scale for each block. Uses torch if it is loaded."""

from dataclasses import dataclass

import numpy as np

from decent.worker.pairs.halves import as_tensor
from decent.worker.slots import Array

SMALLEST_SCALE = float(np.finfo(np.float32).tiny)


@dataclass(frozen=True)
class Quantizer:
    """Stores values as integers of `bits` bits, with one scale (float32) for each `block`."""

    block: int = 256
    bits: int = 8

    def nbytes(self, size: int) -> int:
        return 4 * -(-size // self.block) + -(-size * self.bits // 8)

    def encode(self, values: Array) -> Array:
        """Return the scales and then the packed integers, as uint8."""
        blocks = self._as_blocks(values)
        tensor = as_tensor(blocks)
        sizes = np.abs(blocks).max(axis=1) if tensor is None else tensor.abs().amax(1).numpy()
        scales = sizes / np.float32(2 ** (self.bits - 1) - 1)
        scales[scales < SMALLEST_SCALE] = 0
        inverse = 1 / np.where(scales == 0, np.float32(np.inf), scales)[:, np.newaxis]
        if tensor is None:
            scaled = blocks * inverse
            levels = np.rint(scaled, out=scaled).astype(np.int8)
        else:
            levels = (tensor * as_tensor(inverse)).round_().char().numpy()
        packed = levels.ravel()[: values.size].view(np.uint8)
        if self.bits < 8:
            each = np.unpackbits(packed[:, np.newaxis], axis=1, bitorder="little")
            packed = np.packbits(each[:, : self.bits])
        return np.concatenate([scales.view(np.uint8), packed])

    def decode(self, payload: Array, size: int) -> Array:
        scales, packed = np.split(payload, [4 * -(-size // self.block)])
        if self.bits < 8:
            each = np.unpackbits(packed, count=size * self.bits).reshape(size, self.bits)
            sign = np.repeat(each[:, -1:], 8 - self.bits, axis=1)
            packed = np.packbits(np.hstack([each, sign]), axis=1, bitorder="little").ravel()
        blocks = self._as_blocks(packed.view(np.int8))
        blocks *= scales.view(np.float32)[:, np.newaxis]
        return blocks.ravel()[:size]

    def _as_blocks(self, values: Array) -> Array:
        """Return [blocks, block] float32, with zeros at the end of the last block."""
        padded = values.astype(np.float32, copy=False)
        if values.size % self.block:
            padded = np.pad(padded, (0, -values.size % self.block))
        return padded.reshape(-1, self.block)
