"""Round-based methods have the links, stragglers and codecs of a network simulation."""

from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import config as configs
from decent.errors import ConfigError, ProtocolError
from decent.files.records import Outcome
from decent.learning.objective import consensus_distance
from decent.runtime.shared.network_model import HEADER_BYTES
from decent.simulation import simulate
from decent.simulation.rounds import DPSGD, METHODS, Problem, Round, follow, get
from decent.simulation.rounds.encoding import RowEncoding
from decent.simulation.rounds.simulated import Clocks, SimulatedChannel
from decent.worker.codes import codecs

from .common import flat, problem, quadratic, scattered

STEPS = 10
SIZE = 1000
"""values of the task consensus, in float64"""
MESSAGE_BITS = 8 * (8 * SIZE + HEADER_BYTES)


def run(words: str) -> Outcome:
    usual = f"task=consensus init=own workers=8 steps={STEPS} topology=ring method=dpsgd"
    steady = "simulation.step_s=1 simulation.step_jitter=0 simulation.latency_s=0"
    return simulate(configs.load(None, f"{usual} {steady} simulation.records=1 {words}".split()))


def with_codec(case: Problem, codec: str) -> Problem:
    clocks = Clocks(configs.load(), case.topology)
    return replace(case, channel=SimulatedChannel(clocks, codecs.get(codec)))


@pytest.mark.parametrize(
    ("words", "round_s"),
    [
        ("", 1),
        ("simulation.latency_s=0.25", 1.25),
        ("simulation.bandwidth_mbps=1", 1 + MESSAGE_BITS / 1e6),
        ("exchange.bandwidth=8kB", 1 + 2),  # two neighbours share it
        ("method=tracking method.step=0.1 simulation.latency_s=0.25", 1.5),
        ("method=local_sgd method.period=5 simulation.latency_s=0.25", 1 + 2 * 0.25 / 5),
    ],
)
def test_a_round_lasts_a_step_and_its_messages(words: str, round_s: float) -> None:
    assert run(words)["curve"][-1]["virtual_seconds"] == pytest.approx(STEPS * round_s)


def test_the_slowest_link_of_a_topology_decides() -> None:
    links = configs.load(None, ["topology=wan8"]).make_topology().links
    assert links is not None
    seconds = run("topology=wan8")["curve"][-1]["virtual_seconds"]
    assert seconds >= STEPS * (1 + 0.9 * max(link.latency_s for link in links))


def test_a_lost_message_is_sent_again() -> None:
    seconds = run("workers=2 steps=2000 simulation.latency_s=1 simulation.loss=0.2")["virtual_s"]
    repeats_of_one = 0.2 / 0.8
    assert 2 + 2 * repeats_of_one < seconds / 2000 < 2 + 2 * 2 * repeats_of_one


def test_stragglers_are_those_of_a_network_simulation() -> None:
    words = "simulation.step_spread=1 simulation.step_jitter=0.1"
    apart = run(f"{words} method=network schedule=never")["curve"][-1]["virtual_seconds"]
    alone = run(f"{words} method=local_sgd method.period=100")["curve"][-1]["virtual_seconds"]
    assert alone == pytest.approx(apart, rel=1e-3)
    assert abs(alone - STEPS) > 1
    assert run(words)["curve"][-1]["virtual_seconds"] >= alone


@pytest.mark.parametrize(
    ("words", "per_round"),
    [
        ("", 2 * 8 * SIZE),
        ("exchange.codec=fp16", 2 * 2 * SIZE),
        ("exchange.codec=int8", 2 * (SIZE + 4 * 4)),
        ("method.rounds=one_peer_exponential steps=2", 8 * SIZE),
        ("method=choco", 2 * 12 * SIZE / 10),
        ("method=choco exchange.codec=fp16", 2 * 6 * SIZE / 10),
        ("method=sgp", 2 * 8 * (SIZE + 1)),
        ("method=epidemic method.peers=3", 3 * 8 * SIZE),
        ("method=local_sgd method.period=1", 2 * 7 / 8 * 8 * SIZE),
    ],
)
def test_bytes_are_those_of_the_messages(words: str, per_round: float) -> None:
    last = run(words)["curve"][-1]
    assert last["bytes"] == last["gradients"] * per_round


