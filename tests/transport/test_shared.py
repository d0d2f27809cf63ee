"""Payloads through shared memory arrive unchanged or not at all, and leave nothing behind."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from decent.files import copies
from decent.files.writing import write_json
from decent.runtime.shared.endpoints import Endpoints
from decent.system.memory import create_shared_memory
from decent.transport.shared import (
    Arena,
    ArenaLocation,
    PayloadLocation,
    PeerArena,
    SharedPayloads,
    ValuesLocation,
    machine_id,
)

pytestmark = pytest.mark.skipif(
    not machine_id(), reason="no anonymous shared memory on this system"
)
LANES = 4


def arena(size: int = 4096, slots: int = 4) -> tuple[Arena, ArenaLocation]:
    made = Arena(size, slots)
    assert made.location is not None
    return made, made.location


def payload(seed: int, size: int = 1000) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 256, size, dtype=np.uint8)


def taken(reader: PeerArena, mark: PayloadLocation) -> bytes | None:
    found = reader.take(mark)
    return found[0].tobytes() if found is not None and found[1]() else None


def test_a_payload_arrives_unchanged() -> None:
    ours, place = arena()
    reader = PeerArena(place)
    for seed in range(20):
        sent = payload(seed, 8 * (seed + 1))
        assert taken(reader, ours.put(seed % 4, sent)) == sent.tobytes()


def test_a_payload_written_in_place_is_not_copied() -> None:
    ours, place = arena()
    memory, sent = ours.open(2, 1000), payload(7)
    memory[:] = sent
    mark = ours.put(2, memory)
    assert mark[0] == 2
    assert taken(PeerArena(place), mark) == sent.tobytes()


def test_a_late_reader_notices_that_the_payload_has_changed() -> None:
    ours, place = arena()
    reader = PeerArena(place)
    mark = ours.put(1, payload(0))
    found = reader.take(mark)
    assert found is not None
    assert found[1]()
    ours.open(1, 1000)  # while it is being read
    assert not found[1]()
    assert reader.take(mark) is None
    again = ours.put(1, payload(1))
    assert reader.take(mark) is None
    assert taken(reader, again) == payload(1).tobytes()


def test_a_half_written_payload_cannot_be_read() -> None:
    ours, place = arena()
    ours.put(0, payload(0))
    ours.open(0, 1000)
    reader = PeerArena(place)
    assert all(reader.take((0, generation, 1000)) is None for generation in range(6))


@pytest.mark.parametrize("mark", [(9, 2, 8), (1, 0, 10**9), (1, 2, 0), (2**53 - 1, 2, 8)])
def test_invalid_payload_locations(mark: PayloadLocation) -> None:
    ours, place = arena()
    ours.put(1, payload(0))
    assert PeerArena(place).take(mark) is None


def test_a_peers_memory_is_read_only() -> None:
    ours, place = arena()
    found = PeerArena(place).take(ours.put(1, payload(0)))
    assert found is not None
    assert not found[0].flags.writeable


def test_only_arenas_are_opened(tmp_path: Path) -> None:
    _, place = arena()
    with (tmp_path / "other").open("w+b") as file:
        for wrong in (
            replace(place, machine="elsewhere"),
            replace(place, fd=file.fileno()),
            replace(place, pid=2**22 + 1),
            replace(place, values=ValuesLocation(file.fileno(), 0, 8)),
        ):
            with pytest.raises(OSError, match=r"descriptor|No such|machine"):
                PeerArena(wrong)


def told(folder: Path, known: Any) -> ArenaLocation | None:
    """Return the arena location that a worker's file contains."""
    write_json(folder / "workers/0/endpoint.json", {"arena": known})
    return Endpoints(folder).find(0).arena


@pytest.mark.parametrize("known", [None, 3, [], {}, {"machine": "x"}, {"values": {"fd": 1}}])
def test_invalid_arena_locations(tmp_path: Path, known: Any) -> None:
    assert told(tmp_path, known) is None


def test_arena_locations_with_invalid_fields(tmp_path: Path) -> None:
    _, place = arena()
    good = msgspec.to_builtins(place)
    assert told(tmp_path, good) == place
    for key in ("pid", "fd", "slots", "size"):
        assert told(tmp_path, {**good, key: "many"}) is None
        assert told(tmp_path, {**good, key: -1}) is None


def test_live_parameters_are_read_in_place() -> None:
    board = create_shared_memory(0)
    os.ftruncate(board, 4096)
    made = Arena(64, 2, ValuesLocation(board, 96, 400))
    assert made.location is not None
    reader = PeerArena(made.location)
    os.pwrite(board, bytes(range(100)), 96)
    seen = reader.values(10, 20)
    assert seen is not None
    assert seen.tolist() == list(range(10, 20))
    os.pwrite(board, b"\xff", 96 + 12)
    assert seen[2] == 255
    assert not seen.flags.writeable
    assert [reader.values(*part) for part in ((390, 401), (-4, 4), (8, 8))] == [None] * 3
    os.close(board)


