"""The jobs of a training process whose model is on the strict device."""

import numpy as np
import pytest
import torch
from runtime.host import Training
from runtime.scripts import net
from torch.profiler import ProfilerActivity, profile

from decent.model.device_copies import has_streams
from decent.model.vector import to_vector
from decent.runtime.training_process.jobs.runner import FIRST_STEPS

from .stores import on_device

pytestmark = pytest.mark.real


@pytest.mark.parametrize("device", ["cpu", "strict"])
@on_device
def test_the_profiler_shows_the_jobs(device: str) -> None:
    training = Training(net().to(device))
    for _ in range(FIRST_STEPS):
        training.end_step()
    training.host.mix(1.0)
    training.host.ask_for_model()
    with profile(activities=[ProfilerActivity.CPU]) as profiler:
        training.end_step()
    labelled = [each for each in profiler.events() if each.name.startswith("decent: ")]
    assert [each.name for each in labelled] == ["decent: apply updates", "decent: encode"]
    assert all(each.cpu_children for each in labelled)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@on_device
def test_whole_chunks_go_both_ways_while_the_device_is_behind(dtype: torch.dtype) -> None:
    training = Training(net().to("strict", dtype))
    expected = training.host.vector.astype(np.float64)
    for _ in range(12):
        before = to_vector(training.model)
        for each in training.model.parameters():
            each.data += 0.125
        expected += to_vector(training.model) - before + 2.0**-10
        torch.strict.sleep(0.005)
        training.host.mix(2.0**-10)
        training.host.ask_for_model()
        training.runner.after_optimizer(is_last=True)
        training.end_step()
    np.testing.assert_allclose(training.settle(), expected, atol=1e-5)
    np.testing.assert_allclose(to_vector(training.model), expected, atol=2 * torch.finfo(dtype).eps)


@on_device
def test_the_streams_of_mps_are_not_used() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.mps, "Stream", torch.strict.Stream, raising=False)
        assert has_streams(torch.device("strict"))
        assert not has_streams(torch.device("mps"))
