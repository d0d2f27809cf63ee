"""Dense updates on their way between two torch models, and the measurement of their costs."""

import math
import subprocess
import sys
from contextlib import closing

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.communicator.calibration import measure_costs
from decent.runtime.communicator.threads import LoopThreads
from decent.runtime.communicator.trial import ONE_BIT, TWO_BITS, TrialPair
from decent.runtime.shared.earlier_values import MIXED, MOST_CODED
from decent.runtime.shared.shared_state import PRIVATE, SharedState
from decent.runtime.training_process import model_sync
from decent.runtime.training_process.model_sync import ModelSync
from decent.worker.codes import dense
from decent.worker.codes.common import UNIT
from decent.worker.costs import run_here

SIZES = 100_001, 7, 99_000


@pytest.mark.long(unless=["one-8.0"])
@pytest.mark.parametrize("bits", [ONE_BIT, TWO_BITS])
@pytest.mark.parametrize("passes", ["two", "one", "one, compiled"])
def test_both_models_approach_the_mean_of_their_steps(
    bits: float, passes: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some steps skip the synchronisation, and one writes a value that needs two bits."""
    if "compiled" in passes:
        monkeypatch.setattr(model_sync, "COMPILED_FROM", 0)
    steps = 1e-3 * torch.randn(6, 2, sum(SIZES), generator=torch.Generator().manual_seed(0))
    steps[3, 0, 5] = 1.0
    models = [torch.nn.ParameterList(map(torch.zeros, SIZES)) for _ in range(2)]
    with closing(LoopThreads(2)) as run:
        pair = TrialPair(sum(SIZES), bits, run)
        for worker in pair.workers:
            worker.means.replica.step_size.power = 0.0  # so updates get no gain
        syncs = list(map(ModelSync, map(inspect_model, models), pair.states))
        for sync in syncs:
            sync.max_share = math.inf
            if passes != "two":
                sync.use_one_pass()
        for number, step in enumerate([*steps, *torch.zeros_like(steps)]):
            for model, sync, change in zip(models, syncs, step, strict=True):
                for parameter, part in zip(model, change.split(SIZES), strict=True):
                    parameter.data += part
                if number % 3 != 2:
                    sync.after_optimizer(is_last=True)
                    sync.step()
            pair.round()
        for worker in pair.workers:
            worker.means.replica.give_up_held()
    for sync in syncs:
        sync.sync()
    first, second = map(to_vector, models)
    np.testing.assert_allclose(first + second, steps.sum((0, 1)), atol=1e-6)
    assert np.std(first - second) < 0.1 * np.std(first + second)
    assert pair.workers[0].context.stats.dense_rounds >= 10


EVENTS = st.tuples(
    st.sampled_from(["dense", "dense", "sparse", "whole", "step"]),
    st.sampled_from([range(4), range(2), range(1, 2), range(2, 4)]),
    st.sampled_from([[1], [2], [1, 1], [2, 1], [2] * MOST_CODED]),
)


@settings(max_examples=60, deadline=None)
@given(st.lists(EVENTS, max_size=10), st.sampled_from([8192, 8000]))
def test_a_model_gets_all_changes_in_whatever_form_they_are_kept(
    events: list[tuple[str, range, list[int]]], chunk: int
) -> None:
    """An event has its kind, its chunks, and the bits of each dense update."""
    model = torch.nn.ParameterList(
        [torch.zeros(9001), torch.zeros(14)[::2], torch.zeros(90, 200).T]
    )
    expected = to_vector(model)
    shared = SharedState(1, len(expected), "float32", PRIVATE, chunk=chunk)
    shared.begin(0)
    sync = ModelSync(inspect_model(model), shared)
    sync.max_share = math.inf
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(model_sync, "COMPILED_FROM", 0)
        sync.use_one_pass()
    random = np.random.default_rng(0)
    for kind, chunks, codes in events:
        span = shared.slice_of_chunks(chunks.start, chunks.stop)
        x = shared.state[0, span]
        before = x.copy()
        if kind == "step":
            for parameter in model:
                parameter.data += 1
            expected += 1
            shared.wanted[chunks] = shared.steps + 1
            sync.step()
            shared.count_step(0.0)
            continue
        if kind == "dense":
            noise = [dense.Changes.of(random.standard_normal(len(x), np.float32)) for _ in codes]
            change = [
                (dense.encode(*each, UNIT)[0], -UNIT) for each in zip(noise, codes, strict=True)
            ]
            if (earlier := shared.earlier.before_dense_change(chunks, change)) is not None:
                earlier[:] = x
            for update, factor in change:
                update.add_to(x, factor)
        elif kind == "sparse":
            shared.earlier.before_sparse_change(chunks.start, np.array([span.start + 5]))
            x[5] += 1
        else:
            shared.earlier.before_change(chunks.start, MIXED)
            x[:chunk] += 1
        expected[span] += x - before
    sync.sync()
    np.testing.assert_allclose(to_vector(model), expected, atol=1e-4)
    np.testing.assert_array_equal(to_vector(model), shared.state[0])


@pytest.mark.parametrize("bits", [ONE_BIT, TWO_BITS])
def test_kept_codes_need_little_memory_and_do_not_pass_for_training(
    bits: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_sync, "COMPILED_FROM", 0)
    values = 1 << 18
    pair = TrialPair(values, bits, run_here)
    models = [torch.nn.ParameterList([torch.zeros(values)]) for _ in range(2)]
    syncs = list(map(ModelSync, map(inspect_model, models), pair.states))
    for sync in syncs:
        sync.max_share = math.inf
        sync.use_one_pass()
    for _ in range(8):
        models[0][0].data += 1e-3 * torch.randn(values)
        for sync in syncs:
            sync.step()
        pair.round()
    assert models[1][0].any()
    assert [sync.transfer.model_changed for sync in syncs] == [True, False]
    assert all(np.count_nonzero(shared.base) < values / 4 for shared in pair.states)


@pytest.mark.parametrize("values", [1 << 17, 10**10])
def test_costs_are_measured_on_a_sample(values: int) -> None:
    assert all(0 < each < math.inf for each in measure_costs(values, 1, sample=200_000))


def test_the_loops_load_without_scipy_and_leave_it_to_a_schedule() -> None:
    program = """
import sys
from decent.runtime.communicator.calibration import load_loops
load_loops()
assert "numba" in sys.modules and "scipy" not in sys.modules
import scipy.linalg
"""
    subprocess.run([sys.executable, "-c", program], check=True)
