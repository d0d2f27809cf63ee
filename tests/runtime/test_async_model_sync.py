"""A model on a device, with copies that take as long as the test wants."""

from collections.abc import Callable
from contextlib import contextmanager, nullcontext
from itertools import count
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn
from worker.common import examples

from decent.errors import ModelError
from decent.model.device_copies import DeviceCopies, HasArrived, NoCopies
from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process import async_model_sync
from decent.runtime.training_process.async_model_sync import AsyncModelSync
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.training_process.model_sync import ModelSync
from runtime import test_training_scripts
from runtime.scripts import mix_sparsely, net

DTYPES = [torch.float64, torch.float32, torch.bfloat16, torch.float16]


class DelayedCopies(NoCopies):
    """Copies to the host that read their source only when they complete, which may be in any order.

    They complete when a test calls what is `pending`, or after `looks` at whether they have.
    """

    def __init__(self, looks: int = 2) -> None:
        self.pending: list[Callable[[], None]] = []
        self._looks = looks

    def to_host(self, values: Tensor, memory: Tensor) -> HasArrived:
        memory.fill_(torch.nan)
        done: list[bool] = []
        looks = count(1)

        def copy() -> None:
            if not done:
                memory.copy_(values)
                done.append(True)

        def has_arrived() -> bool:
            if next(looks) == self._looks:
                copy()
            return bool(done)

        self.pending.append(copy)
        return has_arrived


def synchronised(
    model: nn.Module,
    shared: SharedState,
    copies: DeviceCopies | None = None,
    thread: bool = False,
    every_step: bool = True,
) -> AsyncModelSync:
    return AsyncModelSync(
        inspect_model(model),
        shared,
        lambda span: nullcontext(),
        copies or DelayedCopies(),
        thread=thread,
        every_step=every_step,
    )


def mixed(first: torch.dtype, second: torch.dtype) -> nn.Module:
    model = net()
    model.get_submodule("0").to(first)
    model.get_submodule("2").to(second)
    return model


@pytest.mark.parametrize("every_step", [False, True])
@pytest.mark.parametrize("in_buckets", [False, True])
def test_the_raised_rate_arrives_with_a_step(in_buckets: bool, every_step: bool) -> None:
    model, shared = net(), SharedState(1, 26, "float32")
    sync = ModelSync(inspect_model(model), shared, every_step=every_step)
    if in_buckets:
        sync = synchronised(model, shared, every_step=every_step)
    shared.set_lr_factor(2.0)
    sync.step()
    assert sync.lr_factor == 2.0


NAMES = "peer", "sparse", "script", "optimizer", "step", "step", "work"
acts = st.sampled_from(NAMES) | st.integers(0, 5)


