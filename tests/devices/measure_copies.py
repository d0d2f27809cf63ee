"""The figures of docs/measurements.md: pytest -s tests/devices/measure_copies.py"""

import time
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from decent.model.device_copies import NoCopies
from decent.model.inventory import inspect_model
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.async_model_sync import AsyncModelSync

from .conftest import with_identical_gradients

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


@pytest.mark.parametrize("device", ["strict", "cpu"])
@pytest.mark.parametrize(("values", "shrink"), [(4_000_000, 1), (40_000_000, 1), (500_000_000, 32)])
def test_copies(strict: Path, tmp_path: Path, device: str, values: int, shrink: int) -> None:
    step_s = 2.0 if values // shrink > 20e6 else 0.7  # the stand-in computes on the same two cores
    for found in with_identical_gradients(strict, tmp_path, device, values, 32, step_s, shrink):
        figures = ", ".join(f"{name} {value:.2f}" for name, value in found.items())
        print(f"{values:,} values on {device}, steps of {step_s} s: {figures}")


def test_copies_of_a_wait() -> None:
    """The processor also does the work of the bus and the GPU here."""
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(24)))
    values = sum(each.numel() for each in model.parameters())
    shared = SharedState(1, values, "float32")
    sync = AsyncModelSync(inspect_model(model), shared, lambda span: nullcontext(), NoCopies())
    times_s = []
    for _ in range(10):
        start_s = time.perf_counter()
        sync.hand_over_step()
        handed_s = time.perf_counter()
        for chunk in range(len(shared.changed)):
            shared.earlier.before_change(chunk, MIXED)
        shared.state[0] += 0.001
        mixed_s = time.perf_counter()
        sync.copy_to_model()
        times_s.append(handed_s - start_s + time.perf_counter() - mixed_s)
    sync.close()
    print(f"a wait copies for {1e9 * min(times_s) / values:.1f} ns per parameter")
