"""Low-rank factors on slow links: their blocks, when they are chosen, and the coarse merge.

tests/store has their arithmetic.
"""

import math
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from store.matrices import ANY_SHAPES, change

from decent.dynamics import Acid
from decent.observe.audit.balance import audit
from decent.observe.terminal.account import account_for
from decent.schedule import stream
from decent.simulation.cluster import Pace
from decent.testing import Cluster, Network, kill, rejoin, resume, step_faults
from decent.topology import Link, family
from decent.worker import Worker
from decent.worker.codes import grid
from decent.worker.codes.tensors import Tensors
from decent.worker.continuous.replica import Pieces
from decent.worker.costs import WorkCosts
from decent.worker.gossip import rounding
from decent.worker.gossip.edge import Draft
from decent.worker.slots import Array

from .common import examples, in_both_modes
from .test_continuous import bytes_of, make, means, merged
from .test_gossip import LIMITS, assert_edges_agree, exchanges, gossip, models, troubles

SHAPES = (128, 160), (160,), (130, 16, 3, 3)
VALUES = sum(map(math.prod, SHAPES))


# blocks and pieces


@given(ANY_SHAPES, st.data())
def test_blocks_tile_any_span_and_keep_the_rows_of_their_tensors(
    shapes: list[tuple[int, ...]], data: st.DataObject
) -> None:
    tensors = Tensors(shapes)
    size = sum(map(math.prod, shapes))
    start, stop = sorted(data.draw(st.integers(0, size)) for _ in range(2))
    at = 0
    for block in tensors.blocks_in(slice(start, stop)):
        assert block.start == at
        [whole] = [b for b in tensors.blocks if b.start <= start + at < b.start + b.size]
        column = (start + at - whole.start) % whole.columns
        assert column + block.columns <= whole.columns
        assert block.rows == 1 or block.columns == whole.columns
        at += block.size
    assert at == stop - start


