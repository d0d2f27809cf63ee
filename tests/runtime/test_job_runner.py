"""The model and the communicator's vector take over each other's changes through jobs."""

import math
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from decent.errors import ModelError, RuntimeFault
from decent.model.changes import Snapshot
from decent.model.vector import to_vector
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.training_process.jobs import runner
from decent.runtime.training_process.jobs.courier import Courier
from decent.store.placement import measure_costs
from decent.store.store import Results
from decent.worker import jobs
from runtime import test_training_scripts
from runtime.host import Training
from runtime.late_results import send_late
from runtime.nodes import until
from runtime.scripts import net

VALUES = 26
DTYPES = [torch.float64, torch.float32, torch.bfloat16, torch.float16]
make = test_training_scripts.make


def train(model: nn.Module, change: float = 10.0) -> None:
    with torch.no_grad():
        for each in model.parameters():
            each += change


def rounded(training: Training, vector: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Return the values of a `vector` in the types of the model."""
    pairs = zip(training.stored.layout.flat_views(vector), training.model.parameters(), strict=True)
    return torch.cat([torch.from_numpy(part).to(p.dtype).double() for part, p in pairs]).numpy()


OF_HOST = "peer", "peer", "queue", "queue", "queue all", "ask", "use", "receive", "receive"
OF_TRAINING = "script", "optimizer", "step", "step", "serve", "apply"
ACTS = st.tuples(st.sampled_from(OF_HOST + OF_TRAINING), st.sampled_from([0, 0, 1, 25]))


@settings(max_examples=200, deadline=None)
@given(
    acts=st.lists(ACTS, min_size=10, max_size=50),
    chunk=st.integers(1, VALUES),
    dtypes=st.tuples(*[st.sampled_from(DTYPES)] * 2),
    last_channels=st.booleans(),
    is_one_pass=st.booleans(),
)
def test_no_change_is_lost_or_applied_twice(
    acts: list[tuple[str, int]], chunk: int, dtypes: Any, last_channels: bool, is_one_pass: bool
) -> None:
    """The changes of peers and of the script add up, however jobs and their results interleave.

    At any time, the vector has each of the peers' changes once, and the script's changes up to some
    moment. In the end, the model is equal to the vector, rounded once.
    """
    model = net()
    model.get_submodule("0").to(dtypes[0])
    model.get_submodule("2").to(dtypes[1])
    if last_channels:  # parameters that are not contiguous in memory
        weight = model.get_parameter("0.weight")
        weight.data = weight.data.t().contiguous().t()
    training = Training(model, chunk=chunk, is_one_pass=is_one_pass)
    host = training.host
    host.is_late = True
    slots = host.worker.slots
    of_peers = np.zeros(VALUES)
    of_script = [host.vector.astype(np.float64)]
    atol = 8 * float(np.finfo(host.vector.dtype).eps) * (1 + len(acts))
    for act, number in acts:
        number %= slots.chunks
        match act:
            case "peer":
                host.change(0.3, number)
                of_peers[slots.slice_of(number)] += 0.3
            case "queue" | "queue all":
                host.copy.queue_changes(at_once=act == "queue all")
            case "ask":
                host.ask_for_model()
            case "use":
                host.worker.context.before_use(number, False)
            case "receive" if host.messages:
                host.receive()
            case "script":
                before = to_vector(model).astype(np.float64)
                train(model, 0.25)
                of_script.append(of_script[-1] + to_vector(model) - before)
            case "optimizer":
                training.runner.after_optimizer(is_last=True)
            case "step":
                training.end_step()
            case "serve" | "apply":
                training.runner.serve(looks=act == "serve")
        host.post()
        assert np.abs(host.vector - of_peers - of_script).min(0).max() <= atol
    np.testing.assert_allclose(training.settle(), of_script[-1] + of_peers, rtol=0, atol=atol)
    host.mix(0.0)  # the script's latest change may have left another remainder than rounding does
    vector = training.settle()
    np.testing.assert_array_equal(to_vector(model), rounded(training, vector))


@pytest.mark.parametrize("is_one_pass", [False, True])
def test_a_change_after_the_optimizer_waits_for_the_next_step(is_one_pass: bool) -> None:
    """It must not follow a clamp of the script. In one pass, the script has no such chance."""
    training = Training(net(), is_one_pass=is_one_pass)
    start = to_vector(training.model)
    training.host.mix(1.0)
    training.runner.after_optimizer(is_last=True)
    training.host.mix(2.0)
    training.end_step()
    np.testing.assert_allclose(to_vector(training.model) - start, 3 if is_one_pass else 1, 1e-6)
    training.end_step()
    np.testing.assert_allclose(to_vector(training.model) - start, 3, 1e-6)


def test_a_read_before_new_weights_does_not_undo_them() -> None:
    training = Training(net())
    host = training.host
    host.is_late = True
    host.mix(1.0)
    host.ask_for_model()
    training.end_step()
    host.vector[:] = 7.0
    host.worker.slots.on_replaced()
    while host.messages:
        host.receive()
    assert (host.vector == 7).all()
    assert (training.settle() == 7).all()
    assert (to_vector(training.model) == 7).all()


@pytest.mark.parametrize("has_script_written", [False, True])
def test_a_checkpoint_does_not_pass_for_a_change_by_the_script(has_script_written: bool) -> None:
    """Otherwise a save that follows would keep the worker's own model."""
    training = Training(net())
    values = training.runner.last_step_values = Snapshot([*training.model.parameters()])
    if has_script_written:
        train(training.model)
    training.host.mix(1.0)
    training.settle()
    assert values.has_changed() == has_script_written
    assert training.stored.has_changed() == has_script_written


def test_a_step_that_nobody_asks_about_touches_nothing() -> None:
    """So model and vector may differ until someone asks."""
    training = Training(net(), chunk=10)
    host = training.host
    start = to_vector(training.model)
    for _ in range(5):
        train(training.model)
        host.copy.ask_for_planned()
        host.post()
        training.end_step()
    assert training.runner.times.summary_ms() == {}
    np.testing.assert_array_equal(host.vector, start)
    host.worker.context.before_use(0, False)  # chunk 1 is used next
    host.post()
    training.end_step()
    np.testing.assert_array_equal(host.vector[10:20], to_vector(training.model)[10:20])
    np.testing.assert_array_equal(host.vector[20:], start[20:])


@pytest.mark.parametrize(("took_s", "expected"), [(0.1, 20), (0.0005, 200)])
def test_copies_take_a_small_share_of_the_time(
    monkeypatch: pytest.MonkeyPatch, took_s: float, expected: int
) -> None:
    """If one takes 0.1 s and each of 200 steps 0.5 s, the steps that go without keep it at 2 %."""
    training = Training(net(), chunk=VALUES, share=0.02)
    host = training.host
    context = host.worker.context
    add = training.stored.parameters.add
    start = to_vector(training.model)
    count = 0

    def add_slowly(*arguments: Any) -> None:
        nonlocal count
        add(*arguments)
        count += 1

    monkeypatch.setattr(runner.time, "perf_counter", lambda: count * took_s)
    monkeypatch.setattr(training.stored.parameters, "add", add_slowly)
    for _ in range(200):
        context.now_s += 0.5
        host.change(1.0)
        host.copy.queue_changes()
        host.post()
        training.end_step()
    assert abs(count - expected) <= 4
    np.testing.assert_allclose(training.settle(), start + 200, rtol=1e-5)


def test_the_raised_rate_arrives_with_a_step() -> None:
    training = Training(net())
    training.host.add(jobs.SetRateFactor(2.0))
    assert training.stored.store.rate_factor == 1.0
    training.end_step()
    assert training.stored.store.rate_factor == 2.0


def test_changes_too_small_for_the_model_count_in_the_end() -> None:
    """Each is less than half of what bfloat16 can tell apart from 1."""
    model = nn.Linear(1, 1, bias=False).bfloat16()
    model.weight.data.fill_(1.0)
    training = Training(model)
    for total, run in (2.0**-4, training.end_step), (2.0**-3, training.settle):
        for _ in range(64):
            training.host.mix(2.0**-10)
            run()
        assert model.weight.item() == 1 + total


def test_a_model_may_have_another_type_for_a_while() -> None:
    """As long as no job runs. Results that are under way arrive unchanged."""
    training = Training(net())
    training.host.is_late = True
    training.host.ask_for_model()
    training.end_step()
    training.model.half()
    training.end_step()
    training.host.receive()
    training.model.float()
    expected = to_vector(training.model)
    np.testing.assert_array_equal(training.settle(), expected)
    training.model.half()
    training.host.mix(1.0)
    with pytest.raises(ModelError, match="weight is now float16"):
        training.end_step()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_model_gets_its_own_changes_back_after_a_pause(dtype: torch.dtype) -> None:
    training = Training(net().to(dtype), chunk=8)
    model = training.model
    expected = training.host.vector.copy()
    training.host.mix(0.001, 0)
    training.settle()
    training.stored.set_aside()
    base = np.linspace(0.5, 0.7, VALUES, dtype=np.float32)
    training.host.mix(0.5, 1)
    training.stored.load(base)
    training.settle()
    np.testing.assert_array_equal(to_vector(model), rounded(training, base))

    train(model, -0.25)
    training.stored.take_back(base)
    expected[:8] += 0.001
    expected[8:16] += 0.5
    vector = training.settle()
    np.testing.assert_allclose(vector, expected - 0.25, atol=1e-6)
    np.testing.assert_array_equal(to_vector(model), rounded(training, vector))


def test_a_worker_does_not_go_on_after_a_job_that_has_failed() -> None:
    training = Training(net())
    training.host.add(jobs.Free(7))
    with pytest.raises(KeyError):
        training.end_step()
    training.host.mix(1.0)
    with pytest.raises(RuntimeFault, match="interrupted by an error"):
        training.end_step()


def test_a_step_that_a_graph_captures_runs_no_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """The graph would repeat it."""
    training = Training(net())
    start = to_vector(training.model)
    training.host.mix(1.0)
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
        training.runner.after_optimizer(is_last=True)
        training.end_step()
        assert not training.runner.serve()
    np.testing.assert_array_equal(to_vector(training.model), start)
    training.end_step()
    np.testing.assert_array_equal(to_vector(training.model), start + 1)


def test_late_results_keep_their_order_and_do_not_hold_up_training() -> None:
    training = Training(net())
    training.host.is_late = True
    courier = Courier(training.shared, training.host)
    arrived = threading.Event()
    courier.send(Results(arrived.is_set, lambda: {1: "late"}), "first")  # type: ignore[arg-type]
    courier.send(Results(lambda: True, lambda: {2: "early"}), "second")  # type: ignore[arg-type]
    time.sleep(0.01)
    assert not training.host.messages
    arrived.set()
    until(lambda: courier.is_idle, "both are passed on")
    courier.close()
    assert [*training.host.messages] == ["first", "second"]
    assert [*training.host.shared.results.take_all()] == [{1: "late"}, {2: "early"}]


def test_an_error_in_a_late_result_is_raised_in_training() -> None:
    """Otherwise the worker would wait for that result for ever."""

    def fail() -> dict[int, Any]:
        raise MemoryError("the host has no room")

    training = Training(net())
    courier = Courier(training.shared, training.host)
    looks = iter([False])
    message: Any = "results"

    def go_on() -> None:
        courier.send(Results(lambda: next(looks, True), fail), message)
        for _ in range(200):
            time.sleep(0.01)
            courier.send(runner.NO_RESULTS, message)

    with pytest.raises(MemoryError, match="the host has no room"):
        go_on()
    courier.close()


@pytest.mark.parametrize("name", test_training_scripts.TRAINING_LOOPS)
def test_scripts_train_alike_with_late_results(
    name: str, make: Callable[..., Gossip], monkeypatch: pytest.MonkeyPatch
) -> None:
    """To the bit, without a peer; the courier's thread passes them on."""
    monkeypatch.setattr(Courier, "send", send_late)
    test_training_scripts.test_without_a_peer_gossip_changes_nothing(name, make)


def test_a_long_run_keeps_the_latest_times_and_the_longest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "MAX_WAITS", 5)
    times = runner.JobTimes()
    for took_s in range(20, 0, -1):
        times.add(took_s)
    assert len(times.latest_s) == 5
    assert times.summary_ms() == {"median": 3e3, "max": 20e3, "total": 210e3}


@pytest.mark.parametrize("values", [1 << 17, 10**10])
def test_costs_are_measured_on_a_sample(values: int) -> None:
    assert all(0 < each < math.inf for each in measure_costs(torch.device("cpu"), values))
