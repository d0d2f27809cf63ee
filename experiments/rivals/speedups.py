"""Turn a loss and a time into a speed-up over one machine."""

from collections.abc import Mapping
from itertools import pairwise

from experiments.rivals.contenders import HOSTS, STEP_S
from experiments.rivals.records import Run


def seconds_alone(loss: float, losses_by_steps: Mapping[int, float]) -> float:
    """Return the time in which one machine first reaches a loss.

    Nothing is extrapolated. A loss that is worse than the shortest training's is worth no time,
    and one that no training reaches is worth the time of the best.
    """
    trainings = sorted(losses_by_steps.items())
    if loss > trainings[0][1]:
        return 0.0
    for (fewer, worse), (more, better) in pairwise(trainings):
        if better < loss:
            steps = fewer + (more - fewer) * (worse - loss) / (worse - better)
            return steps * HOSTS * STEP_S
    return min(losses_by_steps, key=losses_by_steps.__getitem__) * HOSTS * STEP_S


def calculated_seconds(run: Run, sent_mb: float, mbps: float) -> float:
    """Return how long a run without sleeping or a limit would take with both.

    A mean arrives after each `every` steps, and the steps wait for as much of its way as the
    `delay` does not cover. The processor's time for the means is left out.
    """
    means = run.steps // run.settings["every"]
    mean_s = 8 * sent_mb / means / mbps
    wait_s = max(0.0, mean_s - run.settings.get("delay", 0) * STEP_S)
    return run.steps * STEP_S + means * wait_s
