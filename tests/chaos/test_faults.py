"""The planned faults follow from the seed, and leave enough workers that can merge."""

import math
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.dev.chaos import faults as f
from decent.dev.chaos.faults import (
    KINDS,
    FaultSettings,
    Kind,
    PlannedFault,
    parse_kinds,
    plan_faults,
)
from decent.errors import ConfigError
from decent.testing import graphs
from decent.topology import Topology, family
from decent.topology.edges import connected

SEEDS = st.integers(0, 10**6)
SOME_KINDS = st.lists(st.sampled_from(KINDS), min_size=1, unique=True)
RATES = st.floats(0.5, 10)
DEAD_S = 15.0


def plan(
    seed: int,
    kinds: Sequence[Kind],
    rate: float,
    duration_s: float,
    topology: Topology,
    dead_s: float = DEAD_S,
) -> list[PlannedFault]:
    settings = FaultSettings(tuple(kinds), rate, duration_s, tail_s=0.0)
    return plan_faults(seed, settings, topology, dead_s=dead_s)


def survivors(topology: Topology, faults: Sequence[PlannedFault]) -> list[int]:
    killed = {fault.worker for fault in faults if fault.kind == "kill"}
    return [worker for worker in range(topology.n) if worker not in killed]


@settings(max_examples=50)
@given(SEEDS, SOME_KINDS, RATES, graphs(8))
def test_the_same_seed_gives_the_same_faults(
    seed: int, kinds: list[Kind], rate: float, topology: Topology
) -> None:
    faults = plan(seed, kinds, rate, 20.0, topology)
    assert faults == plan(seed, kinds, rate, 20.0, topology)
    assert {fault.kind for fault in faults} <= {*kinds}
    times = [fault.at_s for fault in faults]
    assert times == sorted(times)
    assert all(0 <= at_s <= 20.0 + 1 / rate for at_s in times)


@settings(max_examples=50)
@given(SEEDS, RATES, graphs(8))
def test_at_least_two_thirds_survive_and_are_connected(
    seed: int, rate: float, topology: Topology
) -> None:
    faults = plan(seed, KINDS, rate, 30.0, topology)
    left = survivors(topology, faults)
    assert 3 * len(left) >= 2 * topology.n
    number = {worker: k for k, worker in enumerate(left)}
    between = [(number[i], number[j]) for i, j in topology.edges if {i, j} <= number.keys()]
    assert connected(len(left), between)
    killed: set[int | None] = set()
    for fault in faults:  # none affects a worker that was killed before
        assert not killed & {fault.worker, *(fault.edge or ())}
        if fault.kind == "kill":
            killed.add(fault.worker)


def silences(edge: tuple[int, int], faults: Sequence[PlannedFault]) -> list[float]:
    """Return the seconds for which an edge is silent. Pauses too short for a heartbeat count."""
    lengths_s: list[float] = []
    start_s = math.nan
    end_s = -math.inf
    for fault in faults:
        if fault.kind in f.SILENCING and fault.affects(edge):
            if fault.at_s > end_s + f.PAUSE_S:
                start_s = fault.at_s
            end_s = max(end_s, fault.at_s + fault.span_s)
            lengths_s.append(end_s - start_s)
    return lengths_s


@settings(max_examples=50)
@given(SEEDS, st.floats(1, 30), st.floats(2, 20))
def test_no_edge_is_silent_until_a_living_peer_is_declared_dead(
    seed: int, rate: float, dead_s: float
) -> None:
    topology = family("ring", 6)
    faults = plan(seed, KINDS, rate, 20.0, topology, dead_s)
    assert all(fault.span_s <= max(0.2, f.LONGEST * dead_s) + 1e-4 for fault in faults)
    for edge in (each for each in topology.edges if {*each} <= {*survivors(topology, faults)}):
        assert max(silences(edge, faults), default=0) <= f.LONGEST_SILENCE * dead_s + 1e-6


def test_there_are_rate_times_duration_faults_of_all_kinds() -> None:
    faults = plan(0, KINDS, 5.0, 100.0, family("random_regular", 6, degree=3), DEAD_S)
    assert len(faults) == 500
    assert {fault.kind for fault in faults} == {*KINDS}
    assert sum(fault.kind == "kill" for fault in faults) == 2


@settings(max_examples=50)
@given(SEEDS, RATES, graphs(8))
def test_each_fault_begins_at_a_step_of_a_worker_that_it_affects(
    seed: int, rate: float, topology: Topology
) -> None:
    for fault in plan_faults(seed, FaultSettings(KINDS, rate, 10.0, 3.0), topology, step_s=0.5):
        assert fault.edge is None or fault.worker in fault.edge
        assert 1 <= fault.step <= 20
        assert fault.step * 0.5 + fault.after_s == pytest.approx(fault.at_s, abs=0.5001)
        if fault.after_s:
            assert fault.step == 20
            assert fault.kind not in f.RARE


@settings(max_examples=50)
@given(SEEDS, graphs(8))
def test_workers_with_huge_updates_are_a_minority(seed: int, topology: Topology) -> None:
    faults = plan(seed, KINDS, 10.0, 20.0, topology)
    unreliable = {fault.worker for fault in faults if fault.kind in f.MAGNIFYING}
    assert 2 * len(unreliable) < len(survivors(topology, faults))


def test_a_third_of_the_workers_are_killed_if_kills_are_the_only_kind() -> None:
    assert len(plan(1, ["kill"], 5.0, 10.0, family("complete", 9))) == 3
    assert plan(1, ["kill"], 5.0, 10.0, family("complete", 2)) == []


@pytest.mark.parametrize(
    ("text", "kinds"),
    [("kill,pause", ("kill", "pause")), (" slow , kill,slow", ("kill", "slow"))],
)
def test_kinds_are_parsed(text: str, kinds: Any) -> None:
    assert parse_kinds(text) == kinds


@pytest.mark.parametrize("text", ["", "kil", "kill,pauze", ","])
def test_unknown_kinds_are_refused_with_the_known_ones(text: str) -> None:
    with pytest.raises(ConfigError, match="partition"):
        parse_kinds(text)
