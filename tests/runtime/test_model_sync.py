"""Model and vector take over each other's changes between two local steps."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from decent.model.changes import Snapshot
from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process import model_sync
from decent.runtime.training_process.model_sync import SHORT_S, ModelSync
from decent.runtime.training_process.parameters import transfer
from runtime.scripts import mix_sparsely, net

VALUES = 26
DTYPES = [torch.float64, torch.float32, torch.bfloat16]


def mix(shared: SharedState, chunk: int, change: float = 1.0) -> None:
    """Change a chunk as a communicator does."""
    shared.earlier.before_change(chunk, MIXED)
    shared.state[0, shared.slice_of_chunks(chunk, chunk + 1)] += change


def train(model: nn.Module, change: float = 10.0) -> None:
    with torch.no_grad():
        for each in model.parameters():
            each += change


ACTS = st.one_of(
    st.tuples(st.sampled_from(["peer", "ask"]), st.integers(0, VALUES - 1)),
    st.tuples(st.just("sparse"), st.sampled_from([0, 1, 11, 12, 16, 25])),
    st.tuples(st.just("optimizer"), st.just(0)),
    st.tuples(st.sampled_from(["script", "step", "step", "sync", "plan"]), st.just(0)),
)


@settings(max_examples=200, deadline=None)
@given(
    acts=st.lists(ACTS, max_size=30),
    chunk=st.integers(1, VALUES),
    block=st.integers(1, 30),
    dtypes=st.tuples(*[st.sampled_from(DTYPES)] * 2),
    last_channels=st.booleans(),
)
def test_no_change_is_lost(
    acts: list[tuple[str, int]], chunk: int, block: int, dtypes: Any, last_channels: bool
) -> None:
    """The changes of peers and of the script add up, whichever chunks are synchronised when.

    The vector changes only where it is locked; and what was asked for is there after the step.
    A peer's change that comes after the optimizer waits for the next step: it must not follow a
    clamp of the script. Any other is in the model after the step.
    """
    model = net()
    model.get_submodule("0").to(dtypes[0])
    model.get_submodule("2").to(dtypes[1])
    if last_channels:  # parameters that are not contiguous in memory
        weight = model.get_parameter("0.weight")
        weight.data = weight.data.t().contiguous().t()
    dtype = "float64" if torch.float64 in dtypes else "float32"
    shared = SharedState(1, VALUES, dtype, chunk=chunk)
    vector = shared.state[0]
    chunks = len(shared.copied)

    @contextmanager
    def lock(part: slice) -> Iterator[None]:
        before = vector.copy()
        yield
        before[part] = vector[part]
        np.testing.assert_array_equal(vector, before)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transfer, "TILE", block)
        sync = ModelSync(inspect_model(model), shared, lock)
        expected = vector.astype(np.float64)
        after_optimizer = False
        may_wait = False
        for act, number in acts:
            may_wait |= after_optimizer and act in ("sparse", "peer")
            if act == "sparse":
                mix_sparsely(shared, number, 0.5)
                expected[number] += 0.5
            elif act == "optimizer":
                sync.after_optimizer(is_last=True)
                after_optimizer = True
            elif act == "peer":
                mix(shared, number % chunks, 0.5)
                expected[shared.slice_of_chunks(number % chunks, number % chunks + 1)] += 0.5
            elif act == "script":
                before = to_vector(model).astype(np.float64)
                train(model, 0.25)
                expected += to_vector(model) - before
            elif act == "ask":
                shared.wanted[number % chunks] = shared.steps + 1
            elif act == "plan":
                shared.planned_step = shared.steps + 2
            elif act == "sync":
                sync.sync()
            else:
                sync.step()
                shared.count_step(0.0)
                assert may_wait or not shared.changed.any()
                after_optimizer = False
                may_wait = False
                assert (shared.copied >= shared.wanted).all()
                assert (shared.copied >= shared.planned_step).all() or (
                    shared.planned_step > shared.steps
                )
        sync.sync()
    eps = float(np.finfo(vector.dtype).eps)
    np.testing.assert_allclose(vector, expected, atol=32 * eps * (1 + len(acts)))
    rounded = [
        torch.from_numpy(part).to(each.dtype).to(torch.float64)
        for part, each in zip(sync.layout.flat_views(vector), model.parameters(), strict=True)
    ]
    there = to_vector(model).astype(np.float64)
    np.testing.assert_array_equal(there, torch.cat(rounded).numpy())


@pytest.mark.parametrize("has_script_written", [False, True])
def test_a_checkpoint_does_not_pass_for_a_change_by_the_script(has_script_written: bool) -> None:
    """Otherwise a save that follows would keep the worker's own model."""
    model, shared = net(), SharedState(1, VALUES, "float32")
    sync = ModelSync(inspect_model(model), shared)
    values = sync.last_step_values = Snapshot([*model.parameters()])
    if has_script_written:
        train(model)
    mix(shared, 0)
    sync.sync()
    assert values.has_changed() == has_script_written


