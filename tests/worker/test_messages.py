"""The wire format: valid messages are decoded unchanged, and malformed ones are refused."""

from typing import Any, get_type_hints

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET, UnsetType

from decent.errors import PeerRefused, ProtocolError
from decent.worker import Limits, Packet, StepClock
from decent.worker.context import Context
from decent.worker.wire import frames as wired
from decent.worker.wire import messages as m

from .common import examples

DTYPES = [np.dtype("<f4"), np.dtype("<f8")]
LIMIT = 64
MIX = get_type_hints(m.Request, include_extras=True)["mix"]
KINDS = m.message_classes()
REALS = st.floats(-1e300, 1e300)
COUNTS = st.integers(0, 2**53 - 1)
WORKERS = st.lists(st.integers(0, 500), max_size=20).map(tuple)
REPORTS = st.builds(
    m.Report, COUNTS, COUNTS, st.floats(0, 1e300), means=st.none() | COUNTS, degree=...
)
PAIRS = st.lists(st.tuples(COUNTS, COUNTS), max_size=3).map(tuple)
VERDICTS = st.builds(m.Verdict, WORKERS, WORKERS, WORKERS, WORKERS, st.booleans(), PAIRS)
DURATIONS = st.floats(0, m.LONGEST_S)
SECONDS = st.floats(-1e12, 1e12)
LAYERS = st.builds(m.Layer, st.integers(1, 2**32 - 1), st.integers(0, 2**62 - 1))
TIMINGS = st.builds(m.Timing, SECONDS, DURATIONS, st.floats(1e-3, 1e15))
LEASES = st.lists(st.builds(m.Lease, *[COUNTS] * 5), max_size=3).map(tuple)
READINGS = st.none() | st.builds(m.Reading, COUNTS, COUNTS, LEASES, COUNTS, COUNTS, COUNTS)
TRAININGS = st.builds(m.Training, COUNTS, st.integers(-99, 99), COUNTS, COUNTS, READINGS)
PROGRESSES = st.builds(m.Progress, TRAININGS, COUNTS, DURATIONS, COUNTS, ended=..., finish=...)
MEMBERS = st.builds(m.Member, COUNTS, COUNTS, COUNTS, health=..., role=..., progress=PROGRESSES)
NEWS = st.builds(
    m.News, st.sampled_from(m.Need), COUNTS, COUNTS, st.booleans(), COUNTS, st.tuples(MEMBERS)
)
WORKS = st.builds(m.Work, COUNTS, COUNTS, COUNTS)
FIELDS = {
    m.Standing | None: st.none()
    | st.builds(m.Standing, COUNTS, COUNTS, st.booleans(), st.none() | WORKS),
    m.News | None: st.none() | NEWS,
    m.Pair | None: st.none() | st.tuples(COUNTS, COUNTS),
    m.Hops: st.integers(0, m.MAX_REPORTS),
    m.Layers: st.lists(LAYERS, min_size=1, max_size=4).map(tuple),
    m.Content: st.builds(
        m.Content, *[COUNTS] * 5, st.lists(LAYERS, min_size=1, max_size=4).map(tuple)
    ),
    m.Progress | None: st.none() | PROGRESSES,
    m.Timing | None: st.none() | TIMINGS,
    m.Receipt | None: st.none() | st.builds(m.Receipt, TIMINGS, DURATIONS),
    m.Mark: st.builds(m.Mark, COUNTS, COUNTS, WORKERS, WORKERS),
    m.Stage: st.sampled_from(m.Stage),
    m.Report: REPORTS,
    m.Counts: WORKERS,
    m.Seconds: SECONDS,
    m.Duration: DURATIONS,
    m.OwnWeight: st.floats(0, 1e200),
    m.Reports | UnsetType: st.just(UNSET) | st.lists(REPORTS, max_size=5).map(tuple),
    m.Verdict | UnsetType: st.just(UNSET) | VERDICTS,
    m.Pairs | UnsetType: st.just(UNSET) | PAIRS,
    m.Terms: st.builds(
        m.Terms, st.integers(0, 2) | st.tuples(LAYERS), DURATIONS, st.booleans(), COUNTS
    ),
    m.Count: COUNTS,
    m.Count | None: st.none() | COUNTS,
    m.Known: st.integers(-1, 2**53 - 1),
    m.Check: st.integers(0, 2**64 - 1),
    m.Real: REALS,
    m.Real | None: st.none() | REALS,
    m.Weight: st.floats(0, 1e300),
    str: st.text(max_size=20),
    bool: st.booleans(),
    dict[str, m.Count | str]: st.dictionaries(st.text(max_size=20), st.text(max_size=20)),
    tuple[m.Count, ...]: WORKERS,
    MIX: st.lists(REALS, max_size=6).map(tuple),
}


