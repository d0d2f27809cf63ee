"""The format of messages on the wire.

A message is one MessagePack frame `[VERSION, run, message, check, place, seal]`. If there is a
payload, a second frame has its raw bytes, little-endian: an exchange's values as the codec encodes
them, or the values of the merge. `check` is the checksum of the payload, 64 bits of XXH3, and
`seal` the checksum of the fields before it. For a payload in shared memory there is no second
frame, and `place` says where it is. Nothing is pickled, every number in a header is finite and
within bounds, and nothing is allocated before its size has been checked.
"""

from collections.abc import Callable, Sequence
from functools import reduce
from operator import or_
from typing import Any

import msgspec
import numpy as np
import xxhash

from decent.errors import PeerRefused, ProtocolError
from decent.worker.wire import messages as m

VERSION = 23
OTHER_VERSION = f"peer uses protocol version {{}}, this worker {VERSION}"
HEADER_BYTES = 16_384
"""maximum size of a header; real ones have some hundred bytes"""

Place = tuple[m.Count, m.Count, m.Count]
"""location of a payload in its sender's shared memory: slot, generation, number of bytes (see
`transport.shared`)"""
Header = tuple[int, str, msgspec.Raw, m.Check | None, Place | None, m.Check]
Find = Callable[[Place], tuple[np.ndarray[Any, Any], Callable[[], bool]] | None]

_encoder = msgspec.msgpack.Encoder()
_header_decoder = msgspec.msgpack.Decoder(Header)
_message_decoder = msgspec.msgpack.Decoder[m.Message](reduce(or_, m.message_classes()))


def largest_payload(chunk: int, dtype: np.dtype[Any]) -> int:
    """Return the maximum bytes in the payload of an update of 16 chunks of `chunk` values."""
    return max(HEADER_BYTES, chunk * dtype.itemsize)


def largest_frame(chunk: int, dtype: np.dtype[Any]) -> int:
    """Return the maximum bytes in any frame: two bits and the scales for a piece of 64 chunks."""
    return 5 * largest_payload(chunk, dtype)


def encode(packet: m.Packet, run: str, place: Place | None = None) -> list[Any]:
    """Serialize `packet` into a header frame and a zero-copy payload frame.

    A payload in shared memory, at `place`, gets no frame.
    """
    payload = packet.payload
    check = None
    if payload is not None and place is None:
        check = m.checksum(payload)
    header = encode_header(_encoder.encode(packet.message), run, check, place)
    if check is None or payload is None:
        return [header]
    return [header, payload.data.cast("B")]


def encode_header(
    body: bytes, run: str, check: int | None, place: Place | None, version: int = VERSION
) -> bytes:
    """Return the header of an encoded message, with its checksum."""
    sum_ = _header_checksum(version, run, body, check, place)
    return _encoder.encode((version, run, msgspec.Raw(body), check, place, sum_))


def fingerprint(packet: m.Packet) -> int:
    """Return a hash of the message and its payload. The sender and the receiver get the same."""
    check = packet.check
    if check is None and packet.payload is not None:
        check = m.checksum(packet.payload)
    return _header_checksum(VERSION, "", _encoder.encode(packet.message), check, None)


def decode(
    frames: Sequence[Any], run: str, dtype: np.dtype[Any], limit: int, find: Find | None = None
) -> m.Packet:
    """Return the packet that `frames` contain.

    A payload has at most `limit` values of `dtype`, or as many bytes. `find` looks up a payload in
    shared memory, and returns its bytes and a function that tells whether they are still there.
    Raise ProtocolError for malformed frames and PeerRefused for another version or run.
    """
    their_run, body, check, place = decode_header(frames)
    if their_run != run:
        raise PeerRefused(
            f"peer belongs to run {their_run[:80]!r}, this worker to run {run!r}: "
            "check the address, or whether another run uses the port"
        )
    try:
        message = _message_decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"malformed header: {error}") from None
    _check_payload_location(message, len(frames) == 2, check, place)
    if place is not None:
        found = None if find is None else find(place)
        if found is None:
            raise ProtocolError(f"there is no payload in shared memory at {place}")
        return m.Packet(message, _typed_payload(message, found[0], dtype, limit), intact=found[1])
    if check is not None:
        return m.Packet(message, _typed_payload(message, frames[1], dtype, limit), check)
    return m.Packet(message)


def decode_header(frames: Sequence[Any]) -> tuple[str, msgspec.Raw, int | None, Place | None]:
    """Parse a header into (run id, message body, payload checksum, shared-memory location).

    Raise the same errors as `decode`.
    """
    if not 1 <= len(frames) <= 2:
        raise ProtocolError(
            f"a message has {len(frames)} frames instead of a header and at most one payload"
        )
    if len(frames[0]) > HEADER_BYTES:
        raise ProtocolError(f"a header has {len(frames[0])} bytes, the maximum is {HEADER_BYTES}")
    try:
        version, run, body, check, place, sum_ = _header_decoder.decode(frames[0])
    except msgspec.ValidationError as error:
        _check_version(frames[0])
        raise ProtocolError(
            f"a message header is not [version, run, message, …]: {error}"
        ) from None
    except Exception as error:
        raise ProtocolError(f"a header is not MessagePack ({type(error).__name__})") from None
    if sum_ != _header_checksum(version, run, memoryview(body), check, place):
        raise ProtocolError("a message header is damaged: its checksum does not match")
    if version != VERSION:
        raise PeerRefused(OTHER_VERSION.format(version))
    return run, body, check, place


def _check_version(header: Any) -> None:
    """Raise PeerRefused if an unparsable header seems to be from another protocol version.

    Such a header is a short list that begins with another small number.
    """
    start = bytes(header[:2])
    if len(start) == 2 and 0x90 < start[0] < 0xA0 and start[1] < 0x80 and start[1] != VERSION:
        raise PeerRefused(OTHER_VERSION.format(start[1]))


def _header_checksum(
    version: int, run: str, body: Any, check: int | None, place: Place | None
) -> int:
    """Return the checksum of a header. Without it, a damaged header could name another exchange,
    worker or epoch."""
    start = xxhash.xxh3_64_intdigest(f"{version}/{run}/{check}/{place}".encode())
    return xxhash.xxh3_64_intdigest(body, seed=start)


def _check_payload_location(
    message: m.Message, framed: bool, check: int | None, place: Place | None
) -> None:
    """Raise ProtocolError if a message's payload is missing, unexpected or given twice."""
    needed = isinstance(message, m.WithPayload)
    if framed != (check is not None) or needed != (framed != (place is not None)):
        with_or_without = "without" if needed else "with"
        raise ProtocolError(f"{message.kind} {with_or_without} a payload")


def _typed_payload(
    message: m.Message, memory: Any, dtype: np.dtype[Any], limit: int
) -> np.ndarray[Any, Any]:
    """Return `memory` as an array of the type that `message` has. Raise ProtocolError if the size
    does not fit."""
    number = np.dtype(np.uint8) if isinstance(message, m.Coded) else dtype
    size = len(memory)
    most = limit * dtype.itemsize
    if isinstance(message, m.ContinuousMessage | m.Mix):
        most = largest_frame(limit, dtype)
    if not 0 < size <= most or size % number.itemsize:
        raise ProtocolError(
            f"a payload has {size} bytes, but must be an array of {number} with 1 to {most} bytes"
        )
    return np.frombuffer(memory, number)
