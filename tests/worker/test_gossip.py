"""Gossip in one bit keeps the sum, brings the models together, and repairs its edges."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent import testing
from decent.dynamics import Acid, PlainGossip
from decent.observe.audit.balance import audit
from decent.observe.audit.render import summarise
from decent.schedule import Poisson, stream
from decent.simulation.cluster import LedgerStart
from decent.testing import Cluster, Limits, Network, StepClock, cluster
from decent.topology import Link, Topology, family
from decent.worker import Worker
from decent.worker.codes import codecs
from decent.worker.costs import WorkCosts
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.ledger.entries import Entry
from decent.worker.slots import Array
from decent.worker.wire import messages as m

from .common import examples, in_both_modes

VALUES = 1500
STEP = 0.01
"""the size of a value's change in one local step"""
LIMITS = Limits(chunk=512, start_s=20.0, dense_from=0, gossip_piece=1)
CODES = {"dense": ("f4", 0), "sparse": ("f4", VALUES + 1), "float64": ("f8", 0)}


def step_of(me: int, step: int, values: int = VALUES) -> Array:
    """Return a local step: half of it is the same at all workers."""
    common = stream(0, "step", step).normal(size=values)
    return STEP * (common + stream(0, "step", step, me).normal(size=values))


def learn(worker: Worker) -> None:
    worker.slots.array[0] += step_of(worker.me, worker.context.clock.steps, worker.slots.values)


def gossip(topology: Topology, steps: int, code: str = "dense", **options: Any) -> Cluster:
    dtype, dense_from = CODES[code]
    values = options.pop("values", VALUES)
    first = np.tile(stream(0, "initial").normal(size=values), (topology.n, 1))
    options.setdefault("network", Network(topology, Link(0.02), 1))
    options.setdefault("learner", learn)
    return cluster(
        topology,
        options.pop("dynamics", PlainGossip()),
        options.pop("schedule", Poisson()),
        initial=options.pop("initial", first).astype(dtype),
        steps=steps,
        limits=replace(options.pop("limits", LIMITS), dense_from=dense_from),
        codec=codecs.get("sign"),
        clock=StepClock,
        **options,
    )


def models(c: Cluster) -> Array:
    return np.array([c.workers[me].slots.array[0] for me in c.alive], float)


def spread(c: Cluster) -> float:
    """Return the workers' distance from their mean, in steps."""
    return float(models(c).std(0).mean()) / STEP


def exchanges(worker: Worker) -> EdgeGossip:
    assert isinstance(worker.exchanges, EdgeGossip)
    return worker.exchanges


def rounds(c: Cluster, i: int, j: int) -> int:
    return exchanges(c.workers[i]).edges[j].round


def assert_edges_agree(c: Cluster) -> None:
    for me in c.alive:
        for peer in c.workers[me].peers.keys() & {*c.alive}:
            ours = exchanges(c.workers[me]).edges[peer].model.z.read_now()
            theirs = exchanges(c.workers[peer]).edges[me].model.z.read_now()
            assert np.array_equal(np.concatenate(ours), np.concatenate(theirs))


def shift_z(c: Cluster, me: int, peer: int, units: int) -> None:
    """Damage one end's copy of the z of an edge."""
    z = exchanges(c.workers[me]).edges[peer].model.z
    for piece in range(len(z.spans)):
        z.add_at_offset(piece, 0, np.full(z.size(piece), units))


@st.composite
def troubles(draw: st.DrawFn, n: int) -> list[testing.Fault]:
    """Generate faults that end, and lose no worker."""
    worker = st.integers(0, n - 1)
    when = st.floats(0, 12)
    length = st.floats(0.1, 6)
    share = st.floats(0.05, 0.3)
    fault = st.one_of(
        st.builds(testing.lose, share, when, length),
        st.builds(testing.duplicate, share, when, length),
        st.builds(testing.corrupt, share, when, length),
        st.builds(testing.pause, worker, when, length),
        st.builds(testing.occupy, worker, when, length),
        st.builds(testing.cut, st.just(0), st.just(1), when, length),
        st.builds(testing.resume, when),
    )
    return draw(st.lists(fault, max_size=4))