def test_sparse_changes_need_no_copy_of_the_model() -> None:
    model = nn.Linear(999, 100)
    shared = SharedState(1, 100_000, "float32", chunk=10_000)
    sync = ModelSync(inspect_model(model), shared)
    expected = to_vector(model)
    for _ in range(3):
        for position in range(0, 100_000, 100):
            mix_sparsely(shared, position, 1.0)
            expected[position] += 1.0
        shared.wanted[:] = shared.steps + 1
        sync.step()
        shared.count_step(0.0)
    np.testing.assert_array_equal(to_vector(model), expected)
    assert not sync.transfer.model_changed
    sync.start_one_way_sync()
    mix(shared, 3)
    sync.sync()
    np.testing.assert_array_equal(to_vector(model), shared.state[0])
    assert np.count_nonzero(shared.base) <= 2_000


def test_a_step_that_nobody_asks_about_touches_nothing() -> None:
    """It does not even take the lock; so model and vector may differ until someone asks."""
    taken = []

    @contextmanager
    def lock(part: slice) -> Iterator[None]:
        taken.append((part.start, part.stop))
        yield

    model, shared = net(), SharedState(1, VALUES, "float32", chunk=10)
    sync = ModelSync(inspect_model(model), shared, lock)
    shared.begin(0)
    start = to_vector(model)
    for _ in range(5):
        train(model)
        sync.step(thorough=True)
        shared.count_step(0.0)
    assert not taken
    np.testing.assert_array_equal(shared.state[0], start)
    shared.wanted[1] = 6
    sync.step()
    assert taken == [(10, 20)]
    np.testing.assert_array_equal(shared.state[0, 10:20], to_vector(model)[10:20])
    np.testing.assert_array_equal(shared.state[0, 20:], start[20:])
    assert shared.copied.tolist() == [0, 6, 0]


@pytest.mark.parametrize(("took_s", "expected"), [(0.1, 20), (0.0005, 200)])
def test_synchronising_takes_a_small_share_of_the_time(
    monkeypatch: pytest.MonkeyPatch, took_s: float, expected: int
) -> None:
    """If it takes 0.1 s and each of 200 steps 0.5 s, the steps that go without keep it at 2 %."""
    clock = {"s": 0.0, "work": 0.0}
    monkeypatch.setattr(model_sync, "SHORT_S", SHORT_S)
    monkeypatch.setattr(model_sync.time, "perf_counter", lambda: clock["s"])
    monkeypatch.setattr(model_sync.time, "thread_time", lambda: clock["work"])
    shared = SharedState(1, VALUES, "float32")
    sync = ModelSync(inspect_model(net()), shared)
    count = 0

    def synchronise(part: slice, action: object, writes: bool) -> None:
        nonlocal count
        clock["work"] += took_s
        count += 1

    monkeypatch.setattr(sync.learnable, "visit", synchronise)
    for _ in range(200):
        clock["s"] += 0.5
        mix(shared, 0)
        sync.step()
    assert abs(count - expected) <= 4
