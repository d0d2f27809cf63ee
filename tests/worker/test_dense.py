"""The dense code: its compiled loops next to plain numpy, and workers that use it."""

import math
from contextlib import closing
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import PlainGossip
from decent.errors import ProtocolError
from decent.observe.audit.balance import audit
from decent.observe.sooner import find_limits
from decent.runtime.communicator.threads import LoopThreads
from decent.schedule import stream
from decent.testing import Cluster, kill, lose, rejoin, resume, step_faults
from decent.worker import Worker
from decent.worker.codes import dense
from decent.worker.codes.common import UNIT, CommonModel
from decent.worker.codes.dense import Changes
from decent.worker.continuous.replica import Pieces
from decent.worker.costs import WorkCosts, run_here
from decent.worker.slots import Array, Slots

from .common import examples
from .ledgers import Ledgers, as_written
from .test_continuous import LIMITS, STEP_S, bytes_of, make, means, merged, step_of, wander

VALUES = 60_000
STEPS = 24
DENSE = replace(LIMITS, chunk=5000, dense_from=0, dead_s=30.0)
START = stream(0, "start").normal(size=VALUES).astype(np.float32)
START[7] = 300.0  # so one piece needs 64 bits
sizes = st.integers(1, 600) | st.integers(8000, 30_000)


def unpack(payload: Array, size: int, bits: int) -> Array:
    """Decode a payload as the module's docstring describes it."""
    groups = math.ceil(size / 256)
    scales = payload[: 4 * groups].view("<i4").astype(np.int64)
    planes = np.unpackbits(payload[4 * groups :], bitorder="little").reshape(-1, 256, 32)
    codes = planes.transpose(0, 2, 1).reshape(-1, bits, 256)[:groups]
    signs = np.where(codes[:, 0], -1, 1) * ~codes[:, 1:].any(axis=1)
    return (scales[:, None] * signs).ravel()[:size]


@given(sizes, st.sampled_from([1, 2]), st.integers(1, 3), st.integers(0, 99))
@examples(40)
def test_values_become_the_nearest_level(size: int, bits: int, threads: int, seed: int) -> None:
    values = 1e-3 * stream(seed, "values").standard_t(3, size).astype(np.float32)
    with closing(LoopThreads(threads)) as run:
        vector, removed = dense.encode(Changes.of(values), bits, UNIT, run)
    sent = UNIT * unpack(vector.payload, size, bits)
    for start in range(0, size, 256):
        part = values[start : start + 256].astype(np.float64)
        scale = np.abs(part).mean() if bits == 1 else part @ part / np.abs(part).sum()
        levels = np.array([-scale, scale, 0][: bits + 1])
        least = np.abs(part[:, None] - levels).min(axis=1)
        np.testing.assert_allclose(np.abs(part - sent[start : start + 256]), least, atol=1e-7)
    assert removed == pytest.approx(values @ values - np.sum((values - sent) ** 2), rel=1e-4)