@in_both_modes
@examples(25)
@given(st.data(), st.integers(2, 6), st.sampled_from([*CODES]), st.booleans())
def test_the_merge_has_every_step_once_whatever_the_network_does(
    has_late_jobs: bool, data: st.DataObject, n: int, code: str, is_weighted: bool
) -> None:
    graph = family("circulant", n)
    network = Network(graph, Link(data.draw(st.sampled_from([0.0, 0.02, 0.7]))), jitter=0.5)
    weights = [1.0 + me * is_weighted for me in range(n)]

    def learn_with_weight(worker: Worker) -> None:
        worker.means.weight = weights[worker.me]
        learn(worker)

    faults = data.draw(troubles(n))
    c = gossip(
        graph, 15, code, network=network, faults=faults, weights=weights, checkpoint_every=4,
        learner=learn_with_weight, has_late_jobs=has_late_jobs,
    )  # fmt: skip
    make = c._make
    assert make is not None

    def make_with_weight(me: int, epoch: int, start: LedgerStart) -> Worker:
        worker = make(me, epoch, start)
        worker.means.weight = weights[me]
        return worker

    c._make = make_with_weight
    for me, worker in c.workers.items():
        worker.means.weight = weights[me]
    alone = [models(c)[me] + sum(step_of(me, k) for k in range(15)) for me in range(n)]
    c.run(400)
    assert c.down == {}
    assert c.finished()
    expected = np.average(alone, 0, weights)
    np.testing.assert_allclose(np.average(models(c), 0, weights), expected, atol=1e-5)
    assert_edges_agree(c)
    for merge in c.merges.values():
        assert np.array_equal(merge.result, c.merges[0].result)
    assert np.std(c.merges[0].result - expected) < STEP


@pytest.mark.parametrize("code", ["dense", "sparse"])
@pytest.mark.parametrize("jitter", [0.5, 1.0])
@pytest.mark.parametrize("latency_s", [0.3, 0.7, 1.5])
def test_jitter_on_a_fast_link_leaves_the_merge_fine(
    latency_s: float, jitter: float, code: str
) -> None:
    graph = family("complete", 2)
    for seed in range(4):
        network = Network(graph, Link(latency_s), seed, jitter=jitter)
        c = gossip(graph, 15, code, network=network).run(400)
        assert np.std(c.merges[0].result - models(c).mean(0)) < STEP


@pytest.mark.long(unless=["plain-dense"])
@pytest.mark.parametrize("code", CODES)
@pytest.mark.parametrize("dynamics", [PlainGossip(), Acid()], ids=["plain", "a2cid2"])
def test_the_models_stay_together_and_the_ledgers_agree(code: str, dynamics: Any) -> None:
    ledgers: dict[int, list[Entry]] = {}
    c = gossip(family("circulant", 8), 24, code, dynamics=dynamics, ledgers=ledgers).run(200)
    assert spread(c) < 1.5  # without exchanges it is 4.6
    assert audit(ledgers).findings == []


def test_the_audit_counts_both_halves_of_each_exchange() -> None:
    ledgers: dict[int, list[Entry]] = {}
    c = gossip(family("ring", 2, rate=4), 70, ledgers=ledgers).run(200)
    made = sum(piece.number for piece in exchanges(c.workers[0]).edges[1].model.pieces)
    assert f"local steps, {2 * made} compressed updates" in summarise(audit(ledgers))


def test_the_audit_finds_an_edge_whose_ends_have_added_different_vectors() -> None:
    ledgers: dict[int, list[Entry]] = {}
    c = gossip(family("ring", 2, rate=4), 70, ledgers=ledgers)
    model = exchanges(c.workers[0]).edges[1].model
    mix = model.mix
    model.mix = lambda *halves: mix(*halves)[::-1]  # type: ignore[method-assign,assignment]
    c.run(200)
    assert audit(ledgers).findings


