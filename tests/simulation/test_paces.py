"""The expected duration of a step is the configured one, whatever the spread over workers."""

import numpy as np
import pytest

from decent import config as configs
from decent.simulation.cluster import step_durations


@pytest.mark.parametrize("spread", [0.0, 0.3, 1.0])
@pytest.mark.parametrize("unit", [True, False])
def test_the_mean_over_workers_is_the_step(spread: float, unit: bool) -> None:
    config = configs.load("digits", [f"simulation.step_spread={spread}", "simulation.step_s=0.4"])
    found = np.array([pace.step_s for pace in step_durations(config, 20_000, unit=unit)])
    expected = 1.0 if unit else 0.4
    assert found.mean() == pytest.approx(expected, rel=4 * np.sqrt(np.expm1(spread**2) / 20_000))
    assert np.log(found).std() == pytest.approx(spread, abs=0.03)
