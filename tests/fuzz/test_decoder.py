"""For malformed frames, the decoder raises ProtocolError or PeerRefused, and allocates little."""

import tracemalloc
from typing import Any

import numpy as np
import pytest

from decent.errors import PeerRefused, ProtocolError
from decent.worker import Packet
from decent.worker.wire import frames as wired
from decent.worker.wire import messages as m

from . import mutations
from .mutations import RUN, Tally

FLOAT = np.dtype("<f4")
LIMIT = 64
VALUES = np.arange(LIMIT, dtype=FLOAT)

BYTES = VALUES.view(np.uint8)
TIMING = m.Timing(2.0, 0.5, 1e6)
PACKETS = [
    Packet(m.Hello(1, 0, 2**41, {"layout": "d" * 40, "values": 10**6}, True, 1.5, -1)),
    Packet(m.Refuse(1, -1, 7, "no, for a reason")),
    Packet(m.Beat(1, 0, 7)),
    Packet(m.Beat(1, 0, 7, news=m.News(m.Need.EDGE, 2, 3, True, None, (m.Member(2, 5, 1),)))),
    Packet(m.Stepped(1, 0, 7, 12)),
    Packet(m.Probe(1, 0, 7, 1.5, False)),
    Packet(m.Rounded(1, 0, 7, 4, 1.5, 300), VALUES.view(np.uint8)),
    Packet(m.Gone(1, 0, 7, "its training process died")),
    Packet(m.Request(1, 0, 7, 7, 300, 4, 1.5, 2, (0.5, -1.25)), BYTES),
    Packet(m.Look(1, 0, 7, 7, 300, 4, 1.5, 2, (0.5, -1.25))),
    Packet(m.Reply(1, 0, 7, 7, 300, 4, 1.5), BYTES),
    Packet(m.Decline(1, 0, 7, 7, 300, 4, "merging")),
    Packet(m.Settled(1, 0, 7, 7, 300)),
    Packet(m.Show(1, 0, 7, 4, 1.5)),
    Packet(m.Update(1, 0, 7, m.Content(9, 1, 3, 5, 0, 2), TIMING), BYTES),
    Packet(m.Mix(1, 0, 7, 7, 3, 1, 2, m.Terms(1, 0.5, True, 99), True, 1.5, 0.1, 0.0), BYTES),
    Packet(m.Reset(1, 0, 7, 7, 0, 2)),
    Packet(m.Proposal(1, 0, 7, 9, 3, 2, (m.Layer(4, 900),)), BYTES),
    Packet(m.Update(1, 0, 7, m.Content(9, 1, 3, 5, 0, (m.Layer(4, 900),)), TIMING), BYTES),
    Packet(
        m.Status(
            1,
            0,
            7,
            2.5,
            9,
            0,
            True,
            (4, 3),
            (2, 3),
            m.Stage.ENDING,
            1.0,
            31,
            m.Report(1, 30, 0.01),
            0.02,
            0.5,
            0,
            m.Receipt(TIMING, 0.4),
        )
    ),
    Packet(m.Missing(1, 0, 7, 9, 0, 3, 4)),
    Packet(m.Read(1, 0, 7, 2, 1.5, True)),
    Packet(m.Values(1, 0, 7, 2, 1.5, m.Mark(9, 0, (4, 3), (77, 5))), BYTES),
    Packet(m.Shown(1, 0, 7, 4, 1.5, 300), VALUES),
    Packet(m.Parcel(1, 0, 7, 4, 1.5, 99, 300), BYTES),
    Packet(m.Delivered(1, 0, 7, 4, 1.5)),
    Packet(m.Memo(1, 0, 7, 99), BYTES),
    Packet(m.Ready(1, 0, 7, 0, (2, 300))),
    Packet(m.Begin(1, 0, 7, 0, ())),
    Packet(m.Partial(1, 0, 7, 0, (3,), 5, 1.5, 1.0), VALUES),
    Packet(m.Averaged(1, 0, 7, 0, (), 5, 1.5, (2,), 1.0), VALUES),
    Packet(m.Taken(1, 0, 7, 0, (), 5, 1.5)),
    Packet(m.Fetch(1, 0, 7, 0, ())),
    Packet(m.Held(1, 0, 7, 0, (), (2, 300))),
    Packet(m.Done(1, 0, 7, 0, ())),
    Packet(m.Close(1, 0, 7, 0, ())),
    Packet(m.DeadWorkers(1, 0, 7, 0, tuple(range(500)))),
]
VALID = mutations.once_each(PACKETS)