@pytest.mark.long(unless=["restart-dense-at once", "restart-dense-late"])
@in_both_modes
@pytest.mark.parametrize("code", CODES)
@pytest.mark.parametrize("cause", ["restart", "checkpoint", "damage", "own initial models"])
def test_an_edge_is_repaired_without_disturbing_the_models(
    code: str, cause: str, has_late_jobs: bool
) -> None:
    def damage(c: Cluster) -> None:
        shift_z(c, 1, 2, 10**6)

    options: dict[str, Any] = {
        "restart": {"faults": [testing.rejoin(1, at_s=10)]},
        "checkpoint": {"faults": [testing.rejoin(1, at_s=10)], "checkpoint_every": 4},
        "damage": {"faults": [testing.Fault(10, "z is damaged", damage)]},
        "own initial models": {"initial": 1 + STEP * stream(1, "own").normal(size=(4, VALUES))},
    }[cause]
    c = gossip(family("ring", 4, rate=2), 40, code, has_late_jobs=has_late_jobs, **options)
    spreads = [spread(c.run(at_s)) for at_s in np.arange(5.1, 39, 0.5)]
    c.run(200)
    assert c.finished()
    assert max(spreads) < 3  # the parameters themselves are 100 steps large
    assert np.mean(spreads[-10:]) < np.hypot(1.2, has_late_jobs)  # which add one step
    model = exchanges(c.workers[1]).edges[2].model
    assert model.generation
    assert model.is_settled
    assert_edges_agree(c)


@in_both_modes
def test_a_worker_that_comes_late_joins_in(has_late_jobs: bool) -> None:
    faults = [testing.kill(3), testing.rejoin(3, at_s=25)]
    c = gossip(family("circulant", 6), 60, faults=faults, has_late_jobs=has_late_jobs).run(200)
    assert c.merges[0].among == tuple(range(6))
    assert spread(c) < 1.5 + has_late_jobs  # which leave each model a step ahead


@in_both_modes
def test_survivors_go_on_and_end_with_one_model(has_late_jobs: bool) -> None:
    faults = [testing.kill(me, at_s=10.03) for me in (1, 2, 7)]
    c = gossip(family("circulant", 8), 60, faults=faults, has_late_jobs=has_late_jobs).run(200)
    assert c.finished()
    assert spread(c) < 2
    assert all(np.array_equal(c.merges[me].result, c.merges[0].result) for me in c.alive)
    assert c.merges[0].among == (0, 3, 4, 5, 6)


@pytest.mark.parametrize("at_s", [0.0, 5.0], ids=["never there", "killed"])
def test_the_merge_survives_a_death_that_no_neighbour_reports(at_s: float) -> None:
    graph = family("circulant", 12)
    faults = [testing.kill(me, at_s=at_s) for me in (6, *graph.neighbours(6))]
    c = gossip(graph, 10, faults=faults).run(400)
    assert c.finished()
    assert len(c.alive) == 7
    for me in c.alive:
        assert c.merges[me].among == tuple(c.alive)
        assert np.array_equal(c.merges[me].result, c.merges[c.alive[0]].result)


def test_a_worker_that_leaves_passes_on_its_last_step() -> None:
    c = gossip(family("ring", 3, rate=1e-9), 40).run(10.5)
    before = models(c)
    c.workers[0].depart(5.0, c.now_s)
    c._after_event(c.workers[0])
    c.run(until=lambda c: c.workers[0].departure.done, until_s=20)
    assert c.workers[0].departure.reached == [1, 2]
    assert not np.allclose(models(c)[0], before[0])


# rates

LARGE = {"values": 16 * 8192, "limits": replace(LIMITS, chunk=8192)}
"""pieces without padding, whose exchange is 1.125 bits for each value"""


