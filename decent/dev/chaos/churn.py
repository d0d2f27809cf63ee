"""Kill and start real workers as a trace of machines says, compressed into the run's duration."""

import math
import time
from collections import deque
from collections.abc import Collection
from pathlib import Path

from decent.config import Config
from decent.files.records import Outcome
from decent.inputs.churn import Churn
from decent.launcher.supervisor import OnStatus, StartStopControl, Supervisor, launch
from decent.launcher.worker_process import ENDED

LOST = "the trace has removed its machine"
SHARE = 0.8
"""of the training in which the trace is replayed, so that its last machines can still join"""


class ChurnControl(StartStopControl):
    """Replays `churn` within `duration_s`, from the run's first step on."""

    def __init__(self, churn: Churn, duration_s: float) -> None:
        self.waiting = deque(churn.changes)
        self._churn = churn
        self._scale = duration_s / max([1e-9, *(each.at_s for each in churn.changes)])
        self._began_s = math.inf

    def absent_at_start(self) -> Collection[int]:
        return self._churn.absent_at_start

    def change_workers(self, supervisor: Supervisor) -> None:
        states = [each.state for each in supervisor.processes]
        if "training" not in states or {"merging", "done"} & {*states}:
            return
        now_s = time.perf_counter()
        self._began_s = min(self._began_s, now_s)
        while self.waiting and self._began_s + self._scale * self.waiting[0].at_s <= now_s:
            change = self.waiting[0]
            process = supervisor.processes[change.worker]
            if change.joins:
                if process.state not in ENDED:
                    return  # its former process has yet to exit
                process.ended_because = ""
                supervisor.start_again(process)
            elif process.state not in ENDED:
                process.end(LOST)
            self.waiting.popleft()


def launch_with_churn(churn: Churn, config: Config, out: Path, *, on_status: OnStatus) -> Outcome:
    """Run `config`, which comes from `paced_config`. Only losses outside the trace are faults."""
    control = ChurnControl(churn, SHARE * config.steps * config.simulation.step_s)
    outcome = launch(config, out, on_status=on_status, control=control)
    outcome["faults"] = [each for each in outcome["faults"] if LOST not in each["what"]]
    outcome["results"] = [each for each in outcome["results"] if each.get("stats")]
    if control.waiting:
        left = len(control.waiting)
        outcome["notices"] = [f"the run ended before the last {left} lines of the trace"]
    return outcome