def test_nothing_is_left_of_a_process_that_was_killed() -> None:
    def in_memory() -> set[str]:  # other tests' runs have live folders there
        return {name for name in os.listdir("/dev/shm") if not name.startswith(copies.PREFIX)}

    before = in_memory()
    script = (
        "import msgspec, time, numpy; from decent.transport.shared import Arena;"
        "a = Arena(1 << 20, 4); a.put(0, numpy.zeros(100, 'u1'));"
        "print(msgspec.json.encode(a.location).decode(), flush=True); time.sleep(60)"
    )
    process = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    place = msgspec.json.decode(process.stdout.readline(), type=ArenaLocation)
    PeerArena(place)
    process.send_signal(signal.SIGKILL)
    process.wait()
    with pytest.raises(OSError, match="No such"):
        PeerArena(place)
    assert in_memory() == before


def pair(values: ValuesLocation | None = None) -> tuple[SharedPayloads, SharedPayloads]:
    """Workers 1 and 2, in one process."""
    places: dict[int, ArenaLocation | None] = {}
    one, two = (SharedPayloads(4096, [other], LANES, places.get, values) for other in (2, 1))
    places.update({1: one.arena.location, 2: two.arena.location})
    return one, two


def test_a_window_of_chunks_each_way_do_not_disturb_one_another() -> None:
    one, two = pair()
    marks = {}
    for chunk in range(LANES, 2 * LANES):
        for answer in (False, True):
            memory = one.memory(2, answer, chunk, 100)
            memory[:] = 2 * chunk + answer
            marks[answer, chunk] = one.outgoing(2, answer, (0, chunk), memory)
    for (answer, chunk), mark in marks.items():
        assert mark is not None
        found = two.find(1, mark)
        assert found is not None
        assert found[1]()
        assert set(found[0].tolist()) == {2 * chunk + answer}
    one.memory(2, False, 2 * LANES, 100)  # a window further
    assert two.find(1, marks[False, LANES]) is None  # type: ignore[arg-type]
    assert two.find(1, marks[True, LANES]) is not None  # type: ignore[arg-type]


def through_memory(one: SharedPayloads, seq: int, times: int = 1) -> bool:
    """Send a message of exchange `seq` so many times; return whether the first used memory."""
    marks = [one.outgoing(2, False, (seq, 0), payload(0)) for _ in range(times)]
    assert marks[1:] == [None] * (times - 1)  # what is sent again goes over the wire
    return marks[0] is not None


@pytest.mark.parametrize("looks", [False, True])
def test_a_peer_that_cannot_read_our_memory_rarely_has_to_try(looks: bool) -> None:
    """With `looks` it should read our live parameters, otherwise payloads."""
    board = create_shared_memory(0)
    os.ftruncate(board, 64)
    one, _ = pair(ValuesLocation(board, 0, 64))
    tried = 0
    for seq in range(5000):
        if one.sees(2):
            tried += 1
            one.outgoing(2, False, (seq, 0), None if looks else payload(0))
        one.outgoing(2, False, (seq, 0), payload(0))
    assert 10 < tried < 20
    os.close(board)


def test_doubts_decrease_with_time() -> None:
    """Neither a long run nor one long pause of the peer disables shared memory for ever."""
    one, _ = pair()
    assert all(through_memory(one, seq, 2 if seq % 20 == 0 else 1) for seq in range(2_000))
    assert not through_memory(one, 2_000, 100) or not through_memory(one, 2_001)
    assert not one.sees(2)
    seq = next(seq for seq in range(2_002, 20_000) if through_memory(one, seq))
    assert all(through_memory(one, later) for later in range(seq + 1, seq + 100))


def test_a_restarted_peer_has_no_repeated_messages() -> None:
    """Its exchanges are numbered from 0 again, which does not make them repeated."""
    one, _ = pair()
    sent = payload(0)
    assert one.outgoing(2, True, (1_000, 5), sent) is not None
    assert one.outgoing(2, True, (0, 0), sent) is None
    one.forget(2)
    assert all(one.outgoing(2, True, (seq, 0), sent) is not None for seq in range(50))


def test_a_peers_arena_is_located_once() -> None:
    asked: list[int] = []
    one = SharedPayloads(4096, [2], LANES, lambda peer: asked.append(peer))
    for seq in range(9):
        assert one.memory(2, False, seq, 100).size == 100
        assert not through_memory(one, seq)
        assert not one.sees(2)
    assert asked == [2]
    one.forget(2)
    assert not through_memory(one, 9)
    assert asked == [2, 2]


def test_only_neighbours_on_this_machine_share_memory() -> None:
    one, two = pair()
    mark = one.outgoing(2, False, (0, 0), payload(0))
    assert mark is not None
    assert two.find(1, mark) is not None
    assert two.find(3, mark) is None
    assert two.find(None, mark) is None
    assert two.values(1, 0, 8) is None  # nothing is shown
    assert not one.sees(2)
    elsewhere = replace(one.arena.location, machine="elsewhere")  # type: ignore[type-var]
    far = SharedPayloads(4096, [1], LANES, lambda peer: elsewhere)
    assert far.find(1, mark) is None
    assert far.outgoing(1, False, (0, 0), payload(0)) is None
    assert far.memory(1, False, 0, 100).size == 100