def test_each_edge_runs_at_the_rate_of_its_own_link() -> None:
    graph = family("ring", 4, rate=2)
    bps = 1.125 * LARGE["values"]

    def bottlenecks(src: int, dst: int) -> list[tuple[Any, float]]:
        return [((src, dst), bps / 10 if {src, dst} == {0, 1} else bps / 2)]

    network = Network(graph, Link(0.02), bottlenecks=bottlenecks, header_bytes=0)
    c = gossip(graph, 60, network=network, **LARGE).run(60)
    assert rounds(c, 0, 1) == pytest.approx(6, abs=1)
    for pair in (1, 2), (2, 3), (3, 0):
        assert rounds(c, *pair) == pytest.approx(30, abs=3)
    assert all(worker.context.clock.steps == 60 for worker in c.workers.values())


def test_a_slow_processor_slows_only_its_own_edges() -> None:
    c = gossip(family("ring", 4, rate=2), 40, **LARGE)
    seconds = 2 / LARGE["values"]  # for a whole exchange, at each half
    context = c.workers[0].context
    context.limits = replace(context.limits, costs=WorkCosts(send_s=seconds, receive_s=seconds))
    c.run(40)
    assert rounds(c, 0, 1) + rounds(c, 0, 3) == pytest.approx(10, abs=3)
    assert rounds(c, 1, 2) > 25


def test_an_edge_in_host_memory_does_not_slow_those_on_the_card() -> None:
    c = gossip(family("ring", 4, rate=2), 40, **LARGE)
    worker = c.workers[0]
    context = worker.context
    fast = WorkCosts(*[1e-15] * len(WorkCosts._fields))
    share = WorkCosts().one_bit_s(True, peers=1) * LARGE["values"] / 4  # 4 s on the host
    context.limits = replace(context.limits, costs=fast, job_share=share)
    worker.jobs.slow = [worker.exchanges.edges[1].model.z.number]
    c.run(40)
    assert rounds(c, 0, 1) == pytest.approx(10, abs=3)
    assert rounds(c, 0, 3) > 25


@pytest.mark.long(unless=["2-0.02"])
@pytest.mark.parametrize(("n", "latency_s"), [(2, 0.001), (2, 0.02), (3, 0.02)])
def test_an_edge_regains_its_rate_after_a_loss(n: int, latency_s: float) -> None:
    """Steps are far shorter than a timeout, so the peer's next half overtakes a repeated one."""
    graph = family("ring", n, rate=4)

    def later_rounds(seed: int, faults: list[testing.Fault]) -> int:
        network = Network(graph, Link(latency_s), seed)
        paces = [testing.Pace(0.03, 0.1)] * n
        c = gossip(graph, 1000, network=network, paces=paces, faults=faults).run(8)
        before = rounds(c, 0, 1)
        return rounds(c.run(12), 0, 1) - before

    undisturbed = later_rounds(0, [])
    for seed in range(1, 6):
        assert later_rounds(seed, [testing.lose(0.2, 1, 1)]) > 0.9 * undisturbed


def test_a_long_link_is_filled() -> None:
    graph = family("ring", 2, rate=4)
    network = Network(graph, Link(0.4, 1.125 * LARGE["values"] / 2), header_bytes=0)
    c = gossip(graph, 100, network=network, **LARGE).run(100)
    assert rounds(c, 0, 1) > 0.7 * 50


def test_a_bandwidth_limit_holds() -> None:
    limits = replace(LARGE["limits"], bandwidth=4000.0)
    c = gossip(family("circulant", 5), 50, values=LARGE["values"], limits=limits).run(50)
    for worker in c.workers.values():
        assert 0.7 < worker.context.stats.bytes_sent / (50 * 4000) < 1.05


@pytest.mark.long
def test_a_rate_that_the_user_sets_is_kept() -> None:
    c = gossip(family("ring", 8, rate=0.1), 500).run(500)
    assert np.mean([rounds(c, me, (me + 1) % 8) for me in range(8)]) == pytest.approx(50, rel=0.15)


