"""The code for slow links: low-rank factors, when they are chosen, and the coarse merge."""

import math
import zlib
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import Acid
from decent.errors import ProtocolError
from decent.observe.audit.balance import audit
from decent.observe.terminal.account import account_for
from decent.runtime.communicator.threads import LoopThreads
from decent.schedule import stream
from decent.simulation.cluster import Pace
from decent.testing import Cluster, Network, kill, rejoin, resume, step_faults
from decent.topology import Link, family
from decent.worker import Worker
from decent.worker.codes import dense, factors, grid
from decent.worker.codes.tensors import Block, Tensors
from decent.worker.continuous.replica import Pieces
from decent.worker.costs import WorkCosts
from decent.worker.gossip import rounding
from decent.worker.gossip.edge import RESOLUTION
from decent.worker.slots import Array

from .common import examples
from .test_continuous import bytes_of, make, means, merged
from .test_gossip import LIMITS, assert_edges_agree, exchanges, gossip, models, troubles

SHAPES = (128, 160), (160,), (130, 16, 3, 3)
VALUES = sum(map(math.prod, SHAPES))
STEP = 0.001
ANY_SHAPES = st.lists(st.lists(st.integers(0, 40), max_size=3).map(tuple), min_size=1, max_size=5)


def change(rows: int, columns: int, *seed: int) -> Array:
    """Return a matrix whose singular values fall as those of trained weights do."""
    random = stream(0, "change", *seed)
    rank = min(rows, columns)
    left = random.normal(size=(rows, rank)) / np.arange(1, rank + 1) ** 0.7
    return (STEP * left @ random.normal(size=(rank, columns))).astype(np.float32)


def round_trip(
    matrix: Array, bits: float, encoder: factors.FactorEncoder | None = None
) -> tuple[Array, int]:
    blocks = [Block(0, *matrix.shape)]
    encoded = (encoder or factors.FactorEncoder(blocks)).encode(matrix.ravel(), bits, RESOLUTION)
    assert encoded is not None
    payload, own, removed = encoded
    sent = (
        factors.decode(payload, blocks).values_in(0, matrix.size, RESOLUTION).reshape(matrix.shape)
    )
    assert np.array_equal(own.values_in(0, matrix.size, RESOLUTION), sent.ravel())
    squared = float(np.sum(matrix.astype(float) ** 2))
    assert removed == pytest.approx(carried(matrix, sent) * squared, rel=0.01, abs=1e-12)
    return sent, payload.size


def carried(matrix: Array, sent: Array) -> float:
    exact = matrix.astype(float)
    return 1 - np.sum((exact - sent) ** 2) / np.sum(exact**2) if matrix.any() else 1.0


# the code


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


@pytest.mark.parametrize("size", [1e-2, 1, 1e3])
@pytest.mark.parametrize("bits", [0.05, 0.4])
@pytest.mark.parametrize("shape", [(400, 400), (200, 1000), (1000, 200)])
def test_factors_carry_nearly_as_much_as_the_svd(shape: Any, bits: float, size: float) -> None:
    matrix = change(*shape) * np.float32(size)
    sent, nbytes = round_trip(matrix, bits)
    squares = np.linalg.svd(matrix, compute_uv=False) ** 2
    best = (
        squares[: factors.FactorEncoder([]).rank_for(Block(0, *shape), bits)].sum() / squares.sum()
    )
    assert carried(matrix, sent) > 0.8 * best
    assert 8 * nbytes / matrix.size < 1.7 * bits


