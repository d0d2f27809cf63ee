"""A worker under attack, in virtual time. Strangers change nothing at all. A lying worker of the
run can change the models of its peers, but it causes no error and no growth of memory."""

import gc
import tracemalloc
from contextlib import suppress
from dataclasses import replace
from itertools import cycle
from random import Random
from typing import Any

import msgspec
import numpy as np
import pytest

from decent.dynamics import Acid, PlainGossip
from decent.errors import DeclaredDead, ModelError, PeerRefused, RuntimeFault
from decent.observe.audit.balance import audit
from decent.schedule import Continuous, Poisson, stream
from decent.store import ModelStore
from decent.testing import Cluster, Limits, Network, cluster
from decent.topology import Link, family
from decent.worker import Driver, Packet, RunSettings, UniformClock, Worker
from decent.worker.codes import codecs
from decent.worker.ledger.entries import Entry
from decent.worker.means.reductions import MAX_EARLY
from decent.worker.wire import messages as m

from . import mutations
from .hostile import CONTINUOUS, EXCHANGES, GOSSIP, KINDS, WAVES, Liar
from .mutations import Tally

COMPLETE = family("complete", 5, rate=1.0)
RING = family("ring", 5, rate=1.0)
LIMITS = Limits(chunk=8, window=2, start_s=30.0, alone=True)
VALUES = 40
LIAR = 2
UNTIL_S = 30.0
CODECS = [codecs.get("exact"), codecs.get("int8", block=4), codecs.get("topk", share=0.3)]
GREETING = {"answer": True, "asked_s": 0.0, "to_epoch": 0, "epoch": 1}
SHARE = mutations.share()


def packets(count: int) -> int:
    """Scale the number of examples with FRAMES."""
    return round(SHARE * count)


class Forgetful(list[Any]):
    """Ignore an event of the trace."""

    def append(self, event: Any) -> None:
        pass


def dither(worker: Worker) -> None:
    """Make a local step."""
    noise = stream(7, "step", worker.me, worker.context.clock.steps)
    worker.slots.array[0] += 0.1 * noise.normal(size=worker.slots.values)


def run(topology: Any, **options: Any) -> Cluster:
    return cluster(
        topology, options.pop("dynamics", PlainGossip()), Poisson(), VALUES, limits=LIMITS, seed=1,
        network=Network(topology, Link(0.02), 1), **options,
    )  # fmt: skip


def bounded(worker: Worker) -> None:
    """Check that what the worker stores about its peers is bounded."""
    n, chunks = worker.method.components.topology.n, worker.slots.chunks
    reductions, exchanges = worker.reductions, worker.exchanges
    assert len(exchanges.open) <= worker.context.limits.max_open
    agreed = exchanges.mixing._agreed
    assert agreed.keys() <= worker.peers.keys()
    assert all(len(each) <= chunks for each in agreed.values())
    for peer in worker.peers.values():
        assert len(peer.answers.replies) <= worker.context.limits.window
        assert len(peer.answers.answered) <= chunks
    assert len(reductions._early) <= MAX_EARLY * n
    assert worker.peers.in_trees.keys() <= set(range(n))
    assert all({*each.dead} <= set(range(n)) for each in reductions.values())
    assert len(worker.context.stats.skipped) <= 8


# strangers


def strange(random: Random, c: Cluster, me: int) -> Packet:
    """Return a packet from outside the run, from the worker itself, from a worker that is not a
    neighbour, or from a neighbour to another worker."""
    victim = c.workers[me]
    others = sorted(set(range(5)) - {me, *victim.peers})
    how = random.randrange(4)
    src = [random.choice([5, 99, 2**53 - 1]), me, random.choice(others), min(victim.peers)][how]
    kinds = [kind for kind in KINDS if kind not in (*WAVES, m.Probe)] if how == 2 else KINDS
    packet = Liar(src, victim, random).packet(*kinds)
    return packet if how < 3 else packet._replace(message=misdirected(packet.message, random, me))


def misdirected(message: m.Message, random: Random, me: int) -> m.Message:
    """Return the packet with another addressee, or none. A refusal has no addressee."""
    dst = random.choice([-1, (me + 1) % 5, 77])
    changed = {"src": 6} if isinstance(message, m.Refuse) else {"dst": dst}
    return msgspec.structs.replace(message, **changed)


def outcome(strangers: int) -> tuple[list[Any], list[Any], Cluster, Tally]:
    """Run workers that get packets from strangers, and return their final state."""
    trace: list[dict[str, Any]] = []
    c = run(RING, steps=20, learner=dither, trace=trace)
    random, tally = Random(mutations.seed()), Tally("packets from strangers")

    def come(me: int) -> None:
        packet = strange(random, c, me)
        tally.count(f"no effect: {type(packet.message).__name__}")
        c.workers[me].receive(packet, c.now_s)
        assert c.workers[me].context.fatal is None
        for answer in c.workers[me].outbox:
            assert isinstance(answer.message, m.Refuse | m.Hello), answer.message
        c.workers[me].outbox.clear()

    for number in range(strangers):
        c.at(UNTIL_S * number / strangers, lambda me=number % 5: come(me))  # type: ignore[misc]
    c.run(UNTIL_S)
    kept = [event for event in trace if event["event"] != "refused"]
    state = [worker.slots.array.tobytes() for worker in c.workers.values()]
    return kept, state, c, tally