@examples(80)
@given(
    acts=st.lists(acts, max_size=40),
    dtypes=st.tuples(*[st.sampled_from(DTYPES)] * 2),
    bucket=st.integers(1, 30),
    max_sent=st.integers(0, 30),
    chunk=st.integers(1, 26),
    every_step=st.booleans(),
)
def test_no_change_is_lost_on_the_way(
    acts: list[str | int], dtypes: Any, bucket: int, max_sent: int, chunk: int, every_step: bool
) -> None:
    """The changes of peers and of the script add up, with the precision of the vector; and the
    model is equal to the vector, rounded once."""
    model, random = mixed(*dtypes), np.random.default_rng(0)
    shared = SharedState(1, 26, "float64" if torch.float64 in dtypes else "float32", chunk=chunk)
    vector = shared.state[0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(async_model_sync, "BUCKET", bucket)
        patch.setattr(async_model_sync, "MAX_SENT", max_sent)
        copies = DelayedCopies()
        sync = synchronised(model, shared, copies, every_step=every_step)
        expected = vector.astype(np.float64)
        for act in acts:
            if act == "sparse":
                position = int(random.integers(26))
                mix_sparsely(shared, position, 0.5)
                expected[position] += 0.5
            elif act == "peer":
                for number in range(len(shared.changed)):
                    shared.earlier.before_change(number, MIXED)
                change = random.normal(0, 0.01, 26).astype(vector.dtype)
                vector += change
                expected += change
            elif act == "script":
                before = to_vector(model).astype(np.float64)
                with torch.no_grad():
                    for each in model.parameters():
                        each *= 0.9
                expected += to_vector(model) - before
            elif act == "optimizer":
                sync.after_optimizer(is_last=True)
            elif act == "step":
                sync.step()
            elif isinstance(act, int):
                for copy in copies.pending[act::3]:
                    copy()
            elif not sync._sent.empty():
                sync.synchronise_next()
        sync.sync()
        eps = float(np.finfo(vector.dtype).eps)
        np.testing.assert_allclose(vector, expected, atol=8 * eps * (1 + len(acts)))
        rounded = torch.cat([
            torch.from_numpy(part).to(each.dtype).to(torch.float64)
            for part, each in zip(sync.layout.flat_views(vector), model.parameters(), strict=True)
        ])  # fmt: skip
        np.testing.assert_array_equal(to_vector(model), rounded.numpy().astype(vector.dtype))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_copies_follow_the_messages(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is copied unless the communicator will use the values, or has changed them."""
    monkeypatch.setattr(async_model_sync, "BUCKET", 5)
    model, copies = net().to(dtype), DelayedCopies(1)
    shared = SharedState(1, 26, "float32", chunk=1)
    shared.begin(0)
    sync = synchronised(model, shared, copies, every_step=False)

    def copies_in(steps: int) -> int:
        copies.pending.clear()
        for _ in range(steps):
            sync.step()
            shared.steps += 1
            while not sync._sent.empty():
                sync.synchronise_next()
        return len(copies.pending)

    assert copies_in(20) == 0

    for each in model.parameters():
        each.data.fill_(1.0)
    shared.planned_step = 50
    assert copies_in(20) == 0
    assert copies_in(10) > 0
    assert (shared.state[0] == 1).all()
    copies_in(5)
    assert copies_in(20) == 0

    shared.wanted[:] = shared.steps + 1
    assert copies_in(5) == len(sync._buckets)

    shared.earlier.before_change(0, MIXED)
    shared.state[0, 0] += 0.3
    assert copies_in(10) > 0
    assert to_vector(model)[0] == pytest.approx(1.3, abs=0.01)
    assert copies_in(20) == 0


@pytest.mark.parametrize(("max_sent", "interval"), [(100, 1), (50, 2), (1, 4)])
@pytest.mark.parametrize("has_optimizer", [False, True])
def test_values_go_both_ways_after_each_step_that_has_room_for_them(
    max_sent: int, interval: int, has_optimizer: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The script adds 1 in each step, and a peer 1000. The communicator is told the interval."""
    monkeypatch.setattr(async_model_sync, "BUCKET", 5)
    monkeypatch.setattr(async_model_sync, "MAX_SENT", max_sent)
    model = nn.ParameterList(torch.zeros(5) for _ in range(20))
    shared = SharedState(1, 100, "float32", chunk=5)
    shared.begin(0)
    sync = synchronised(model, shared, every_step=False)
    for step in range(1, 21):
        for parameter in model:
            parameter.data += 1
        shared.planned_step = step
        if has_optimizer:
            sync.after_optimizer(is_last=True)
        sync.step()
        shared.count_step(0.0)
        while not sync._sent.empty():
            sync.synchronise_next()
        np.testing.assert_array_equal(shared.state[0] % 1000, shared.copied.repeat(5))
        assert shared.copied.min() > step - interval
        assert to_vector(model).min() // 1000 >= step - 2 * interval
        for chunk in range(20):
            shared.earlier.before_change(chunk, MIXED)
        shared.state[0] += 1000
    assert shared.copy_delay == interval


def test_changes_too_small_for_the_model_count_in_the_end() -> None:
    """Each is less than half of what bfloat16 can tell apart from 1."""
    model = nn.Linear(1, 1, bias=False).bfloat16()
    model.weight.data.fill_(1.0)
    shared = SharedState(1, 1, "float32")
    vector = shared.state[0]
    sync = synchronised(model, shared, NoCopies())
    for _ in range(64):
        shared.earlier.before_change(0, MIXED)
        vector += 2.0**-10
        sync.step()
        sync.synchronise_next()
    sync.sync()
    assert model.weight.item() == 1 + 2.0**-4
    plain = ModelSync(inspect_model(model), shared)  # the vector is now equal to the model
    for _ in range(64):
        shared.earlier.before_change(0, MIXED)
        vector += 2.0**-10
        plain.sync()
    assert model.weight.item() == 1 + 2.0**-3


def test_a_model_may_have_another_type_for_a_while() -> None:
    """As long as no bucket is sent; those under way arrive unchanged."""
    model = net()
    sync = synchronised(model, SharedState(1, 26, "float32"), NoCopies())
    sync.step()
    model.half()
    sync.synchronise_next()
    model.float()
    expected = to_vector(model)
    sync.sync()
    np.testing.assert_array_equal(to_vector(model), expected)
    model.half()
    with pytest.raises(ModelError, match="weight is now float16"):
        sync.step()


make = test_training_scripts.make


@pytest.mark.parametrize("name", test_training_scripts.TRAINING_LOOPS)
def test_scripts_train_as_on_the_cpu(
    name: str, make: Callable[..., Gossip], monkeypatch: pytest.MonkeyPatch
) -> None:
    """To the bit, without a peer; the thread synchronises."""
    monkeypatch.setattr(async_model_sync, "copies_for", lambda model, several: DelayedCopies(2))
    test_training_scripts.test_without_a_peer_gossip_changes_nothing(name, make)


def test_an_error_in_the_thread_is_raised_in_training() -> None:
    @contextmanager
    def fail(span: slice) -> Any:
        raise OSError("the communicator is gone")
        yield

    sync = AsyncModelSync(inspect_model(net()), SharedState(1, 26, "float32"), fail, NoCopies())
    sync.step()
    with pytest.raises(OSError, match="the communicator is gone"):
        sync.sync()


@pytest.mark.parametrize(("free", "interval"), [(0, 4), (800, 2), (10_000, 1)])
def test_free_memory_of_the_device_lets_more_values_go_in_a_step(
    free: int, interval: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(async_model_sync, "BUCKET", 5)
    monkeypatch.setattr(async_model_sync, "MAX_SENT", 1)
    monkeypatch.setattr(torch.cpu, "mem_get_info", lambda device: (free, 10**6), raising=False)
    shared = SharedState(1, 100, "float32", chunk=5)
    shared.begin(0)
    model = nn.ParameterList(torch.zeros(5) for _ in range(20))
    sync = synchronised(model, shared, every_step=False)
    for step in range(1, 21):
        shared.planned_step = step
        sync.step()
        shared.count_step(0.0)
        while not sync._sent.empty():
            sync.synchronise_next()
    assert shared.copied.min() == 21 - interval
    assert shared.copy_delay == interval


@pytest.mark.parametrize("kind", [ModelSync, synchronised], ids=["CPU", "device"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_model_gets_its_own_changes_back_after_a_pause(kind: Any, dtype: torch.dtype) -> None:
    model = mixed(dtype, dtype)
    shared = SharedState(1, 26, "float32", chunk=8)
    sync = kind(inspect_model(model) if kind is ModelSync else model, shared)
    expected = shared.state[0].copy()
    mix_sparsely(shared, 3, 0.001)
    sync.pause()
    shared.base[:] = np.linspace(0.5, 0.7, 26)
    common = torch.from_numpy(shared.base.copy()).to(dtype).float().numpy()
    mix_sparsely(shared, 12, 0.5)
    sync.load_base()
    sync.sync()
    np.testing.assert_array_equal(to_vector(model), common)

    with torch.no_grad():
        for each in model.parameters():
            each -= 0.25
    sync.resume()
    expected[[3, 12]] += 0.001, 0.5
    np.testing.assert_allclose(shared.state[0], expected - 0.25, atol=1e-6)
    rounded = torch.from_numpy(shared.state[0]).to(dtype).float().numpy()
    np.testing.assert_array_equal(to_vector(model), rounded)
