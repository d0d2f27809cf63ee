"""Codecs: how the values of a chunk are sent, unchanged or in fewer bytes. numpy only.

    exact   the values themselves
    fp32    single precision: the same as exact for a model in float32
    bf16    the upper half of single precision, rounded to nearest even: relative error ≤ 2⁻⁸
    fp16    half precision: relative error ≤ 2⁻¹¹ from 6·10⁻⁵ to 65,504, nothing beyond
    int8    blocks of `block` values as round(v/s), s = max|v|/127: error ≤ s/2
    topk    of each chunk, the `share` of the values that changed most since the last time; see
            `TopK`
    sign    one bit for each value; `worker.gossip` has its own protocol for that

Each end uses its own message as the other end decodes it. So both use the same two vectors, and
Σ_i state_i stays the same whatever a codec loses. If encoded values would not be smaller, the
values themselves are sent, and the receiver recognises them by their size. Values that are not
finite, or that a codec cannot represent, do not decode to finite values, and are never mixed.
"""

import zlib
from collections.abc import Callable
from dataclasses import asdict, dataclass, fields
from typing import Any, ClassVar

import numpy as np

from decent.errors import ConfigError, ProtocolError
from decent.worker.codes.quantizer import Quantizer
from decent.worker.pairs import halves

Array = np.ndarray[Any, Any]
DType = np.dtype[Any]
RAW_DEFLATE = -15  # without a header


class EncodedChunk:
    """A chunk of parameters as it is sent: its encoded bytes and the values that they decode to.

    `values` are what both ends use, after decoding. They are at the positions `where` of the chunk,
    in ascending order, or at all positions if it is None. `coded` has the bytes of the message, or
    None if these are the values themselves.
    """

    def __init__(self, values: Array, where: Array | None = None, coded: Array | None = None):
        self._values = values
        self.where = where
        self.coded = coded  # uint8
        self.size = values.size

    @property
    def values(self) -> Array:
        """The decoded values of the whole chunk."""
        with np.errstate(invalid="ignore"):
            return self.values_in(slice(None))

    def values_in(self, span: slice) -> Array:
        return self._values[span]

    @property
    def payload(self) -> Array:
        return self.values.view(np.uint8) if self.coded is None else self.coded

    def state(self) -> dict[str, Any]:
        """Return this chunk's constructor arguments, for a checkpoint."""
        return {"values": self.values, "where": self.where, "coded": self.coded}


class RoundedChunk(EncodedChunk):
    """A chunk sent in reduced precision, which `widen` converts back to `dtype`.

    Values are converted only when they are used. Then they stay in the processor's cache.
    """

    def __init__(self, numbers: Array, widen: Callable[[Array], Array], dtype: DType) -> None:
        super().__init__(numbers, coded=numbers.view(np.uint8))
        self._widen = widen
        self._dtype = dtype

    def values_in(self, span: slice) -> Array:
        return self._widen(self._values[span]).astype(self._dtype, copy=False)


@dataclass(frozen=True)
class Codec:
    """Sends the values unchanged, and is the base of the other codecs.

    `clip` is the largest distance ‖m_i − m_j‖ that an exchange mixes; 0 is no limit.
    """

    clip: float = 0.0

    name: ClassVar[str] = "exact"

    @property
    def mixed_share(self) -> float:
        """The fraction of the parameters that one exchange averages."""
        return 1.0

    @property
    def title(self) -> str:
        """The codec's name and options as text, which must match between peers."""
        options = {key: value for key, value in asdict(self).items() if value or key != "clip"}
        return " ".join([self.name, *(f"{key} = {value}" for key, value in options.items())])

    @property
    def for_means(self) -> tuple[Codec, Codec]:
        """The two codecs for all-reduce: one for deltas and one for absolute values."""
        return self, self

    def sends_unchanged(self, dtype: DType, size: int = 1024) -> bool:
        return self.message_bytes(size, dtype) == size * dtype.itemsize

    def message_bytes(self, size: int, dtype: DType) -> int:
        """Return the bytes in which `size` values are sent, if that does not depend on them."""
        encoded = self._nbytes(size)
        return size * dtype.itemsize if encoded is None else min(encoded, size * dtype.itemsize)

    def encode_request(self, values: Array, agreed: Array | None = None) -> EncodedChunk:
        """Encode a chunk of parameters for a request to average it with a peer.

        `agreed` has the chunk's values after the last exchange with the same peer.
        """
        if self.sends_unchanged(values.dtype, values.size):
            return EncodedChunk(values)
        with np.errstate(over="ignore", invalid="ignore"):
            return self._decode(self._encode(values), values.size, values.dtype)

    def encode_reply(self, values: Array, request: EncodedChunk) -> EncodedChunk:
        """Encode the responder's own `values`, for the reply to `request`."""
        return self.encode_request(values)

    def decode_message(
        self, payload: Array, size: int, dtype: DType, request: EncodedChunk | None = None
    ) -> EncodedChunk:
        """Decode a peer's payload into a chunk of `size` values.

        If it is a reply, `request` is the message that it answers. Raise ProtocolError for an
        invalid payload.
        """
        if self.sends_unchanged(dtype, size):
            return EncodedChunk(as_values(payload, size, dtype))
        _check_size(payload, size, self.message_bytes(size, dtype))
        with np.errstate(over="ignore", invalid="ignore"):
            return self._decode(payload, size, dtype)

    def _nbytes(self, size: int) -> int | None:
        """Return the bytes of `size` encoded values; None if this codec has no `_encode`."""
        return None

    def _encode(self, values: Array) -> Array:
        """Return the payload, [nbytes] uint8."""
        raise NotImplementedError

    def _decode(self, payload: Array, size: int, dtype: DType) -> EncodedChunk:
        """Return the chunk of `size` values that a payload stands for."""
        raise NotImplementedError


