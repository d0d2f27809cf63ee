"""Faults lose, delay, repeat, reorder and damage the messages on an edge. Times are virtual."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.dev.chaos.faults import KINDS, Kind, PlannedFault
from decent.dev.chaos.faulty_link import MAX_HELD_S, MAX_WAITING, FaultyLink, Frames

EDGE_KINDS = [kind for kind in KINDS if kind not in ("kill", "pause")]


def fault(
    kind: Kind, span_s: float, amount: float = 0.0, index: int = 0, **more: str
) -> PlannedFault:
    return PlannedFault(index, 0.0, kind, edge=(0, 1), span_s=span_s, amount=amount, **more)


def message(number: int) -> Frames:
    return [b"header %d" % number, bytes(100)]


class Crossing:
    """Sends messages over a link; `out` has those that have arrived, with their times."""

    def __init__(self, seed: int = 0) -> None:
        self.link = FaultyLink(seed)
        self.out: list[tuple[float, Frames]] = []

    def send(self, frames: Frames, now_s: float, direction: str = "up") -> None:
        self.link.put(direction, frames, now_s)
        self.receive(now_s)

    def receive(self, now_s: float) -> None:
        self.out += [(now_s, frames) for _, frames in self.link.take_due(now_s)]

    def until(self, end_s: float) -> None:
        while self.link.next_s() <= end_s:
            self.receive(self.link.next_s())

    @property
    def numbers(self) -> list[int]:
        return [int(frames[0].split()[1]) for _, frames in self.out]


def test_without_faults_messages_arrive_at_once_and_in_order() -> None:
    crossing = Crossing()
    for k in range(20):
        crossing.send(message(k), k / 10)
    assert crossing.numbers == list(range(20))
    assert [s for s, _ in crossing.out] == [k / 10 for k in range(20)]


@settings(max_examples=100)
@given(
    st.integers(0, 99),
    st.lists(
        st.tuples(
            st.sampled_from(["delay", "slow"]), st.floats(0, 3), st.floats(0, 2), st.floats(0, 1)
        ),
        max_size=4,
    ),
    st.lists(st.floats(0, 5), max_size=30).map(sorted),
)
def test_delays_and_slow_links_keep_the_order_and_lose_nothing(
    seed: int, faults: list[tuple[Kind, float, float, float]], times: list[float]
) -> None:
    crossing = Crossing(seed)
    for k, (kind, at_s, span_s, amount) in enumerate(sorted(faults, key=lambda each: each[1])):
        scale = 1e4 if kind == "slow" else 1.0
        crossing.link.start(fault(kind, span_s, 0.01 + scale * amount, k), at_s)
    for k, now_s in enumerate(times):
        crossing.until(now_s)
        crossing.send(message(k), now_s)
    crossing.until(100.0)
    assert crossing.numbers == list(range(len(times)))


def test_a_partition_loses_all_messages_until_it_ends() -> None:
    crossing = Crossing()
    crossing.link.start(fault("partition", 1.0), 0.0)
    for k in range(20):
        crossing.send(message(k), k / 10, "up" if k % 2 else "down")
    assert crossing.numbers == list(range(10, 20))
    assert crossing.link.affected["partition"] == 10


def test_duplicated_messages_arrive_twice() -> None:
    crossing = Crossing()
    crossing.link.start(fault("duplicate", 10.0, 0.5), 0.0)
    for k in range(100):
        crossing.send(message(k), 0.01 * k)
    counts = Counter(crossing.numbers)
    assert {*counts} == {*range(100)}
    assert crossing.link.affected["duplicate"] == sum(n == 2 for n in counts.values())
    assert 20 < crossing.link.affected["duplicate"] < 80


def test_reordered_messages_all_arrive() -> None:
    crossing = Crossing()
    crossing.link.start(fault("reorder", 10.0, 0.5), 0.0)
    for k in range(100):
        crossing.until(0.01 * k)
        crossing.send(message(k), 0.01 * k)
    crossing.until(1.0 + MAX_HELD_S)
    assert sorted(crossing.numbers) == list(range(100))
    assert crossing.numbers != list(range(100))


@pytest.mark.parametrize("target", ["header", "payload", "either"])
def test_only_the_target_is_corrupted(target: str) -> None:
    crossing = Crossing()
    crossing.link.start(fault("corrupt", 10.0, 0.5, target=target), 0.0)
    for k in range(200):
        crossing.send([b"header", b"payload"], 0.01 * k)
    hit = {
        (frames[0] != b"header", frames[1] != b"payload")
        for _, frames in crossing.out
        if frames != [b"header", b"payload"]
    }
    wanted = {"header": {(True, False)}, "payload": {(False, True)}}
    assert hit == wanted.get(target, {(True, False), (False, True)})
    assert all(len(frames[0]) == 6 and len(frames[1]) == 7 for _, frames in crossing.out)


def test_a_slow_link_has_its_bandwidth() -> None:
    crossing = Crossing()
    crossing.link.start(fault("slow", 10.0, 1000.0), 0.0)
    for _ in range(10):
        crossing.send([bytes(100)], 0.0)
    crossing.until(100.0)
    assert [s for s, _ in crossing.out] == pytest.approx([0.1 * (k + 1) for k in range(10)])


def test_waiting_messages_arrive_when_a_link_stops_being_slow() -> None:
    crossing = Crossing()
    crossing.link.start(fault("slow", 1.0, 10.0), 0.0)
    for k in range(10):
        crossing.send(message(k), 0.1)
    crossing.until(1.0)
    assert crossing.numbers == list(range(10))


def test_messages_beyond_the_limit_of_waiting_ones_are_dropped() -> None:
    crossing = Crossing()
    crossing.link.start(fault("delay", 10.0, 5.0), 0.0)
    for k in range(2 * MAX_WAITING):
        crossing.send(message(k), 0.0)
    crossing.until(100.0)
    assert crossing.numbers == list(range(MAX_WAITING))
    assert crossing.link.dropped == MAX_WAITING


@pytest.mark.parametrize("kind", EDGE_KINDS)
def test_a_fault_has_no_effect_after_its_end(kind: Kind) -> None:
    crossing = Crossing()
    crossing.link.start(fault(kind, 1.0, 1.0), 0.0)
    crossing.send(message(0), 0.5)
    crossing.until(5.0)
    crossing.out.clear()
    for k in range(1, 10):
        crossing.send(message(k), 5.0 + k)
    assert [(s, frames) for s, frames in crossing.out] == [
        (5.0 + k, message(k)) for k in range(1, 10)
    ]
