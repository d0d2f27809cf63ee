"""Sites read each other's latest statistics whole, whatever happens to single memos."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.learning.site_statistics import HEADER, MAX_TOPICS, SiteStatistics
from decent.worker.memos import ReceivedMemo


def pair(memo_bytes: int = 40) -> tuple[SiteStatistics, SiteStatistics, list[bytes]]:
    """Return a sender, a reader, and the memos under way between them."""
    wire: list[bytes] = []

    def take() -> list[ReceivedMemo]:
        taken = [ReceivedMemo(0, 0, each) for each in wire]
        wire.clear()
        return taken

    sender = SiteStatistics(0, wire.append, list, memo_bytes)
    return sender, SiteStatistics(1, lambda _: None, take, memo_bytes), wire


@given(st.integers(HEADER.size + 1, 90), st.lists(st.none() | st.integers(0), max_size=5))
def test_the_latest_complete_values_count(memo_bytes: int, losses: list[int | None]) -> None:
    sender, reader, wire = pair(memo_bytes)
    reader.tell("a", torch.zeros(9), 0.5)
    expected = {1: ([0.0] * 9, 0.5)}
    for step, lost in enumerate(losses):
        values = torch.arange(9.0) + step
        sender.tell("a", values, 1.0 + step)
        assert max(map(len, wire)) <= memo_bytes
        if lost is None:
            expected[0] = (values.tolist(), 1.0 + step)
        else:
            del wire[lost % len(wire)]
        sender.tell("b", -values, 1.0)
        found = reader.latest("a")
        assert {site: (v.tolist(), weight) for site, (v, weight) in found.items()} == expected
        assert list(found) == sorted(found)


@pytest.mark.parametrize(
    ("values", "weight"),
    [([1, math.nan], 1), ([math.inf, 1], 1), ([1, 2, 3], 1), ([1, 2], 0), ([1, 2], math.nan)],
)
def test_unusable_values_are_left_out(values: list[float], weight: float) -> None:
    sender, reader, wire = pair()
    reader.tell("a", torch.ones(2), 1.0)
    sender.tell("a", torch.ones(2), 1.0)
    topic = HEADER.unpack_from(wire.pop())[0]
    content = torch.tensor(values, dtype=torch.float32).numpy().tobytes()
    wire.append(HEADER.pack(topic, 2, 0, 1, weight, False) + content)
    assert list(reader.latest("a")) == [1]


@given(st.lists(st.binary(max_size=60)))
def test_garbage_changes_nothing(contents: list[bytes]) -> None:
    _, reader, wire = pair()
    wire += contents
    reader.tell("a", torch.ones(2), 1.0)
    assert list(reader.latest("a")) == [1]


def test_a_site_has_room_for_few_topics() -> None:
    sender, reader, _ = pair()
    for topic in map(str, range(MAX_TOPICS + 1)):
        sender.tell(topic, torch.ones(1), 1.0)
        assert reader.latest(topic) == {}
        reader.tell(topic, torch.ones(1), 1.0)
        assert (0 in reader.latest(topic)) == (int(topic) < MAX_TOPICS)


def test_a_silent_site_counts_only_up_to_an_age() -> None:
    sender, reader, _ = pair()
    sender.tell("a", torch.ones(1), 1.0)
    for age in range(4):
        reader.tell("a", torch.ones(1), 1.0)
        reader.tell("b", torch.ones(1), 1.0)
        assert (0 in reader.latest("a", max_age=2)) == (age <= 2)
    assert 0 in reader.latest("a")
