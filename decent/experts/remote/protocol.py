"""The messages between a caller and an expert host, and their encoding.

A message is a header like those of workers (`worker.wire.frames`) and a frame of named tensors in
safetensors format, which may be empty.

    Hello  →  Welcome     the served experts, each with the digest of its weights
    Velocity  →  Answer   x [N, *S], t [N], optionally labels, condition [N]  →  velocity [N, *S]
    Captioned  →  Answer  the same with captions, where condition [N] are their numbers
               →  Missing the digests of captions that the host does not have
    Caption               one of these, caption [1 + T, W]; then the request is repeated
    (any)  →  Refuse      the reason, as text

So the tokens of a caption, which may be megabytes, are sent once to each host.

`seq` is chosen by the caller and identifies the request that is answered. A velocity depends only
on its request, so a request can be repeated, also at another host. Nothing is pickled, and decoding
takes no more memory than the frames.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import msgspec
from safetensors.torch import load, save
from torch import Tensor
from xxhash import xxh3_64_intdigest as checksum
from xxhash import xxh3_128_hexdigest

from decent.errors import ProtocolError
from decent.worker.wire import frames
from decent.worker.wire.messages import Count

RUN = "experts"
"""stands for the name of a run in the header"""
MAX_EXPERTS = 64  # at one address
MAX_ROWS = 16_384  # in a request
MAX_STEPS = 1_000  # in a request
MAX_CAPTIONS = 256  # different ones in a request
MAX_WAITING_ROWS = 2 * MAX_ROWS  # of a caller at one address: a request is answered, another waits
MAX_MESSAGE_BYTES = 2**30

Number = Annotated[int, msgspec.Meta(ge=0, lt=MAX_EXPERTS * 1024)]
Name = Annotated[str, msgspec.Meta(max_length=200)]
Tensors = Mapping[str, Tensor]


class ExpertMessage(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="kind", tag=str.lower
):
    """The base of all messages. `seq` is the request's id, or 0 for the connection itself."""

    seq: Count = 0


class CallerHello(ExpertMessage, tag="hello", frozen=True):
    """The first message of a caller, which asks for the served experts."""


class Welcome(ExpertMessage, frozen=True, kw_only=True):
    """The served experts, with the digests of their weights."""

    experts: Annotated[tuple[tuple[Number, Name], ...], msgspec.Meta(max_length=MAX_EXPERTS)]


class Velocity(ExpertMessage, frozen=True, kw_only=True):
    """A request that one expert, identified by number and digest, predict a batch's velocities.

    With several steps, it asks for the mean velocity over them (`ensemble.EulerSteps`).
    """

    expert: Number
    digest: Name
    steps: Annotated[int, msgspec.Meta(ge=1, le=MAX_STEPS)] = 1
    h: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    guidance: float = 1.0


Digests = Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_CAPTIONS)]


class Captioned(Velocity, frozen=True, kw_only=True):
    """A velocity request conditioned on caption embeddings, which are named by their digests."""

    captions: Digests


class MissingCaptions(ExpertMessage, tag="missing", frozen=True, kw_only=True):
    """The server's reply that it lacks some captions: the caller sends them and retries."""

    captions: Digests


class Caption(ExpertMessage, frozen=True):
    """A caption that the host has asked for, as the tensor `caption`."""


class Answer(ExpertMessage, tag="answer", frozen=True):
    """The server's reply to a request, with the predicted velocities as the tensor `u`."""


class Rejection(ExpertMessage, tag="refuse", frozen=True, kw_only=True):
    """The server's reply that it rejects a request, with the reason."""

    reason: Annotated[str, msgspec.Meta(max_length=2000)]


_message = msgspec.msgpack.Decoder(
    CallerHello | Welcome | Velocity | Captioned | MissingCaptions | Caption | Answer | Rejection
)


def frame_bytes(shape: Sequence[int], caption: Sequence[int] = (0,)) -> int:
    """Return the size of the largest frame for samples of `shape`, and captions of `caption`.

    It has as many rows as allowed, with a condition that is no larger than the samples, or one
    caption.
    """
    largest = max(MAX_ROWS * 8 * (2 * math.prod(shape) + 1), 8 * math.prod(caption))
    return min(MAX_MESSAGE_BYTES, frames.HEADER_BYTES + largest)


def caption_digest(caption: Tensor) -> str:
    """Return the digest of a caption, which does not depend on the precision it is sent with."""
    return xxh3_128_hexdigest(caption.float().contiguous().numpy().data)


def encode(message: ExpertMessage, tensors: Tensors | None = None) -> list[bytes]:
    """Return the frames of a message. Tensors are copied."""
    kept = {name: each.detach().cpu().contiguous() for name, each in (tensors or {}).items()}
    payload = save(kept) if kept else b""
    header = frames.encode_header(msgspec.msgpack.encode(message), RUN, checksum(payload), None)
    return [header, payload]


def decode(received: Sequence[Any]) -> tuple[ExpertMessage, dict[str, Tensor]]:
    """Return the message and its tensors.

    Raises ProtocolError for malformed or damaged frames, and PeerRefused for another version.
    """
    _, body, check, _ = frames.decode_header(received)
    payload = b"".join(received[1:])
    if check != checksum(payload):
        raise ProtocolError("the message is damaged")
    try:
        return _message.decode(body), load(payload) if payload else {}
    except Exception as error:
        raise ProtocolError(f"the message is malformed: {error}") from None