@st.composite
def packets(draw: st.DrawFn, dtype: np.dtype[Any] = DTYPES[0]) -> Packet:
    kind = draw(st.sampled_from(KINDS))
    hints = {name: FIELDS[hint] for name, hint in get_type_hints(kind, include_extras=True).items()}
    message = kind(**{name: draw(hints[name]) for name in kind.__struct_fields__})
    if not isinstance(message, m.WithPayload):
        return Packet(message)
    values = np.arange(draw(st.integers(1, LIMIT))).astype(dtype)
    return Packet(message, values.view(np.uint8) if isinstance(message, m.Coded) else values)


def wire(packet: Packet) -> list[bytes]:
    return [bytes(frame) for frame in wired.encode(packet, "run")]


def with_payload(message: m.Message) -> list[bytes]:
    return wire(Packet(message, np.zeros(8, np.uint8)))


def sealed(
    body: Any, check: Any = None, place: Any = None, run: str = "run", **given: int
) -> bytes:
    """Return a header with its checksum."""
    return wired.encode_header(msgpack.packb(body), run, check, place, **given)


REPLY = m.Reply(0, 1, 0, 0, 0, 0, 0.0)
SHOWN = m.Shown(0, 1, 0, 0, 0.0, 1)
SHAPE = "not \\[version, run, message, …\\]"


@examples(100)
@given(st.data(), st.sampled_from(DTYPES))
def test_round_trip(data: st.DataObject, dtype: np.dtype[Any]) -> None:
    packet = data.draw(packets(dtype))
    message, payload, check, _ = wired.decode(wire(packet), "run", dtype, LIMIT)
    assert message == packet.message
    assert type(message) is type(packet.message)
    if packet.payload is None:
        assert payload is None
    else:
        np.testing.assert_array_equal(payload, packet.payload, strict=True)
        assert check == m.checksum(packet.payload)


@pytest.mark.parametrize(
    ("frames", "words"),
    [
        ([], "0 frames"),
        ([b"", b"", b""], "3 frames"),
        ([b"\x96"], "not MessagePack"),
        ([b"\x91" * 5000 + b"\x01"], SHAPE),
        ([b"\xdd\xff\xff\xff\xff"], SHAPE),
        ([b"\x96" + b"\x91" * 1000 + b"\x01\xa3run\x80"], SHAPE),
        ([bytes((0x96, wired.VERSION)) + b"\x91" * 1000 + b"\x01\x80"], SHAPE),
        ([bytes((0x96, wired.VERSION)) + b"\xa3run" + b"\x91" * 10_000 + b"\x01"], "not Mess"),
        ([msgpack.packb([wired.VERSION, "run"])], SHAPE),
        ([sealed({"kind": "gossip"})], "malformed header"),
        ([sealed({"kind": "beat", "src": 0, "dst": 1})], "epoch"),
        ([bytes(wired.HEADER_BYTES + 1)], "the maximum is"),
        ([*wire(Packet(m.Beat(0, 1, 0))), b"1234"], "beat with a payload"),
        (wire(Packet(REPLY)), "reply without a payload"),
        ([*wire(Packet(REPLY)), b"1"], "reply without a payload"),
        ([with_payload(REPLY)[0]], "reply without a payload"),
        ([with_payload(REPLY)[0], b""], "has 0 bytes"),
        ([with_payload(SHOWN)[0], b"12345"], "has 5 bytes"),
        ([with_payload(REPLY)[0], bytes(4 * LIMIT + 4)], "has 260 bytes"),
    ],
)  # fmt: skip
def test_malformed_frames_are_refused(frames: list[bytes], words: str) -> None:
    with pytest.raises(ProtocolError, match=words):
        wired.decode(frames, "run", DTYPES[0], LIMIT)


GOOD: dict[str, Any] = {
    "request": {"seq": 3, "chunk": 2, "asked_s": 1.5, "settled": 1, "mix": [0.5], "to_epoch": 4},
    "reply": {"seq": 3, "chunk": 2, "asked_s": 1.5, "to_epoch": 4},
    "settled": {"seq": 3, "to_epoch": 4},
    "partial": {"round": 0, "dead": [], "chunk": 2, "asked_s": 1.5, "weight": 1.5},
    "taken": {"round": 0, "dead": [3], "chunk": 2, "asked_s": 1.5},
}


