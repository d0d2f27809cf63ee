"""A user's compressor, which takes the place of the signs in gossip and in round-based methods."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike

from decent.errors import ConfigError, ProtocolError, describe_exception
from decent.worker.codes.codecs import Array, Sign
from decent.worker.codes.tensors import Block
from decent.worker.wire.messages import checksum

SEED = np.dtype("<u8")
LENGTH = np.dtype("<u4")


class Compressor(Protocol):
    """Turns a vector into bytes and back. Decoding must give every worker the same values.

    With the attribute `takes_tensors = True`, it gets one matrix after the other, and their shape
    in place of the size. With `takes_generator = True`, both methods get a generator as their last
    argument, which is in the same state for the same message.
    """

    def encode(self, values: Array) -> bytes: ...

    def decode(self, data: bytes, size: int) -> ArrayLike: ...


@dataclass(frozen=True)
class Compressed(Sign):
    """The codec of a run with a `compressor`. It raises ConfigError for that object's mistakes.

    Its payload has the seed, and the length of each block's bytes, if the compressor needs these.
    """

    compressor: Compressor = field(kw_only=True)

    @property
    def title(self) -> str:
        return type(self.compressor).__name__

    @property
    def takes_tensors(self) -> bool:
        return bool(getattr(self.compressor, "takes_tensors", False))

    @property
    def _takes_generator(self) -> bool:
        return bool(getattr(self.compressor, "takes_generator", False))

    def _shapes(self, size: int, blocks: Sequence[Block]) -> list[tuple[int, ...]]:
        if not self.takes_tensors:
            return [(size,)]
        if sum(each.size for each in blocks) != size:  # not a model
            return [(1, size)]
        return [(each.rows, each.columns) for each in blocks]

    def compress(self, values: Array, blocks: Sequence[Block] = ()) -> Array:
        """Return the bytes for `values`, which consist of these `blocks`."""
        shapes = self._shapes(values.size, blocks)
        seed = np.array([checksum(values.copy())] if self._takes_generator else [], SEED)
        data = []
        arrays = np.split(values, np.cumsum([*map(math.prod, shapes)]))
        for number, (shape, array) in enumerate(zip(shapes, arrays, strict=False)):
            try:
                encoded = self.compressor.encode(
                    array.reshape(shape).copy(), *_generator(seed, number)
                )
                data.append(memoryview(encoded).tobytes())
            except Exception as error:
                raise self._mistake(f"cannot encode ({describe_exception(error)})") from error
        lengths = np.array([*map(len, data[:-1])], LENGTH)
        return np.frombuffer(b"".join([seed.tobytes(), lengths.tobytes(), *data]), np.uint8)

    def expand(self, payload: Array, size: int, blocks: Sequence[Block] = ()) -> Array:
        """Return the `size` values that `payload` stands for."""
        shapes = self._shapes(size, blocks)
        ends = np.cumsum(
            [SEED.itemsize * self._takes_generator, LENGTH.itemsize * (len(shapes) - 1)]
        )
        if payload.size < ends[-1]:
            raise ProtocolError(f"malformed message of the compressor {self.title}")
        seed, lengths, rest = np.split(payload, ends)
        arrays = np.split(rest, np.cumsum(lengths.view(LENGTH), dtype=np.int64))
        decoded = []
        for number, (shape, data) in enumerate(zip(shapes, arrays, strict=True)):
            given: Any = shape if self.takes_tensors else size
            try:
                values = self.compressor.decode(
                    data.tobytes(), given, *_generator(seed.view(SEED), number)
                )
                decoded.append(np.array(values, np.float64))
            except Exception as error:
                raise self._mistake(f"cannot decode ({describe_exception(error)})") from error
            if decoded[-1].shape != shape:
                raise self._mistake(
                    f"has decoded the shape {decoded[-1].shape} in place of {shape}"
                )
        return np.concatenate(decoded, axis=None)

    def _mistake(self, what: str) -> ConfigError:
        kind, size = ("matrix", "shape") if self.takes_tensors else ("vector", "size")
        more = ", generator" if self._takes_generator else ""
        return ConfigError(
            f"the compressor {self.title} {what}",
            remedy=f"encode(values{more}) has to turn a NumPy {kind} into bytes, and "
            f"decode(data, {size}{more}) those into a {kind}",
        )


def _generator(seed: Array, block: int) -> list[np.random.Generator]:
    """Return the generator for a block of a message; none if that has no seed."""
    return [np.random.default_rng([each, block]) for each in seed.tolist()]


def describe_large_error(compressor: str, error: float) -> str:
    """Return what to say of a compressor with this relative `error`; nothing if that is below 1."""
    if error <= 1:
        return ""
    return (
        f"the error of the compressor {compressor} is {error:.2f} times its input, so it grows "
        "with each exchange. Let it send more, or scale its result down"
    )
