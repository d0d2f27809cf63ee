"""Tell the workers of a scale model that each value costs RACE_SCALE times as much.

Python imports this file at its start, because the race puts its folder on PYTHONPATH. RACE_COSTS
has the costs at full size, and is empty for versions of decent that assume fixed costs.
"""

import json
import os


def scale_measured_costs(scale: float, full: list[float]) -> None:
    from decent.runtime.communicator import calibration
    from decent.worker.costs import Costs

    costs = Costs(*(scale * each for each in full))
    calibration.measure_costs = lambda *arguments, **options: costs


def scale_assumed_costs(scale: float) -> None:
    from decent.worker.continuous import budget, sender

    budget.VALUE_S *= scale
    budget.SENT_VALUE_S *= scale
    sender.SENT_VALUE_S = budget.SENT_VALUE_S


try:
    if full_costs := json.loads(os.environ["RACE_COSTS"]):
        scale_measured_costs(float(os.environ["RACE_SCALE"]), full_costs)
    else:
        scale_assumed_costs(float(os.environ["RACE_SCALE"]))
except Exception as error:  # Python would only warn, and the run would look better than it is
    raise SystemExit(f"cannot scale the costs of decent: {error!r}") from error