def few_rows(count: int) -> Array:
    table = np.zeros((2000, 256), np.float32)
    table[:: 2000 // count][:count] = STEP * stream(0, "rows").normal(size=(count, 256))
    return table


@pytest.mark.parametrize("rows", [1, 5, 40])
def test_rows_that_have_not_changed_stay_and_cost_little(rows: int) -> None:
    table = few_rows(rows)
    in_bits = dense.encode_if_suited(dense.Changes.of(table.ravel()), 1, RESOLUTION)
    assert in_bits is not None
    vector, error = in_bits
    left = table.copy()
    nbytes = 0
    while np.linalg.norm(left) > error:
        sent, size = round_trip(left, 0.12)
        assert not sent[~table.any(1)].any()
        left -= sent
        nbytes += size
    assert nbytes < vector.payload.size / 4


ODD = {
    "zeros": np.zeros((5, 7)),
    "one value": np.ones((1, 1)),
    "a bias": change(1, 300),
    "a column": change(300, 1),
    "all equal": np.full((200, 200), STEP),
    "one outlier": change(200, 200) + 100 * (np.arange(40000) == 77).reshape(200, 200),
    "rows of any size": change(200, 200) * np.geomspace(1e-6, 1e3, 200)[:, None],
}


@pytest.mark.parametrize("name", ODD)
def test_an_odd_matrix_gets_closer(name: str) -> None:
    matrix = ODD[name].astype(np.float32)
    assert carried(matrix, round_trip(matrix, 0.1)[0]) > 0.6


def test_a_pruned_matrix_is_left_to_a_code_with_zeros() -> None:
    pruned = change(200, 200) * (stream(0, "mask").random((200, 200)) < 0.5)
    assert (
        factors.FactorEncoder([Block(0, 200, 200)]).encode(pruned.ravel(), 0.1, RESOLUTION) is None
    )


def payload_of(rank: int, scale: float, integers: Array) -> Array:
    head = np.array([rank], "<u2").tobytes() + np.array([scale], "<f4").tobytes()
    return np.frombuffer(head + zlib.compress(integers.astype(np.int8).tobytes())[2:-4], np.uint8)


@given(st.integers(1, 30), st.integers(1, 128), st.floats(0, 1e6, width=32), st.integers(0, 99))
def test_every_accepted_product_is_that_of_exact_integers(
    rank: int, largest: int, scale: float, seed: int
) -> None:
    """So it is the same with any BLAS."""
    integers = stream(seed, "factors").integers(-largest, largest, rank * (1 + 30 + 50))
    weights, left, right = np.split(integers, [rank, 31 * rank])
    product = (left.reshape(rank, 30).T * weights) @ right.reshape(rank, 50)
    with suppress(ProtocolError):
        vector = factors.decode(payload_of(rank, scale, integers), [Block(0, 30, 50)])
        expected = np.rint(product.astype(np.float32) * np.float32(scale)).ravel()
        assert np.array_equal(product.astype(np.float32), product)
        assert np.array_equal(vector.values_in(0, 1500, 1), expected)
        assert np.array_equal(vector.values_in(77, 333, 1), expected[77:333])
        assert np.abs(expected).max() <= vector.largest
        return
    assert rank * largest**3 >= factors.EXACT


@given(ANY_SHAPES.filter(lambda shapes: sum(map(math.prod, shapes))), st.data())
def test_sums_samples_and_parts_agree(shapes: list[tuple[int, ...]], data: st.DataObject) -> None:
    blocks = Tensors(shapes).blocks
    size = sum(each.size for each in blocks)
    vectors = []
    for seed, bits in enumerate((1.0, 4.0)):
        encoded = factors.FactorEncoder(blocks).encode(
            change(1, size, seed).ravel(), bits, RESOLUTION
        )
        assert encoded is not None
        vectors.append(encoded[1])
    one, other = vectors
    values, others = (each.values_in(0, size, 1) for each in vectors)
    start, stride = data.draw(st.integers(0, size - 1)), data.draw(st.integers(1, 50))
    np.testing.assert_allclose(one.sample(start, stride, 1), values[start::stride], atol=1)
    integers = np.zeros(size, data.draw(st.sampled_from([np.int32, np.int64])))
    floats = np.zeros(size, np.float32)
    factors.add(integers, floats, (one, 1, 2), (other, 0.3, -1))
    np.testing.assert_allclose(floats, 2 * values - others, atol=2)
    other.scaled(0.3).add_to(integers, -1)
    assert np.array_equal(integers, values)


@pytest.mark.parametrize("threads", [2, 3])
@pytest.mark.parametrize("shape", [(1, 300), (33, 200), (203, 77)])
def test_threads_find_and_add_the_same_factors(threads: int, shape: tuple[int, int]) -> None:
    blocks = [Block(0, *shape)]
    values = change(*shape).ravel()
    integers = np.zeros(values.size, np.int32)
    with closing(LoopThreads(threads)) as run:
        alone = factors.FactorEncoder(blocks).encode(values, 0.5, RESOLUTION)
        together = factors.FactorEncoder(blocks, run).encode(values, 0.5, RESOLUTION)
        assert alone is not None
        assert together is not None
        together[1].add_to(integers, run=run)
    assert together[2] == pytest.approx(alone[2], rel=1e-2)
    assert np.array_equal(integers, together[1].values_in(0, values.size, 1))


def test_an_encoder_finds_a_change_that_its_earlier_directions_hide() -> None:
    encoder = factors.FactorEncoder([Block(0, 200, 200)])
    for columns in slice(0, 100), slice(100, 200):
        matrix = np.zeros((200, 200), np.float32)
        matrix[:, columns] = change(200, 3) @ change(3, 100) / STEP
        left = matrix.copy()
        for _ in range(4):
            left -= round_trip(left, 0.1, encoder)[0]
        assert np.linalg.norm(left) < 0.2 * np.linalg.norm(matrix)


@examples(300)
@given(st.data())
def test_a_damaged_payload_is_refused_or_finite(data: st.DataObject) -> None:
    blocks = Tensors([(20, 30), (30,)]).blocks
    encoded = factors.FactorEncoder(blocks).encode(change(1, 630).ravel(), 1.0, RESOLUTION)
    assert encoded is not None
    damaged = bytearray(encoded[0][: data.draw(st.integers(0, 2 * encoded[0].size))])
    for at, byte in data.draw(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 255)))):
        damaged[at : at + 1] = [byte]
    with suppress(ProtocolError):
        vector = factors.decode(np.frombuffer(bytes(damaged), np.uint8), blocks)
        assert np.abs(vector.values_in(0, 630, 1)).max() <= vector.largest < 2**62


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