@given(sizes, st.sampled_from([1, 2]), st.integers(1, 3), st.data())
@examples(60)
def test_any_payload_is_refused_or_stays_inside_its_target(
    size: int, bits: int, threads: int, data: st.DataObject
) -> None:
    random = stream(data.draw(st.integers(0, 999)), "payload")
    surplus = data.draw(st.sampled_from([0, 0, 0, -1, 4, -1024]))
    payload = random.integers(256, size=dense.payload_bytes(size, bits) + surplus, dtype=np.uint8)
    scales = payload[: payload.size // 4 * 4].view(np.uint32)[: dense.groups_in(size)]
    scales >>= data.draw(st.sampled_from([0, 2, 2, 20]))
    if surplus or scales.max() > 2**30:
        with pytest.raises(ProtocolError, match="malformed update"):
            dense.decode(bits, payload, size)
        return
    vector = dense.decode(bits, payload, size)
    expected = unpack(payload, size, bits)
    with closing(LoopThreads(threads)) as run:
        for kind in (np.int32, np.int64, np.float32):
            target = np.zeros(size + 600, kind)
            vector.add_to(target[300:-300], run=run)
            np.testing.assert_array_equal(target, np.pad(expected, 300).astype(kind))
        earlier = np.zeros_like(target)
        common = np.zeros(size + 600, data.draw(st.sampled_from([np.int32, np.int64])))
        noise = Changes.of(random.standard_normal(size, np.float32))
        held, _ = dense.encode(noise, data.draw(st.sampled_from([1, 2])), UNIT)
        inner = (each[300:-300] for each in (common, target, earlier))
        dense.receive(*inner, (vector, -1.0), (held, 0.5), run)
    floats = expected.astype(np.float32)
    of_held = 0.5 * unpack(held.payload, size, held.bits)
    np.testing.assert_allclose(target, np.pad(of_held, 300), atol=2**8)  # float32 at 2**30
    np.testing.assert_array_equal(common, np.pad(expected, 300))
    np.testing.assert_array_equal(earlier, np.pad(floats, 300))
    start = data.draw(st.integers(0, size - 1))
    length = data.draw(st.integers(1, 2 * size))
    np.testing.assert_array_equal(
        vector.values_in(start, start + length, 1), floats[start:][:length]
    )
    np.testing.assert_array_equal(vector.sample(start, length, 1), floats[start::length])


def test_the_common_model_does_not_overflow_or_change_a_snapshot() -> None:
    common = CommonModel(Slots(np.zeros((1, 300), "f4"), PlainGossip().system(1, 1), 300), run_here)
    common.clear()
    update, _ = dense.encode(Changes.of(np.full(300, -3, "f4")), 1, UNIT)
    common.add(0, update)
    [snapshot] = common.snapshot()
    for _ in range(4):
        common.add(0, update)
    assert set(common.changes(0).values) == {15}
    assert set(snapshot * UNIT) == {-3}


@pytest.mark.parametrize(
    ("where", "value", "bits"),
    [
        pytest.param(slice(0), 0, 1, id="noise"),
        pytest.param(slice(30_000), 0, 1, id="a frozen layer"),
        pytest.param(slice(None, None, 2), 0, 2, id="pruned"),
        pytest.param(slice(5, 6), 3, 2, id="one value was written"),
        pytest.param(slice(None), 50, None, id="too large"),
        pytest.param(slice(None), 0, None, id="unchanged"),
    ],
)
def test_the_code_suits_the_values(where: slice, value: float, bits: int | None) -> None:
    values = 0.1 * step_of(0, 0, VALUES).astype(np.float32)
    values[where] = value
    encoded = dense.encode_if_suited(Changes.of(values), 1, UNIT)
    assert (encoded and encoded[0].bits) == bits


# workers


def workers(n: int, learner: Any = wander, **options: Any) -> Cluster:
    defaults = {"initial": np.tile(START, (n, 1)), "steps": STEPS, "limits": DENSE}
    return make(n, learner, **(defaults | options))


def mean_walk(n: int) -> Array:
    return START + sum(step_of(me, step, VALUES) for me in range(n) for step in range(STEPS)) / n


def dense_share(c: Cluster) -> float:
    stats = c.workers[0].context.stats
    return stats.dense_rounds / stats.means


@given(st.data(), st.integers(2, 3), st.booleans())
@examples(5)
def test_the_result_is_the_mean_of_all_steps(data: st.DataObject, n: int, whole: bool) -> None:
    ledgers: Ledgers = {}
    faults = data.draw(step_faults(n, STEPS - 10))
    c = workers(n, faults=faults, limits=replace(DENSE, merges_whole=whole), ledgers=ledgers)
    assert np.std(merged(c) - mean_walk(n)) < (1e-6 if whole else 0.003)
    assert dense_share(c) > 0
    assert audit(as_written(ledgers)).findings == []
    assert whole or bytes_of(c, "partial", "result", "values") == 0


@pytest.mark.parametrize("pieces", [Pieces.DENSE, Pieces.SPARSE], ids=["new", "begun by 0.5.0"])
@pytest.mark.parametrize("fault", ["resume", "join"])
def test_a_run_keeps_its_pieces(fault: str, pieces: Pieces) -> None:
    limits = replace(DENSE, merges_whole=fault == "resume")
    if fault == "resume":
        c = workers(2, faults=[lose(0.1), resume(8.0)], checkpoint_every=5, limits=limits)
    else:
        c = workers(2, faults=[kill(1, 1.0), rejoin(1, 3.0)], limits=limits)
    for worker in c.workers.values():
        means(worker).replica.divide_model(pieces)
        means(worker).replica.begin_history(0)
    result = merged(c)
    assert len(means(c.workers[1]).replica.common.spans) == (4 if pieces else 1)
    assert dense_share(c) > 0
    if fault == "resume":
        assert np.std(result - mean_walk(2)) < 1e-6
    assert bytes_of(c, "values" if fault == "resume" else "partial") == 0


@pytest.mark.long(unless=["100-3-True-0.4"])
@pytest.mark.parametrize(
    ("link_bits", "work_steps", "is_dense", "sent_bits"),
    [(100, 0.01, True, 2.3), (3, 0.01, True, 1.2), (0.3, 0.01, False, 0.27), (100, 3, True, 0.4)],
)
def test_link_and_processor_choose_the_code(
    link_bits: float, work_steps: float, is_dense: bool, sent_bits: float
) -> None:
    """Bits are per parameter and step. A dense round takes the processor `work_steps`."""
    each_s = work_steps * STEP_S / VALUES / 2
    costs = WorkCosts(2 * each_s, 30 * each_s, each_s, each_s)
    limits = replace(DENSE, bandwidth=link_bits * VALUES / 8 / STEP_S, costs=costs)
    c = workers(2, limits=limits, steps=100).run(30 * STEP_S)
    stats = c.workers[0].context.stats
    before = replace(stats)
    c.run(60 * STEP_S)
    assert stats.dense_rounds - before.dense_rounds == is_dense * (stats.means - before.means)
    sent = 8 * (stats.bytes_sent - before.bytes_sent) / VALUES / 30
    assert sent == pytest.approx(sent_bits, rel=0.2)


@pytest.mark.long(unless=["0.8-4"])
@pytest.mark.parametrize(
    ("work_steps", "round_steps"), [(0.01, 1), (0.06, 1.5), (0.3, 2), (0.8, 4)]
)
def test_a_shared_core_is_spared_until_a_round_takes_two_steps(
    work_steps: float, round_steps: float
) -> None:
    each_s = work_steps * STEP_S / VALUES / 2
    costs = WorkCosts(2 * each_s, 30 * each_s, each_s, each_s)
    limits = replace(DENSE, costs=costs, effort=0.2, least_effort=0.04)
    c = workers(2, limits=limits, steps=100).run(30 * STEP_S)
    stats = c.workers[0].context.stats
    before = stats.dense_rounds
    c.run(90 * STEP_S)
    assert 60 / (stats.dense_rounds - before) == pytest.approx(round_steps, rel=0.15)


@pytest.mark.long(unless=["100-6-expected3"])
@pytest.mark.parametrize(
    ("link_bits", "work_steps", "expected"),
    [(100, 0.01, []), (1, 0.01, []), (0.1, 0.01, ["link"]), (100, 6, ["processor"])],
)
def test_the_user_is_told_what_delays_the_updates(
    link_bits: float, work_steps: float, expected: list[str]
) -> None:
    each_s = work_steps * STEP_S / VALUES / 2
    limits = replace(DENSE, costs=WorkCosts(2 * each_s, 30 * each_s, each_s, each_s))
    uplink_bps = link_bits * VALUES / STEP_S
    c = workers(2, limits=limits, steps=100, uplink_bps=uplink_bps).run(90 * STEP_S)
    assert find_limits([c.workers[0].context.stats.as_dict()]) == expected


@pytest.mark.long(unless=["nan"])
@pytest.mark.parametrize("value", [math.nan, math.inf, 1e30])
def test_a_worker_that_diverges_ends_alone(value: float) -> None:
    def learner(worker: Worker) -> None:
        wander(worker)
        if (worker.me, worker.context.clock.steps) == (1, 15):
            worker.slots.array[0, -1] = value

    c = workers(3, learner)
    assert np.abs(merged(c) - START).max() < 1
    assert "diverged" in c.down[1]
