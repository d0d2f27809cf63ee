"""Messages are decoded unchanged, and anything else is a ProtocolError."""

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import PeerError, PeerRefused, ProtocolError
from decent.experts.remote import protocol
from decent.experts.remote.protocol import Answer, CallerHello, Rejection, Velocity, Welcome
from decent.worker.wire import frames

MESSAGES = [
    CallerHello(),
    Welcome(experts=((0, "a"), (3, "b"))),
    Velocity(7, expert=2, digest="digest"),
    Velocity(9, expert=2, digest="digest", steps=4, h=0.1, guidance=2.5),
    Answer(8),
    Rejection(8, reason="no"),
]
KINDS = [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.int64]
X = torch.arange(6.0).reshape(2, 3)


@given(
    st.sampled_from(MESSAGES), st.lists(st.sampled_from(KINDS), max_size=3),
    st.lists(st.integers(0, 4), max_size=4),
)  # fmt: skip
def test_messages_are_decoded_unchanged(
    message: protocol.ExpertMessage, kinds: list[torch.dtype], shape: list[int]
) -> None:
    sent = {str(i): torch.randn(shape).to(kind) for i, kind in enumerate(kinds)}
    back, came = protocol.decode(protocol.encode(message, sent))
    assert back == message
    assert came.keys() == sent.keys()
    for name, each in came.items():
        torch.testing.assert_close(each, sent[name], rtol=0, atol=0)


@given(st.sampled_from(MESSAGES), st.data())
def test_a_changed_byte_is_detected(message: protocol.ExpertMessage, data: st.DataObject) -> None:
    sent = protocol.encode(message, {"x": X})
    which = data.draw(st.integers(0, 1))
    at = data.draw(st.integers(0, len(sent[which]) - 1))
    changed = bytearray(sent[which])
    changed[at] ^= data.draw(st.integers(1, 255))
    sent[which] = bytes(changed)
    with pytest.raises(PeerError):
        protocol.decode(sent)


@given(st.lists(st.binary(max_size=200), max_size=4))
def test_random_bytes_are_refused(noise: list[bytes]) -> None:
    with pytest.raises(PeerError):
        protocol.decode(noise)


def forged(message: object, payload: bytes = b"") -> list[bytes]:
    """A whole message, sealed as it should be, of any content."""
    body = msgspec.msgpack.encode(message)
    return [frames.encode_header(body, protocol.RUN, protocol.checksum(payload), None), payload]


HELLO = {"kind": "hello", "seq": 0}
ASKED = {"kind": "velocity", "seq": 1, "expert": 0, "digest": "d"}
TENSORS = protocol.encode(CallerHello(), {"x": X})[1]


@pytest.mark.parametrize(
    ("message", "payload"),
    [
        (None, b""), ([], b""), (HELLO | {"kind": "nothing"}, b""), (HELLO | {"seq": -1}, b""),
        (ASKED | {"digest": "d" * 201}, TENSORS), (HELLO | {"more": 1}, b""),
        (ASKED | {"steps": 0}, TENSORS), (ASKED | {"steps": 1001}, TENSORS),
        (ASKED | {"h": 1.5}, TENSORS), (HELLO, b"12345678"), (HELLO, TENSORS[:-1]),
        (HELLO, TENSORS.replace(b"[2,3]", b"[9,9]")), (HELLO, TENSORS.replace(b"F32", b"OBJ")),
    ],
)  # fmt: skip
def test_malformed_messages_are_refused(message: object, payload: bytes) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        protocol.decode(forged(message, payload))


def test_another_version_has_its_own_error() -> None:
    hello = msgspec.msgpack.encode(CallerHello())
    other = frames.encode_header(
        hello, protocol.RUN, protocol.checksum(b""), None, frames.VERSION + 1
    )
    with pytest.raises(PeerRefused, match=f"version {frames.VERSION + 1}"):
        protocol.decode([other, b""])
