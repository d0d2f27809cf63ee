"""Run a script with one worker for some seconds, to measure its steps and the size of its model."""

import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from decent.config import Config
from decent.errors import ConfigError
from decent.files.records import WorkerStatus
from decent.launcher import launch
from decent.plan.forecast import StepMeasurements

MEASURING_S = 5.0
"""how long steps are measured, at least"""
STEPS = 3
"""the least number of steps that are measured"""


class _MeasurementDone(Exception):
    """Stops the trial run once enough steps have been timed."""


def measure_script(config: Config) -> tuple[StepMeasurements, int | None]:
    """Run the script briefly; return its step time and model size, and its planned steps.

    Raises ConfigError if it ends before, or does not use decent.Gossip.
    """
    seen: list[tuple[float, int]] = []  # times at which so many steps were done
    model: WorkerStatus = {}

    def watch(statuses: list[WorkerStatus]) -> None:
        for status in statuses:
            model.update(status)
            step = status.get("step") or 0
            if step and (not seen or step > seen[-1][1]):
                seen.append((time.perf_counter(), step))
        if seen and seen[-1][1] >= seen[0][1] + STEPS and seen[-1][0] > seen[0][0] + MEASURING_S:
            raise _MeasurementDone

    alone = replace(config, workers=1, topology=replace(config.topology, name="line"))
    with TemporaryDirectory() as folder, suppress(_MeasurementDone):
        launch(alone, Path(folder), on_status=watch)
    if len(seen) < 2 or "parameters" not in model:
        raise ConfigError(
            f"{config.script.name} made too few steps to measure its step time",
            remedy="check that it runs, with `decent launch -n 1`, and that it calls gossip.step()",
        )
    (start_s, first), (end_s, last) = seen[0], seen[-1]
    step_s = (end_s - start_s) / (last - first)
    return StepMeasurements(model["parameters"], model["dtype"], step_s), model.get("steps")