def attempt(frames: list[Any], tally: Tally) -> Packet | None:
    try:
        packet = wired.decode(frames, RUN, FLOAT, LIMIT)
    except (ProtocolError, PeerRefused) as error:
        tally.refused(error)
        return None
    tally.count(f"taken, and again the same: {type(packet.message).__name__}")
    return packet


def again_the_same(packet: Packet) -> None:
    frames = [bytes(frame) for frame in wired.encode(packet, RUN)]
    message, payload, check, _ = wired.decode(frames, RUN, FLOAT, LIMIT)
    assert message == packet.message
    assert (payload is None) == (packet.payload is None)
    if payload is not None and packet.payload is not None:
        assert payload.dtype == packet.payload.dtype
        assert payload.tobytes() == packet.payload.tobytes()
        assert check == m.checksum(payload)
        most = LIMIT * FLOAT.itemsize
        if isinstance(packet.message, m.ContinuousMessage | m.Mix):
            most = wired.largest_frame(LIMIT, FLOAT)
        assert 0 < payload.nbytes <= most


def test_every_kind_of_message_is_tried() -> None:
    assert {type(packet.message) for packet in PACKETS} == {*m.message_classes()}


@pytest.mark.timeout(0)
def test_malformed_frames_are_refused_with_a_reason() -> None:
    tally = Tally("frames to the decoder")
    rng = np.random.default_rng(mutations.seed())
    for frames in mutations.some(
        round(0.85 * mutations.frames_wanted()), rng, VALID, LIMIT * FLOAT.itemsize
    ):
        packet = attempt(frames, tally)
        if packet is not None:
            again_the_same(packet)
    tally.show()
    refused = sum(n for words, n in tally.counts.items() if not words.startswith("taken"))
    assert refused > tally.total / 2


def test_no_frame_costs_more_memory_than_itself() -> None:
    """An element of a list takes one byte on the wire and some words in memory. So decoding takes a
    few times the header's size, whatever it claims, and no memory for the payload."""
    tally, rng = Tally("frames whose memory was watched"), np.random.default_rng(1)
    watched = [*mutations.some(4_000, rng, VALID, LIMIT * FLOAT.itemsize), *bombs()]
    worst = 0.0
    tracemalloc.start()
    try:
        for frames in watched:
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            attempt(frames, tally)
            grown = tracemalloc.get_traced_memory()[1] - before
            header = min(wired.HEADER_BYTES, len(frames[0])) if frames else 0
            assert grown <= 16_384 + 32 * header, frames[0][:40]
            worst = max(worst, grown)
    finally:
        tracemalloc.stop()
    tally.show()
    print(f"  most for one of them: {worst:,.0f} bytes")


def bombs() -> list[list[bytes]]:
    """Return headers of the maximum size that take as much memory as possible."""
    room = wired.HEADER_BYTES - 200
    kind = bytes([0x96, wired.VERSION, 0xA0 + len(RUN)]) + RUN.encode()
    start = (
        kind + b"\x86\xa4kind\xa8obituary\xa3src\x01\xa3dst\x00\xa5epoch\x07\xa5round\x00\xa4dead"
    )
    count = room.to_bytes(4, "big")
    return [
        [start + b"\xdd" + count + b"\x01" * room],  # small numbers
        [
            start
            + b"\xdd"
            + (room // 9).to_bytes(4, "big")
            + (b"\xcf" + b"\x00\x1f" * 4) * (room // 9)
        ],
        [start + b"\xdd" + count + b"\x90" * room],  # empty lists
        [start + b"\xdd" + count + b"\x80" * room],
        [start + b"\x91" * room],
        [start + b"\x81\xa0" * (room // 2)],
        [kind + b"\xdd" + count + b"\x90" * room],
        [b"\x96\xdd" + count + b"\x90" * room],
        [b"\x96\x05\xdb" + count + b"x" * room],
        [b"\xdd" + count + b"\x90" * room],
        [b"\xdf" + (room // 2).to_bytes(4, "big") + b"\xa0\x90" * (room // 2)],
    ]