@pytest.mark.parametrize(("codec", "size"), [("topk", 12 * SIZE / 10), ("sign", SIZE / 8 + 16)])
def test_differences_are_compressed_after_one_exact_exchange(codec: str, size: float) -> None:
    last = run(f"exchange.codec={codec}")["curve"][-1]
    assert last["bytes"] == 2 * (8 * SIZE + (STEPS - 1) * size)


@pytest.mark.long(unless=["exact"])
@pytest.mark.parametrize("codec", codecs.CODECS)
def test_mixing_keeps_the_mean_and_converges_with_any_codec(codec: str) -> None:
    case = with_codec(problem(flat(6, 40), lr=0.1, start=scattered(6, 40)), codec)
    points = follow(DPSGD(), case, gradients=400, every=400).points
    torch.testing.assert_close(points.mean(0), case.start.mean(0))
    assert consensus_distance(points) < 1e-3 * consensus_distance(case.start)


@pytest.mark.parametrize("name", METHODS)
def test_each_method_sends_what_it_reports(name: str) -> None:
    options = {"period": 3} if name in ("diloco", "noloco", "local_sgd", "gossip_pga") else {}
    free = replace(problem(quadratic(6)), has_common_start=True)
    timed = with_codec(free, "exact")
    expected, found = (follow(get(name, **options), each, gradients=8) for each in (free, timed))
    torch.testing.assert_close(found.points, expected.points)
    assert found.messages[-1] == timed.channel.exchanges > 0


@pytest.mark.parametrize("words", ["method=sgp", "method=relay", "method=choco"])
def test_a_codec_that_a_method_cannot_use_is_refused(words: str) -> None:
    with pytest.raises(ConfigError, match='"topk" compresses only averages with neighbours'):
        run(f"{words} exchange.codec=topk")


@dataclass(frozen=True)
class Rolling:
    name = "rolling"

    def rounds(self, problem: Problem) -> Any:
        x = problem.start
        for k in count():
            yield Round(x, k, k * problem.n / 2)
            x = (x + x.roll(1, 0)) / 2


def test_messages_that_pass_no_channel_have_no_bytes() -> None:
    outcome = run(f"method={__name__}:Rolling")
    assert "bytes" not in outcome["curve"][-1]
    assert outcome["curve"][-1]["virtual_seconds"] == STEPS
    assert any("its bytes are unknown" in notice for notice in outcome["notices"])


@pytest.mark.parametrize(
    "mistake",
    [
        lambda case: case.mix(0, case.start[:1]),
        lambda case: case.mean(case.start[0]),
        lambda case: case.matrix(np.eye(3)),
        lambda case: case.swap([(0, 1)], case.start),
        lambda case: case.ends([(0, 4)]),
        lambda case: case.ends([(1, 1)]),
    ],
)
def test_a_mistake_in_a_method_is_explained(mistake: Any) -> None:
    case = problem(quadratic(4))
    with pytest.raises(ConfigError, match="the method has"):
        mistake(case)


@settings(deadline=None)
@given(st.lists(st.sampled_from([0.0, 0.0, 1.5, -3e-7]), min_size=1, max_size=40))
def test_a_message_is_exact_and_the_shorter_of_its_two_forms(values: list[float]) -> None:
    rows = torch.tensor([values])
    payload = RowEncoding().encode(rows[0])
    assert torch.equal(RowEncoding().decode(payload, rows), rows[0])
    assert payload.nbytes == min(4 * len(values), 8 * sum(value != 0 for value in values))
    assert RowEncoding().round_trip(rows)[1].tolist() == [payload.nbytes]


@settings(deadline=None)
@given(st.binary(max_size=50), st.sampled_from(list(codecs.CODECS)))
def test_any_bytes_are_a_vector_or_a_protocol_error(data: bytes, codec: str) -> None:
    payload = np.frombuffer(data, np.uint8)
    try:
        assert RowEncoding.of(codecs.get(codec)).decode(payload, torch.zeros(1, 10)).shape == (10,)
    except ProtocolError:
        assert len(data)