def as_values(payload: Array, size: int, dtype: DType) -> Array:
    """Return `size` values that were sent unchanged. Raise ProtocolError if the size is wrong."""
    _check_size(payload, size, size * dtype.itemsize)
    return payload.view(dtype)


def _check_size(payload: Array, size: int, nbytes: int) -> None:
    if payload.nbytes != nbytes:
        raise ProtocolError(
            f"a chunk of {size} values has {payload.nbytes} bytes instead of {nbytes}"
        )


class SinglePrecision(Codec):
    """IEEE single precision."""

    name = "fp32"
    number: ClassVar[DType] = np.dtype(np.float32)

    def _nbytes(self, size: int) -> int:
        return self.number.itemsize * size

    def _encode(self, values: Array) -> Array:
        return values.astype(self.number).view(np.uint8)

    def _decode(self, payload: Array, size: int, dtype: DType) -> EncodedChunk:
        return RoundedChunk(payload.view(self.number), self._widen, dtype)

    def _widen(self, numbers: Array) -> Array:
        return numbers


class HalfPrecision(SinglePrecision):
    """A codec that sends float16. Values beyond 65,504 overflow, and are not averaged."""

    name = "fp16"
    number = np.dtype(np.float16)

    def _encode(self, values: Array) -> Array:
        return halves.to_float16(values).view(np.uint8)

    def _widen(self, numbers: Array) -> Array:
        return halves.from_float16(numbers)


class BFloat16(SinglePrecision):
    """bfloat16: sign, 8 bits of exponent and 7 of mantissa, rounded as processors do it."""

    name = "bf16"
    number = np.dtype(np.uint16)

    def _encode(self, values: Array) -> Array:
        return halves.to_bfloat16(values).view(np.uint8)

    def _widen(self, numbers: Array) -> Array:
        return halves.from_bfloat16(numbers)


@dataclass(frozen=True)
class Int8(Codec):
    """Block-wise quantization to 8 bits with a scale s (float32) for each `block` values: Dettmers
    et al., "8-bit Optimizers via Block-wise Quantization" (ICLR 2022), with uniform steps."""

    block: int = 256
    name = "int8"

    @property
    def for_means(self) -> tuple[Codec, Codec]:
        return self, HalfPrecision()

    def __post_init__(self) -> None:
        if not 1 <= self.block <= 2**20:
            raise ConfigError(
                f"the codec's block must be from 1 to 1,048,576 values, not {self.block}"
            )

    def _nbytes(self, size: int) -> int:
        return Quantizer(self.block).nbytes(size)

    def _encode(self, values: Array) -> Array:
        return Quantizer(self.block).encode(values)

    def _decode(self, payload: Array, size: int, dtype: DType) -> EncodedChunk:
        values = Quantizer(self.block).decode(payload, size)
        return EncodedChunk(values.astype(dtype, copy=False), coded=payload)


