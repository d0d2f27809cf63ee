"""The step size grows only as far as the workers' updates are independent of each other."""

import numpy as np
import pytest

from decent.worker.continuous.step_size import StepSize, largest_lr_factor, warmup_progress

VALUES = 5000


def after_rounds(workers: int, common: float, share: float = 0.5, power: float = 1.0) -> StepSize:
    """Return the step size for updates of which the share `common` of the variance is the same."""
    rng = np.random.default_rng(0)
    step_size = StepSize(workers, VALUES, power)
    for _ in range(80):
        same = common**0.5 * rng.normal(size=VALUES)
        for origin in range(workers):
            own = (1 - common) ** 0.5 * rng.normal(size=VALUES)
            step_size.on_update(origin, np.arange(VALUES), same + own)
        step_size.on_round(share, 1, workers)
    return step_size


@pytest.mark.parametrize("workers", [1, 2, 4])
@pytest.mark.parametrize("common", [0.0, 0.3, 1.0])
def test_the_ratio_is_that_of_the_variances(workers: int, common: float) -> None:
    of_the_mean = common + (1 - common) / workers
    assert after_rounds(workers, common).ratio == pytest.approx(1 / of_the_mean, rel=0.05)


def test_the_rate_grows_on_fast_links_and_the_gain_on_slow_ones() -> None:
    """On fast links the rate does it all, and updates are added unchanged."""
    fast = after_rounds(4, 0.0)
    slow = after_rounds(4, 0.0, share=0.002)
    assert fast.lr_factor == pytest.approx(4**0.8, rel=0.05)
    assert fast.gain == 1
    assert slow.lr_factor == 1
    assert slow.gain == pytest.approx(fast.lr_factor)


@pytest.mark.parametrize("power", [0.5, 1.0])
def test_the_rate_grows_over_the_first_steps(power: float) -> None:
    step_size = after_rounds(4, 0.0, power=power)
    factors = []
    for step in (0, 100, 300, 1000):
        step_size.on_round(0.5, 1, 4, warmup_progress(step, planned=1000))
        factors.append(step_size.lr_factor)
    assert factors[0] == 1 < factors[1] < 2
    assert factors[2:] == pytest.approx([largest_lr_factor(4, 1.0)] * 2, rel=0.05)


def test_nothing_changes_for_an_optimizer_that_is_not_scaled() -> None:
    step_size = after_rounds(4, 0.0, share=0.02, power=0.0)
    assert (step_size.lr_factor, step_size.gain) == (1, 1)
