"""Test the measurements that schedules read, and that the gallery reacts and resumes."""

import inspect
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import dynamics, testing
from decent.errors import ScheduleError
from decent.runtime.shared.network_model import Network
from decent.schedule import EVERYONE, Agenda, Contact, Neighbour, View, get, stream
from decent.simulation.cluster import Cluster
from decent.topology import Link, Topology, family
from decent.worker import Limits, Worker
from decent.worker.checkpoint import copy
from decent.worker.codes import codecs
from decent.worker.pace import StepClock

GALLERY = Path(__file__).parents[2] / "examples/gallery.py"
NAMES = "ConsensusControl", "EventTriggered", "SimilarPeers", "FastLinks", "Matcha", "LateMeans"
FOUR = family("complete", 4).with_models_per_worker(1)


def walk(schedule: Any, graph: Topology, codec: str, values: int = 64, **options: Any) -> Cluster:
    """Return workers whose steps are random, and have the length 1."""

    def step(worker: Worker) -> None:
        steps = worker.context.clock.steps + 1
        direction = stream(0, worker.me, steps).normal(size=values)
        worker.slots.array[0] += direction / np.linalg.norm(direction)
        worker.tell_values({"loss": float(worker.me), "steps": steps})

    return testing.cluster(
        graph,
        dynamics.get("gossip"),
        schedule,
        initial=np.zeros((graph.n, values), np.float32),
        steps=40,
        learner=step,
        clock=StepClock,
        codec=codecs.get(codec),
        limits=Limits(chunk=32768),
        network=Network(graph, Link(0.01)),
        **options,
    )


@pytest.mark.parametrize(
    ("codec", "values", "least"),
    [("exact", 50_000, 0.97), ("sign", 5000, 0.7), ("sign", 300_000, 0.7)],
)
def test_distance_and_change_are_those_of_a_random_walk(
    codec: str, values: int, least: float
) -> None:
    seen = []

    def schedule(view: View) -> Iterator[Contact]:
        if view.worker == 0:
            for time, peer in [(9.2, None), (9.2, 1), (13.2, None)]:
                yield time, peer
                seen.append((view.values["steps"], view.neighbours[1]))

    walk(schedule, family("line", 2), codec, values).run(15)
    steps, (before, during, after) = zip(*seen, strict=True)
    assert steps == (9, 9, 13)
    assert [before.outcome, during.outcome, after.outcome] == ["none", "open", "completed"]
    assert [before.change, after.change] == pytest.approx([9**0.5, 4**0.5], rel=0.05)
    assert least < after.distance / 18**0.5 < 1.03
    assert after.seconds == pytest.approx(0.02, rel=0.1)
    assert 9.2 < after.time < 10


def test_the_graph_and_the_losses_follow_a_death() -> None:
    last = {}

    def schedule(view: View) -> Iterator[Contact]:
        yield 30, None
        last[view.worker] = view.graph, view.losses
        yield from ((30, peer) for peer in view.neighbours)
        yield 38, None
        assert {each.outcome for each in view.neighbours.values()} == {"completed"}

    faults = [testing.kill(3, at_s=2)]
    run = walk(
        schedule, family("circulant", 8), "sign", heals=True, shares_progress=True, faults=faults
    )
    living = run.run(39).alive
    assert len(living) == 7
    graph = {me: run.workers[me].peers.neighbours for me in living}
    assert last == dict.fromkeys(living, (graph, {me: me for me in living}))


def agenda_of(name: str, source: Any = None, worker: int = 0) -> Agenda:
    view = View.of(FOUR, worker, seed=0, steps=400)
    agenda = Agenda(get(f"{GALLERY}:{name}"), view, means=True)
    view.moment.readings.source = source or view.moment.readings.source
    return agenda


def contacts(agenda: Agenda, steps: range = range(400)) -> list[tuple[int, int]]:
    return [(step, peer) for step in steps for peer in agenda.due(step, step / 400)]


def counts(name: str, field: str, *values: float) -> Counter[int]:
    near = {peer: Neighbour(time=1, **{field: each}) for peer, each in enumerate(values, 1)}
    return Counter(peer for _, peer in contacts(agenda_of(name, lambda _: near)))


def test_each_schedule_does_what_it_says() -> None:
    far, close = (counts("ConsensusControl", "distance", each).total() for each in (9, 0.01))
    assert far > 20 * close > 0
    assert counts("EventTriggered", "change", 0.1, 9, 0.1) == {2: 399}
    for chosen in (
        counts("SimilarPeers", "distance", 3, 1, 2),
        counts("FastLinks", "seconds", 8, 1, 8),
    ):
        assert chosen[2] / chosen.total() == pytest.approx(0.8, abs=0.1)
    assert all(
        (peer == EVERYONE) == (step >= 360) for step, peer in contacts(agenda_of("LateMeans"))
    )
    rounds = [nx.Graph() for _ in range(400)]
    for me in range(4):
        for step, peer in contacts(agenda_of("Matcha", worker=me)):
            rounds[step].add_edge(me, peer)
    assert all(len(each) == 4 and nx.is_regular(each) for each in rounds if each)
    assert np.mean([len(each.edges) / 6 for each in rounds]) == pytest.approx(0.33, abs=0.05)


@given(st.sampled_from(NAMES), st.lists(st.integers(0, 30), max_size=3))
def test_a_resumed_schedule_goes_on_as_it_would_have(name: str, cuts: list[int]) -> None:
    def run(cuts: list[int]) -> list[tuple[int, int]]:
        readings = count()

        def source(what: str) -> dict[int, Any]:
            random = stream(0, next(readings) // 2)
            peers = random.choice([1, 2, 3, 7], 2, replace=False).tolist()
            if what == "graph":
                return {0: peers}
            return {peer: Neighbour(*random.random(3).tolist(), time=1.0) for peer in peers}

        agenda = agenda_of(name, source)
        made = []
        for step in range(40):
            if step in cuts:
                state = copy(agenda.state())
                agenda = agenda_of(name, source)
                agenda.restore(state)
            made += contacts(agenda, range(step, step + 1))
        return made

    assert run(cuts) == run([])


@pytest.mark.parametrize("codec", ["exact", "sign"])
@pytest.mark.parametrize("name", NAMES)
def test_the_gallery_is_short_and_survives_a_restart_of_all(name: str, codec: str) -> None:
    schedule = get(f"{GALLERY}:{name}")
    assert len(inspect.getsourcelines(type(schedule))[0]) <= 25
    run = walk(schedule, FOUR, codec, checkpoint_every=10).run(25)
    assert run.resume_all()
    assert len({run.run(200).merges[me].result.tobytes() for me in range(4)}) == 1
    assert all(each.context.stats.shared_steps > 30 for each in run.workers.values())


def test_a_variable_that_the_script_sets_later_is_explained() -> None:
    def schedule(view: View) -> Iterator[Contact]:
        yield loss, None  # noqa: F821

    with pytest.raises(ScheduleError, match=r"'loss' is not defined.*view\.values"):
        testing.contacts(schedule, FOUR, 1)