@dataclass(frozen=True)
class TopK(Codec):
    """Sends the `share` of the values of each chunk that have changed most, without loss.

    The initiator chooses the positions where its message differs most from what both ends agreed
    on, and sends its values there. The responder replies with its own values at the same positions.
    Both mix these values and leave the others unchanged, so the sum is kept at every position. What
    both ends agree on is the mean of the two values that were mixed last, in a vector that each end
    stores for each peer. A value that is not sent stays in the difference to this vector, which
    grows until the value is sent. This is the error feedback of Stich, Cordonnier & Jaggi,
    "Sparsified SGD with Memory" (NeurIPS 2018), applied to messages, as in CHOCO (Koloskova, Stich
    & Jaggi, ICML 2019). CHOCO mixes slowly, with estimates that lag behind; here the values are
    current. The first exchange of an edge sends everything. The vectors only guide the choice: two
    ends that remember different ones (after a restart) still mix correctly.

    Payload of a request: the positions as a deflated bitmap, then the values. A reply has only the
    values.

    With `bits` the initiator's values are in bf16, and the reply is the quantized difference of the
    two messages. What is lost by rounding stays in the models, so the sum is kept as well.
    """

    share: float = 0.1
    bits: int = 0
    name = "topk"

    def __post_init__(self) -> None:
        if not 0 < self.share <= 1:
            raise ConfigError(f"the top-k share must be above 0 and at most 1, not {self.share}")
        if self.bits and not 2 <= self.bits <= 8:
            message = f"bits must be from 2 to 8, not {self.bits}"
            raise ConfigError(message, remedy="use 0 to send the values unchanged")

    @property
    def mixed_share(self) -> float:
        return self.share

    @property
    def for_means(self) -> tuple[Codec, Codec]:
        return Int8().for_means

    def encode_request(self, values: Array, agreed: Array | None = None) -> EncodedChunk:
        if agreed is None:
            return EncodedChunk(values)
        count = self._count_to_send(values.size)
        chosen = np.zeros(values.size, bool)
        largest = np.argpartition(np.abs(values - agreed), -count)[-count:]  # a NaN is largest
        chosen[largest] = True
        where = np.flatnonzero(chosen)
        positions = zlib.compress(np.packbits(chosen).data, 1, RAW_DEFLATE)
        encoded = self._request_codec.encode_request(values[where])
        coded = np.frombuffer(positions + encoded.payload.tobytes(), np.uint8)
        if coded.size >= values.nbytes:
            return EncodedChunk(values)
        return EncodedChunk(encoded.values, where, coded)

    def encode_reply(self, values: Array, request: EncodedChunk) -> EncodedChunk:
        if request.where is None:
            return EncodedChunk(values)
        if not self.bits:
            return EncodedChunk(values[request.where], request.where)
        with np.errstate(over="ignore", invalid="ignore"):
            coded = self._quantizer.encode(request.values - values[request.where])
            return self._reply_from_difference(request, coded)

    def _reply_from_difference(self, request: EncodedChunk, coded: Array) -> EncodedChunk:
        with np.errstate(over="ignore", invalid="ignore"):
            difference = self._quantizer.decode(coded, request.values.size)
            values = request.values - difference.astype(request.values.dtype, copy=False)
            return EncodedChunk(values, request.where, coded)

    @property
    def _quantizer(self) -> Quantizer:
        return Quantizer(bits=self.bits)

    @property
    def _request_codec(self) -> Codec:
        return BFloat16() if self.bits else Codec()

    def decode_message(
        self, payload: Array, size: int, dtype: DType, request: EncodedChunk | None = None
    ) -> EncodedChunk:
        if request is not None and request.where is not None and self.bits:
            count = request.values.size
            _check_size(payload, count, self._quantizer.nbytes(count))
            return self._reply_from_difference(request, payload)
        if request is not None:
            return EncodedChunk(as_values(payload, request.values.size, dtype), request.where)
        if payload.nbytes == size * dtype.itemsize:
            return EncodedChunk(payload.view(dtype))
        count = self._count_to_send(size)
        stream = zlib.decompressobj(RAW_DEFLATE)
        try:
            bitmap = np.frombuffer(stream.decompress(payload.data, size), np.uint8)
        except zlib.error as error:
            raise ProtocolError(f"malformed top-k payload: unreadable indices: {error}") from None
        where = np.flatnonzero(np.unpackbits(bitmap, count=size))
        if 8 * bitmap.size < size or not stream.eof or where.size != count:
            raise ProtocolError(
                f"malformed top-k payload: its bitmap does not select {count} of {size} values"
            )
        values = np.frombuffer(stream.unused_data, np.uint8)
        return EncodedChunk(self._request_codec.decode_message(values, count, dtype).values, where)

    def _count_to_send(self, size: int) -> int:
        return max(1, min(size, round(self.share * size)))


class Sign(Codec):
    """Selects gossip in one bit (see `worker.gossip`), which encodes its exchanges itself."""

    name = "sign"


CODECS: dict[str, type[Codec]] = {
    kind.name: kind for kind in (Codec, SinglePrecision, BFloat16, HalfPrecision, Int8, TopK, Sign)
}


def get(codec: str, **options: Any) -> Codec:
    """Return the codec with this name. Options that it does not have are ignored."""
    if codec not in CODECS:
        raise ConfigError(f"there is no codec {codec!r}", remedy=f"use {', '.join(CODECS)}")
    kind = CODECS[codec]
    return kind(**{each.name: options[each.name] for each in fields(kind) if each.name in options})