def with_field(kind: str, **changed: Any) -> list[bytes]:
    head = {"kind": kind, "src": 0, "dst": 1, "epoch": 0, **GOOD[kind], **changed}
    payload = [bytes(8)] if kind in ("request", "reply", "partial") else []
    return [sealed(head, 9 if payload else None), *payload]


@pytest.mark.parametrize("kind", GOOD)
def test_fields_within_bounds_are_accepted(kind: str) -> None:
    assert wired.decode(with_field(kind), "run", DTYPES[0], LIMIT).message.src == 0


@pytest.mark.parametrize(
    ("kind", "changed"),
    [
        *[(kind, {name: value}) for kind in GOOD for name in GOOD[kind] for value in (-1, 2**60)
          if name in ("seq", "chunk", "settled", "to_epoch", "round")],
        *[("request", {"mix": [value]}) for value in (float("nan"), float("inf"), 1e301)],
        ("request", {"mix": [0.5] * (m.SLOTS + 1)}),
        *[("partial", {"weight": value}) for value in (-1e-320, -1.0, float("nan"), float("inf"))],
        ("taken", {"dead": [-1]}),
        ("reply", {"src": -1}),
    ],
)  # fmt: skip
def test_fields_out_of_bounds_are_refused(kind: str, changed: dict[str, Any]) -> None:
    name = next(iter(changed))
    with pytest.raises(ProtocolError, match=rf"malformed header: .*\$\.{name}"):
        wired.decode(with_field(kind, **changed), "run", DTYPES[0], LIMIT)


def test_a_checksum_detects_any_flipped_bit() -> None:
    values = np.random.default_rng(0).normal(size=50).astype("f4")
    packet = Packet(SHOWN, values, m.checksum(values))
    assert not packet.damaged
    for bit in range(8 * values.nbytes):
        other = values.copy()
        other.view(np.uint8)[bit // 8] ^= 1 << bit % 8
        assert packet._replace(payload=other).damaged


@pytest.mark.parametrize("message", [REPLY, m.Beat(0, 1, 5), m.Ready(1, 0, 5, 0, (3,))])
def test_the_checksum_of_a_header_detects_any_flipped_bit(message: m.Message) -> None:
    """A damaged header must not name another exchange, worker, version or run."""
    [header, *_] = wire(Packet(message))
    for bit in range(8 * len(header)):
        damaged = bytearray(header)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(ProtocolError):
            wired.decode([bytes(damaged), bytes(4)], "run", DTYPES[0], LIMIT)


def test_another_run_and_another_version_are_refused() -> None:
    beat = {"kind": "beat", "src": 0, "dst": 1, "epoch": 0}
    with pytest.raises(PeerRefused, match="belongs to run 'other', this worker to run 'run'"):
        wired.decode([sealed(beat, run="other")], "run", DTYPES[0], LIMIT)
    with pytest.raises(PeerRefused, match=f"version 99, this worker {wired.VERSION}"):
        wired.decode([sealed(beat, version=99)], "run", DTYPES[0], LIMIT)


def test_payloads_are_not_copied() -> None:
    values = np.arange(8, dtype="<f4")
    header, payload = wired.encode(Packet(SHOWN, values), "run")
    assert np.shares_memory(np.frombuffer(payload, "<f4"), values)
    frame = bytes(payload)
    decoded = wired.decode([header, frame], "run", DTYPES[0], LIMIT).payload
    assert decoded is not None
    assert np.shares_memory(decoded, np.frombuffer(frame, "<f4"))


@examples(100)
@given(st.text(max_size=3000) | st.text(st.characters(categories=["Cs", "Lu"])))
def test_any_reason_can_be_sent(reason: str) -> None:
    """An error's text may be long, and may have any characters."""
    context = Context(0, "run", 0, Limits(), StepClock(), lambda event: None)
    context.send(1, m.Gone, reason=reason * 20)
    message = wired.decode(wire(context.outbox[0]), "run", DTYPES[0], LIMIT).message
    assert isinstance(message, m.Gone)
    assert message.reason == (reason * 20)[: m.MAX_REASON].encode("utf-8", "replace").decode()