def test_a_schedule_decides_when_edges_exchange() -> None:
    def late(view: Any) -> Any:
        return ((time, view.draw_peer()) for time in range(20, 100))

    c = gossip(family("ring", 4), 40, schedule=late).run(19.9)
    assert sum(worker.context.stats.bytes_sent for worker in c.workers.values()) == 0
    assert spread(c) > 3
    assert spread(c.run(200)) < 1.5


# the merge


def test_the_merge_takes_a_few_bits_and_loses_little() -> None:
    c = gossip(family("circulant", 8), 30, **LARGE)
    c.run(until=lambda c: any(each.started for each in c.merges.values()))
    before = c.network.bytes_carried
    c.run(200)
    bits = 8 * (c.network.bytes_carried - before) / (2 * 7 * LARGE["values"])
    assert bits < 6
    assert np.std(c.merges[0].result - models(c).mean(0)) < 0.2 * STEP * spread(c)


@pytest.mark.long(unless=["-two sites"])
@pytest.mark.parametrize("site", [1, 4], ids=["one slow worker", "two sites"])
@pytest.mark.parametrize("killed", [[], [testing.kill(5, at_s=49)]], ids=["", "and a death"])
def test_each_chunk_of_the_merge_crosses_a_slow_link_once(site: int, killed: list[Any]) -> None:
    graph = family("circulant", 8)
    crossed = set()

    class Sites(Network):
        def arrivals(self, packet: m.Packet, now_s: float) -> list[float]:
            message = packet.message
            if isinstance(message, m.Partial) and (message.src < site) != (message.dst < site):
                crossed.add((message.dead, message.chunk, message.src, message.dst))
            return super().arrivals(packet, now_s)

    def bottlenecks(src: int, dst: int) -> list[tuple[Any, float]]:
        return [(src < site, 15_000.0)] if (src < site) != (dst < site) else []

    network = Sites(graph, Link(0.02), bottlenecks=bottlenecks)
    c = gossip(graph, 40, network=network, faults=killed).run(400)
    assert c.finished()
    chunks = sorted(chunk for dead, chunk, *_ in crossed if dead == c.merges[0].dead)
    assert chunks == [0, 1, 2]
    assert all(np.array_equal(c.merges[me].result, c.merges[0].result) for me in c.alive)


def test_the_merge_is_right_although_an_edge_is_damaged() -> None:
    c = gossip(family("ring", 3), 10)
    c.run(until=lambda c: any(each.started for each in c.merges.values()))
    shift_z(c, 1, 0, 10**7)
    c.run(200)
    for merge in c.merges.values():
        np.testing.assert_allclose(merge.result, models(c).mean(0), atol=STEP)
        assert np.array_equal(merge.result, c.merges[0].result)


@in_both_modes
def test_a_worker_that_diverges_ends_alone(has_late_jobs: bool) -> None:
    faults = [testing.poison(2, step=5)]
    c = gossip(family("circulant", 4), 20, faults=faults, has_late_jobs=has_late_jobs).run(200)
    assert [*c.down] == [2]
    assert "diverged" in c.down[2]
    assert np.isfinite(c.merges[0].result).all()


def test_a_part_of_the_batch_is_a_weight() -> None:
    """A worker without a part follows the others, and does not hold them back."""

    def learn_unless_idle(worker: Worker) -> None:
        if worker.me:
            learn(worker)

    c = gossip(family("circulant", 3), 20, learner=learn_unless_idle)
    for me, share in enumerate([0.0, 0.25, 0.75]):
        c.workers[me].run_progress.training = m.Training(20, part=m.Part(share))
    steps = sum(0.25 * step_of(1, k) + 0.75 * step_of(2, k) for k in range(20))
    expected = models(c)[0] + steps
    c.run(200)
    assert np.std(c.merges[0].result - expected) < 0.3 * STEP
    assert spread(c) < 1.5