def test_pieces_keep_the_matrices_of_bert_whole() -> None:
    layer = [(768, 768), (768,)] * 4 + [(3072, 768), (3072,), (768, 3072), (768,)]
    shapes = [(30522, 768), (512, 768), *layer * 12]
    tensors = Tensors(shapes)
    chunk = 32768
    size = sum(map(math.prod, shapes))
    pieces = [*tensors.pieces(chunk, -(-size // chunk), 64, 72)]
    assert [each for piece in pieces for each in piece] == [*range(-(-size // chunk))]
    assert max(map(len, pieces)) <= 72
    for matrix in (each for each in tensors.blocks[1:] if each.rows > 1):
        stop = matrix.start + matrix.size
        inside = [min(stop, p.stop * chunk) - max(matrix.start, p.start * chunk) for p in pieces]
        assert max(inside) >= matrix.size - chunk


@pytest.mark.parametrize(
    ("shapes", "are_wide"),
    [
        ([(768, 3072), (3072,)], True),
        ([(256, 256, 3, 3)], True),
        ([(8, 4096), (4096, 8)] * 50 + [(200, 200)], False),
        ([(64, 32, 3, 3), (10, 4096)], False),
        ([], False),
    ],
)
def test_adapters_and_narrow_models_keep_their_signs(shapes: Any, are_wide: bool) -> None:
    assert Tensors(shapes).are_mostly_wide == are_wide


# workers


def step_of(me: int, step: int) -> Array:
    parts = [change(each[0], math.prod(each[1:]), me, step % 8, k) for k, each in enumerate(SHAPES)]
    return np.concatenate(parts, axis=None)


STEPS = {(me, step): step_of(me, step) for me in range(4) for step in range(8)}


def learn(worker: Worker) -> None:
    worker.slots.array[0] += STEPS[worker.me, worker.context.clock.steps % 8]


def workers(n: int, steps: int, bits: float, **options: Any) -> Cluster:
    """Return workers whose uplinks carry so many `bits` per parameter and step."""
    graph = family("circulant", n).with_models_per_worker(4)
    options.setdefault("limits", replace(LIMITS, chunk=2048))
    network = Network(graph, Link(0.02), 1, uplink_bps=bits * VALUES, header_bytes=0)
    options.setdefault("shapes", SHAPES)
    return gossip(graph, steps, values=VALUES, network=network, learner=learn, **options)


def share_in_factors(c: Cluster) -> float:
    results = [{"id": me, "stats": each.context.stats.as_dict()} for me, each in c.workers.items()]
    return account_for(results).get("factors", (0.0, 0.0))[0]


@pytest.mark.parametrize(
    ("bits", "options", "has_factors"),
    [
        (0.05, {}, True),
        (0.2, {}, True),
        (1.5, {}, False),
        (30, {}, False),
        (30, {"limits": replace(LIMITS, bandwidth=0.05 * VALUES / 8), "near": True}, True),
        (0.05, {"limits": replace(LIMITS, costs=WorkCosts(factors_s=20 / VALUES))}, False),
        (0.1, {"schedule": lambda view: ((k, 1 - view.worker) for k in count(1, 30))}, False),
        (0.1, {"dynamics": Acid()}, False),
    ],
    ids=["slow", "less slow", "one bit", "fast", "limited", "slow processor", "rare", "momentum"],
)
def test_the_code_follows_link_processor_and_schedule(
    bits: float, options: dict[str, Any], has_factors: bool
) -> None:
    steps = 600 if "schedule" in options or (not has_factors and bits < 1) else 60
    c = workers(2, steps, bits, **options).run(steps)
    assert share_in_factors(c) == pytest.approx(float(has_factors), abs=0.2)


def test_factors_keep_the_models_closer_than_signs() -> None:
    spreads = [models(workers(4, 60, 0.1, shapes=each).run(59)).std(0) for each in (SHAPES, ())]
    assert np.linalg.norm(spreads[0]) < 0.8 * np.linalg.norm(spreads[1])


@in_both_modes
@examples(10)
@given(st.data(), st.integers(2, 4))
def test_every_step_counts_once_whatever_the_network_does(
    has_late_jobs: bool, data: st.DataObject, n: int
) -> None:
    faults = data.draw(troubles(n))
    c = workers(n, 20, 0.15, faults=faults, checkpoint_every=4, has_late_jobs=has_late_jobs)
    alone = [models(c)[me] + sum(STEPS[me, k % 8] for k in range(20)) for me in range(n)]
    c.run(600)
    assert c.finished()
    assert c.down == {}
    assert share_in_factors(c)
    np.testing.assert_allclose(models(c).mean(0), np.mean(alone, 0), atol=1e-5)
    assert_edges_agree(c)
    assert all(np.array_equal(each.result, c.merges[0].result) for each in c.merges.values())


def test_the_audit_accepts_factors() -> None:
    ledgers: dict[int, Any] = {}
    limits = replace(LIMITS, chunk=2048, bandwidth=0.15 * VALUES / 8)  # so no signs measure it
    c = workers(3, 20, 0.15, ledgers=ledgers, limits=limits).run(600)
    for worker in c.workers.values():
        worker.close(c.now_s)
    assert share_in_factors(c) > 0.8
    assert audit(ledgers).findings == []


def test_a_checkpoint_with_other_pieces_keeps_its_z() -> None:
    earlier = workers(2, 20, 0.2, shapes=(), limits=replace(LIMITS, chunk=512)).run(10)
    state = exchanges(earlier.workers[0]).edges[1].model.state()
    model = exchanges(workers(2, 20, 0.2, limits=LIMITS).workers[0]).edges[1].model
    model.restore(state)
    assert len(model.z.spans) < len(state["z"])
    assert np.array_equal(np.concatenate(model.z.read_now()), np.concatenate(state["z"]))


@pytest.mark.parametrize("unsettled", [(), (0,), (-1,), (0, 1, -1)], ids=str)
def test_an_edge_with_other_pieces_mixes_only_where_z_had_settled(
    unsettled: tuple[int, ...],
) -> None:
    """Elsewhere z lacks whole parameters, and their error in one bit would scatter the models."""
    earlier = workers(2, 20, 0.2, shapes=(), limits=replace(LIMITS, chunk=512)).run(10)
    stored = exchanges(earlier.workers[0]).edges[1].model
    z = [*stored.z.read_now()]
    approaching = np.zeros(VALUES, bool)
    for piece in unsettled:
        stored.pieces[piece].distance = 1.0
        z[piece] = np.zeros_like(z[piece])
        approaching[stored.z.spans[piece]] = True
    model = exchanges(workers(2, 20, 0.2, limits=LIMITS).workers[0]).edges[1].model
    model.restore(stored.state() | {"z": z})
    assert 1 < len(model.pieces) < len(stored.pieces)
    assert model.is_settled == (not unsettled)
    for piece, span in enumerate(model.z.spans):
        drafts: list[Draft] = []
        model.encode(piece, True, 0.0, drafts.append)
        assert [each.half.terms.mixes for each in drafts] == [not approaching[span].any()]


def test_a_merge_that_would_take_long_is_coarser(monkeypatch: pytest.MonkeyPatch) -> None:
    ends_s = []
    limits = replace(LIMITS, chunk=2048)
    for is_coarse, long_s in (False, math.inf), (True, rounding.LONG_S):
        monkeypatch.setattr(rounding, "LONG_S", long_s)
        c = workers(4, 40, 0.1, limits=limits).run(45)
        shares = {c.workers[0].method.progress_of_mean()[0]}
        while not c.finished() and c.now_s < 500:
            shares.add(c.run(c.now_s + 1).workers[0].method.progress_of_mean()[0])
        ends_s.append(c.now_s - 40)
        error = np.std(c.merges[0].result - models(c).mean(0))
        assert error < (2 if is_coarse else 0.5) * np.std(models(c)[0] - models(c).mean(0))
        assert len(shares) > 5
    assert ends_s[1] < ends_s[0] / 2


@given(st.integers(1, 5000), st.integers(-3, 50), st.booleans(), st.integers(0, 99))
def test_any_values_on_a_grid_arrive_unchanged(
    size: int, bits: int, has_z: bool, seed: int
) -> None:
    random = stream(seed, "grid")
    steps = 2.0 ** random.integers(-9, 0, size)
    z = random.normal(size=size) if has_z else np.zeros(1)
    values = np.rint(z / steps + random.uniform(-1, 1, size) * 2.0**bits) * steps
    around_z = grid.RoundingGrid(z, steps)
    payload = np.frombuffer(grid._pack(around_z.numbers_of(values)), np.uint8)
    numbers = grid._unpack(payload, size)
    assert numbers is not None
    assert np.array_equal(around_z.values_of(numbers), values)
    assert grid._unpack(payload[:-1], size) is None


# the default


def all_to_all(n: int, steps: int, bits: float, **options: Any) -> Cluster:
    """Do as `workers`, with continuous means."""
    options.setdefault("shapes", SHAPES)
    options.setdefault("limits", replace(LIMITS, chunk=2048, dense_from=0))
    initial = np.tile(stream(0, "initial").normal(size=VALUES), (n, 1)).astype(np.float32)
    paces = [Pace(1.0, 0.05)] * n
    return make(
        n, learn, initial=initial, steps=steps, uplink_bps=bits * VALUES, paces=paces, **options
    )


@pytest.mark.parametrize(
    ("bits", "costs", "has_factors"),
    [
        (0.3, WorkCosts(), True),
        (0.3, WorkCosts(factors_s=20 / VALUES), False),
        (1.5, WorkCosts(), False),
        (30, WorkCosts(), False),
    ],
    ids=["slow", "slow processor", "one bit", "fast"],
)
def test_the_default_chooses_factors_as_gossip_does(
    bits: float, costs: WorkCosts, has_factors: bool
) -> None:
    limits = replace(LIMITS, chunk=2048, dense_from=0, costs=costs)
    c = all_to_all(2, 60, bits, limits=limits).run(60)
    assert share_in_factors(c) == pytest.approx(float(has_factors), abs=0.2)


@in_both_modes
@examples(3)
@given(st.data(), st.integers(2, 3))
def test_the_default_in_factors_ends_with_the_mean_of_all_steps(
    has_late_jobs: bool, data: st.DataObject, n: int
) -> None:
    ledgers: dict[int, Any] = {}
    faults = data.draw(step_faults(n, 10))
    c = all_to_all(n, 20, 0.45, faults=faults, ledgers=ledgers, has_late_jobs=has_late_jobs)
    alone = [models(c)[me] + sum(STEPS[me, k % 8] for k in range(20)) for me in range(n)]
    np.testing.assert_allclose(merged(c), np.mean(alone, 0), atol=1e-5)
    assert share_in_factors(c)
    for worker in c.workers.values():
        worker.close(c.now_s)
    assert audit(ledgers).findings == []


@pytest.mark.parametrize("pieces", [Pieces.FACTORS, Pieces.DENSE], ids=["new", "begun by 0.9.0"])
@pytest.mark.parametrize("fault", ["resume", "join"])
def test_the_default_sends_factors_in_the_pieces_that_it_has(fault: str, pieces: Pieces) -> None:
    faults = [resume(15.0)] if fault == "resume" else [kill(1, 3.0), rejoin(1, 6.0)]
    limits = replace(LIMITS, chunk=2048, beat_s=2.0, silent_s=6.0, merges_whole=False)
    steps, every = (30, 5) if fault == "resume" else (150, 0)
    c = all_to_all(2, steps, 0.4, faults=faults, checkpoint_every=every, limits=limits)
    for worker in c.workers.values():
        means(worker).replica.divide_model(pieces)
        means(worker).replica.begin_history(0)
    merged(c)
    assert [means(each).replica.pieces for each in c.workers.values()] == [pieces] * 2
    assert c.workers[1].context.stats.factored_values > VALUES
    assert bool(bytes_of(c, "values")) == (fault == "join")


@in_both_modes
@pytest.mark.parametrize("method", [workers, all_to_all], ids=["gossip", "all"])
def test_no_factors_go_over_a_link_that_carries_signs(method: Any, has_late_jobs: bool) -> None:
    c = method(3, 12, 30, has_late_jobs=has_late_jobs).run(12)
    assert c.workers[0].context.stats.bytes_sent > VALUES / 8
    assert [each.context.stats.factored_values for each in c.workers.values()] == [0, 0, 0]
