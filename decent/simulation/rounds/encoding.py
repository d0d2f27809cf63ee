"""The bytes of one message of a round-based method, the same in simulated and in real runs."""

from bisect import bisect
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.errors import ProtocolError
from decent.worker.codes.codecs import Array, Codec, DType, EncodedChunk, Sign, TopK
from decent.worker.codes.compressor import Compressed, describe_large_error
from decent.worker.codes.tensors import Shapes, Tensors

POSITION = np.dtype(np.uint32)
SIGN_BLOCK = 256
"""values that share a magnitude"""
CHECKED = 20
"""the first messages of a user's compressor, whose error is measured"""


def top_k(rows: Tensor, share: float) -> Tensor:
    """Return `rows` with zeros in place of all but the largest `share` of each row's values."""
    count = max(1, round(share * rows.shape[1]))
    largest = rows.abs().topk(count, dim=1, sorted=False).indices
    return torch.zeros_like(rows).scatter_(1, largest, rows.gather(1, largest))


@dataclass(frozen=True)
class RowEncoding:
    """Encodes a vector with `codec`, after `top_k` if `share` is below 1.

    A vector that is mostly zeros is sent as its other values and their positions, if that is
    shorter. So a method that sparsifies its messages pays for what is left.
    """

    codec: Codec = field(default_factory=Codec)
    share: float = 1.0

    @classmethod
    def of(cls, codec: Codec, shapes: Shapes = ()) -> RowEncoding:
        """Return the encoding for a codec of the configuration, and a model with these `shapes`."""
        if isinstance(codec, Compressed):
            return _OwnEncoding(codec=codec, tensors=Tensors(shapes))
        if isinstance(codec, TopK):
            return cls(share=codec.share)
        return cls(_Signs() if isinstance(codec, Sign) else codec)

    def encode(self, row: Tensor) -> Array:
        """Return the bytes of the message for `row` [d]."""
        if self.share < 1:
            row = top_k(row[None], self.share)[0]
        values = row.contiguous().numpy(force=True)
        sparse_bytes = self._sparse_bytes(int(np.count_nonzero(values)), values.dtype)
        if sparse_bytes >= self.codec.message_bytes(values.size, values.dtype):
            return self.codec.encode_request(values).payload
        where = np.flatnonzero(values)
        payload = self.codec.encode_request(values[where]).payload
        return np.concatenate([where.astype(POSITION).view(np.uint8), payload])

    def decode(self, payload: Array, like: Tensor) -> Tensor:
        """Return the vector in a message. `like` [·, d] has its length, dtype and device.

        Raises ProtocolError if the message cannot be such a vector.
        """
        size = like.shape[1]
        dtype = numpy_dtype(like)
        if payload.nbytes >= self.codec.message_bytes(size, dtype):
            return like.new_tensor(self.codec.decode_message(payload, size, dtype).values)
        count = (
            bisect(range(size), payload.nbytes, key=partial(self._sparse_bytes, dtype=dtype)) - 1
        )
        positions, values = np.split(payload, [count * POSITION.itemsize])
        where = positions.view(POSITION)
        if where.max(initial=0) >= size:
            raise ProtocolError(f"a message has the position {where.max()} among {size} values")
        row = np.zeros(size, dtype)
        row[where] = self.codec.decode_message(values, count, dtype).values
        return like.new_tensor(row)

    def notices(self) -> list[str]:
        """Return the warnings about the messages so far."""
        return []

    def _sparse_bytes(self, count: int, dtype: DType) -> int:
        """Return the bytes of `count` values with their positions."""
        return count * POSITION.itemsize + self.codec.message_bytes(count, dtype)

    def round_trip(self, rows: Tensor) -> tuple[Tensor, NDArray[np.int64]]:
        """Return `rows` [k, d] as a receiver decodes them, and the bytes of each message [k]."""
        size = rows.shape[1]
        dtype = numpy_dtype(rows)
        is_lossy = self.share < 1 or isinstance(self.codec, Compressed)
        if not len(rows) or (not is_lossy and self.codec.sends_unchanged(dtype, size)):
            counts = np.array([np.count_nonzero(row != 0) for row in rows.numpy(force=True)], int)
            sparse_bytes = counts * (dtype.itemsize + POSITION.itemsize)
            return rows, np.minimum(sparse_bytes, size * dtype.itemsize)
        payloads = [self.encode(row) for row in rows]
        decoded = torch.stack([self.decode(payload, rows) for payload in payloads])
        return decoded, np.array([payload.nbytes for payload in payloads])


@dataclass(frozen=True, kw_only=True)
class _OwnEncoding(RowEncoding):
    """Sends just the bytes of a user's compressor."""

    codec: Compressed
    tensors: Tensors
    errors: list[float] = field(default_factory=list)

    def encode(self, row: Tensor) -> Array:
        payload = self.codec.compress(row.numpy(force=True), self.tensors.blocks)
        if len(self.errors) < CHECKED and row.any():
            self.errors.append(float((self.decode(payload, row[None]) - row).norm() / row.norm()))
        return payload

    def notices(self) -> list[str]:
        text = describe_large_error(self.codec.title, fmean(self.errors or [0]))
        return [text] if text else []

    def decode(self, payload: Array, like: Tensor) -> Tensor:
        return like.new_tensor(self.codec.expand(payload, like.shape[1], self.tensors.blocks))


def numpy_dtype(tensor: Tensor) -> DType:
    return np.dtype(str(tensor.dtype).removeprefix("torch."))


class _Signs(Codec):
    """One bit for each value, and the mean magnitude of each block in float32."""

    def _nbytes(self, size: int) -> int:
        return 4 * -(-size // SIGN_BLOCK) + -(-size // 8)

    def _encode(self, values: Array) -> Array:
        starts = np.arange(0, values.size, SIGN_BLOCK)
        magnitudes = np.add.reduceat(np.abs(values), starts) / np.diff(starts, append=values.size)
        scales = magnitudes.astype(np.float32)
        return np.concatenate([scales.view(np.uint8), np.packbits(values < 0)])

    def _decode(self, payload: Array, size: int, dtype: DType) -> EncodedChunk:
        scales, signs = np.split(payload, [4 * -(-size // SIGN_BLOCK)])
        magnitudes = np.repeat(scales.view(np.float32), SIGN_BLOCK)[:size].astype(dtype)
        values = np.where(np.unpackbits(signs, count=size), -magnitudes, magnitudes)
        return EncodedChunk(values, coded=payload)