def test_strangers_change_nothing_at_all() -> None:
    trace, state, c, _ = outcome(0)
    same_trace, same_state, visited, tally = outcome(packets(5_000))
    assert c.finished()
    assert visited.finished()
    assert same_state == state
    assert same_trace == trace
    for one, other in zip(c.workers.values(), visited.workers.values(), strict=True):
        ours, theirs = one.context.stats.as_dict(), other.context.stats.as_dict()
        changed = {name for name in ours if ours[name] != theirs[name]}
        assert changed <= {"refused", "bytes_received"}
        bounded(other)
    tally.show()


# liars


def lies(c: Cluster, count: int, until_s: float, tally: Tally, tame: bool, kinds: Any) -> None:
    """Send packets as worker LIAR to all others, in addition to its own, after all have met."""
    random = Random(mutations.seed())
    liars = {me: Liar(LIAR, c.workers[me], random, tame) for me in c.workers if me != LIAR}
    c.workers[LIAR].context.fail = lambda error: None  # type: ignore[method-assign]

    def come(me: int) -> None:
        packet = liars[me].packet(*kinds)
        tally.count(type(packet.message).__name__)
        c.at(c.now_s, lambda: c._deliver_packet(packet, c._generation))
        bounded(c.workers[me])

    for number in range(count):
        me = sorted(liars)[number % len(liars)]
        c.at(1 + (until_s - 1) * number / count, lambda me=me: come(me))  # type: ignore[misc]


@pytest.mark.long(unless=["codec0-dynamics0"])
@pytest.mark.parametrize(
    ("codec", "dynamics"), list(zip(CODECS, cycle([PlainGossip(), Acid()]), strict=False))
)
def test_honest_workers_continue_next_to_a_liar_and_keep_their_sum(
    codec: Any, dynamics: Any
) -> None:
    tally = Tally(f"lies, {dynamics.name}, {codec.name}")
    ledgers: dict[int, list[Entry]] = {}
    c = run(
        COMPLETE, dynamics=dynamics, codec=codec, ledgers=ledgers, merge=False,
        trace=Forgetful(), learner=dither, steps=30,
    )  # fmt: skip
    kinds = [kind for kind in KINDS if kind not in (m.Gone, *WAVES)] + [*EXCHANGES] * 3
    lies(c, packets(1_000), UNTIL_S, tally, True, kinds)
    c.at(UNTIL_S, lambda: [setattr(w.run_progress, "ended", True) for w in c.workers.values()])
    c.run(1.5 * UNTIL_S)
    assert c.down == {}
    c.close()
    honest = {me: lines for me, lines in ledgers.items() if me != LIAR}
    report = audit(honest)
    assert [finding.what for finding in report.findings] == []
    between = {edge.workers: edge.exchanges for edge in report.edges}
    for edge in [(0, 1), (0, 3), (0, 4), (1, 3), (1, 4), (3, 4)]:
        assert between[edge] > 5
    for me in honest:
        assert not set(c.workers[me].exchanges.open) - {LIAR}
    tally.show()


@pytest.mark.parametrize("codec", CODECS, ids=lambda codec: codec.name)
def test_a_liar_causes_no_error_whatever_it_sends(codec: Any) -> None:
    """This includes the merge, in which the liar takes part."""
    tally = Tally(f"wild lies, {codec.name}")
    c = run(COMPLETE, codec=codec, trace=Forgetful(), learner=dither, steps=15)
    lies(c, packets(1_500), UNTIL_S, tally, False, KINDS)
    c.at(2.0, lambda: c.kill(LIAR))  # what it says from then on are the lies
    c.run(2 * UNTIL_S)
    assert {why for me, why in c.down.items() if me != LIAR} == set()
    assert all(np.isfinite(c.workers[me].slots.array).all() for me in range(5) if me != LIAR)
    tally.show()


@pytest.mark.parametrize("dense_from", [0, VALUES + 1], ids=["dense", "sparse"])
def test_a_liar_causes_no_error_in_continuous_means(dense_from: int) -> None:
    """It can spoil the common model, and then its peers stop as if they had diverged."""
    tally = Tally("lies about continuous means")
    limits = replace(LIMITS, weighs_by_speed=True, dense_from=dense_from, least_pieces=1)
    c = cluster(
        COMPLETE, PlainGossip(), Continuous(), initial=np.zeros((5, VALUES), "f4"), limits=limits,
        network=Network(COMPLETE, Link(0.02), 1), trace=Forgetful(), learner=dither, steps=15,
        shares_progress=True,
    )  # fmt: skip
    lies(c, packets(2_500), UNTIL_S / 2, tally, False, [*CONTINUOUS, m.Beat])
    c.at(2.0, lambda: c.kill(LIAR))
    c.run(2 * UNTIL_S)
    assert all("diverged" in why for me, why in c.down.items() if me != LIAR)
    assert c.finished()
    assert all(c.workers[me].context.stats.refused > 10 for me in c.workers if me != LIAR)
    tally.show()


