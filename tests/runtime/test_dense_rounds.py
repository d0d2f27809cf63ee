"""Dense updates on their way between two torch models, and the measurement of their costs."""

from __future__ import annotations

import math
from contextlib import closing

import numpy as np
import pytest
import torch

from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.communicator.calibration import measure_costs
from decent.runtime.communicator.threads import LoopThreads
from decent.runtime.communicator.trial import ONE_BIT, TWO_BITS, TrialPair
from decent.runtime.training_process import model_sync
from decent.runtime.training_process.model_sync import ModelSync

SIZES = 100_001, 7, 99_000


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


@pytest.mark.parametrize("values", [1 << 17, 10**10])
def test_costs_are_measured_on_a_sample(values: int) -> None:
    assert all(0 < each < math.inf for each in measure_costs(values, 1, sample=200_000))