@examples(15)
@given(st.data(), st.integers(2, 4))
def test_every_step_counts_once_whatever_the_network_does(data: st.DataObject, n: int) -> None:
    c = workers(n, 20, 0.15, faults=data.draw(troubles(n)), checkpoint_every=4)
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
    c = workers(3, 20, 0.15, ledgers=ledgers).run(600)
    for worker in c.workers.values():
        worker.close(c.now_s)
    assert share_in_factors(c) > 0.8
    assert audit(ledgers).findings == []


def test_a_checkpoint_with_other_pieces_keeps_its_z() -> None:
    earlier = workers(2, 20, 0.2, shapes=(), limits=replace(LIMITS, chunk=512)).run(10)
    state = exchanges(earlier.workers[0]).edges[1].model.state()
    model = exchanges(workers(2, 20, 0.2, limits=LIMITS).workers[0]).edges[1].model
    model.restore(state)
    assert len(model.z.pieces) < len(state["z"])
    assert np.array_equal(np.concatenate(model.z.pieces), np.concatenate(state["z"]))


@pytest.mark.parametrize("unsettled", [(), (0,), (-1,), (0, 1, -1)], ids=str)
def test_an_edge_with_other_pieces_mixes_only_where_z_had_settled(
    unsettled: tuple[int, ...],
) -> None:
    """Elsewhere z lacks whole parameters, and their error in one bit would scatter the models."""
    earlier = workers(2, 20, 0.2, shapes=(), limits=replace(LIMITS, chunk=512)).run(10)
    stored = exchanges(earlier.workers[0]).edges[1].model
    approaching = np.zeros(VALUES, bool)
    for piece in unsettled:
        stored.pieces[piece].distance = 1.0
        stored.z.pieces[piece] = np.zeros_like(stored.z.pieces[piece])
        approaching[stored.z.spans[piece]] = True
    model = exchanges(workers(2, 20, 0.2, limits=LIMITS).workers[0]).edges[1].model
    model.restore(stored.state())
    assert 1 < len(model.pieces) < len(stored.pieces)
    assert model.is_settled == (not unsettled)
    for piece, span in enumerate(model.z.spans):
        half = model.encode(piece, weight=1.0)
        assert half is not None
        assert half.terms.mixes == (not approaching[span].any())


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


@examples(3)
@given(st.data(), st.integers(2, 3))
def test_the_default_in_factors_ends_with_the_mean_of_all_steps(
    data: st.DataObject, n: int
) -> None:
    ledgers: dict[int, Any] = {}
    c = all_to_all(n, 20, 0.45, faults=data.draw(step_faults(n, 10)), ledgers=ledgers)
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