@pytest.mark.long(unless=["sparse"])
@pytest.mark.parametrize("dense_from", [0, VALUES + 1], ids=["dense", "sparse"])
def test_a_liar_causes_no_error_in_gossip(dense_from: int) -> None:
    """It can spoil its neighbours' models, and then they stop as if they had diverged."""
    tally = Tally("lies about gossip in one bit")
    c = cluster(
        COMPLETE, PlainGossip(), Poisson(), initial=np.zeros((5, VALUES), "f4"), learner=dither,
        limits=replace(LIMITS, chunk=VALUES, dense_from=dense_from), codec=codecs.get("sign"),
        network=Network(COMPLETE, Link(0.02), 1), trace=Forgetful(), steps=15,
    )  # fmt: skip
    lies(c, packets(2_500), UNTIL_S, tally, False, [*GOSSIP, *[m.Mix] * 20, *WAVES])
    c.at(2.0, lambda: c.kill(LIAR))
    c.run(4 * UNTIL_S)
    assert all("diverged" in why for me, why in c.down.items() if me != LIAR)
    assert c.finished()
    assert all(c.workers[me].context.stats.refused > 10 for me in c.workers if me != LIAR)
    tally.show()


def test_a_damaged_chunk_of_a_gossip_merge_is_never_accepted() -> None:
    c = cluster(
        COMPLETE, PlainGossip(), Poisson(), initial=np.ones((5, 600), "f4"), learner=dither,
        limits=replace(LIMITS, chunk=600), codec=codecs.get("sign"), steps=3, merge=False,
    ).run(10)  # fmt: skip
    encoding, span = c.workers[0].method.meetings.encoding(), slice(0, 600)
    rounded = encoding.encode(c.workers[0].slots.array[0], span, 0)
    assert rounded is not None
    random = Random(mutations.seed())
    for _ in range(packets(2_000)):
        payload = encoding.payload_for(1, rounded.values, span, rounded.payload, 0).copy()
        assert payload.nbytes < rounded.values.nbytes
        for _ in range(random.choice([0, 1, 1, 9])):
            payload[random.randrange(payload.size)] = random.randrange(256)
        payload = payload[: random.choice([None, None, random.randrange(1, payload.size)])]
        values = encoding.decode(payload, span, 600, np.dtype("f4"), 0, 1)
        assert values is None or np.array_equal(values, rounded.values)


@pytest.mark.long(unless=["met-pairs"])
@pytest.mark.parametrize("schedule", [Poisson(), Continuous()], ids=["pairs", "continuous"])
@pytest.mark.parametrize("stage", ["not met", "met", "merging"])
def test_memory_does_not_grow(stage: str, schedule: Any) -> None:
    """All packets that this worker gets are hostile."""
    random, tally = Random(mutations.seed()), Tally(f"lies whose memory was watched, {stage}")
    state = np.zeros((1, VALUES), "f4")
    worker = Worker(
        1, COMPLETE, PlainGossip(), schedule, state,
        RunSettings(limits=LIMITS, codec=codecs.get("topk", share=0.3)),
        Driver(clock=UniformClock(), store=ModelStore.of_array(state[0])),
    )  # fmt: skip
    liars = [Liar(src, worker, random) for src in (0, 2, 3, 4)]
    worker.context.fail = lambda error: errors.add(type(error))  # type: ignore[method-assign]
    errors: set[type[Exception]] = set()
    worker.start(0.0)
    now_s = 0.0
    if stage != "not met":
        for liar in liars:
            worker.receive(liar.sign(m.Hello, **GREETING, identity=worker.membership.identity), 0.0)
    if stage == "merging":
        worker.reduce(0, worker.slots.array[0], 1.0, now_s)

    def fire(count: int) -> None:
        nonlocal now_s
        for _ in range(count):
            now_s += 0.001
            packet = random.choice(liars).packet()
            tally.count(type(packet.message).__name__)
            with suppress(ModelError):  # lies have made its parameters too large
                worker.receive(packet, now_s)
                worker.poll(now_s)
            worker.outbox.clear()
        bounded(worker)
        gc.collect()

    tracemalloc.start()
    try:
        fire(packets(1_000))
        before = tracemalloc.get_traced_memory()[0]
        fire(packets(2_000))
        grown = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    tally.show()
    print(f"  {grown:+,} bytes; would have stopped it: {sorted(e.__name__ for e in errors)}")
    assert grown < 300_000  # a wave's `dead` of 5,000 for each liar comes and goes
    assert errors <= {PeerRefused, DeclaredDead, RuntimeFault}
