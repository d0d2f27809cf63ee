"""Measures time in training steps, and adapts the gossip momentum to the achieved exchange rate.

The unit of local time is one local gradient step. Between two steps, local time advances with the
wall clock at the measured speed, but never beyond the running step. So it stops while a worker
pauses, for an evaluation for example, and there are as many contacts per step as the topology asks
for, at any speed.

The constant η of the momentum depends on the rates of the edges: momentum that expects more
exchanges than there are overshoots and diverges. χ₁ and χ₂ are times, so at `pace` times the
planned rates they are χ/pace. The pace is the achieved rate divided by the nominal one. If an
exchange takes as long as the time between two exchanges, the pace is lower, by up to one half. If a
codec mixes a share of the values, each value takes part in as many exchanges fewer. If the schedule
changes its intensity, the expected rate changes with it at once; achieved rates are therefore
measured by the schedule's own clock.
"""

import math
from dataclasses import dataclass, field
from typing import Any

from decent.dynamics import Dynamics, System, system_on
from decent.errors import DynamicsError
from decent.schedule import Moment
from decent.topology import Topology
from decent.worker.slots import Slots
from decent.worker.stored_fields import Checkpointed
from decent.worker.wire.messages import SLOTS

MIN_CHANGE = 0.05
"""relative change of the pace from which on the constants are computed again"""
MIN_PACE = 1e-3
"""the pace if no exchanges are planned"""


@dataclass
class StepClock(Checkpointed):
    """Converts seconds, from any origin, to *local time*: a fractional count of steps."""

    steps: int = 0
    step_s: float = 0.0  # duration of a step; 0 if it is not known
    _since_s: float | None = None

    def advance(self, steps: int, now_s: float) -> None:
        """Note that `steps` steps are complete in total, the last of them at `now_s`."""
        done = steps - self.steps
        if done <= 0:
            if self._since_s is None:
                self._since_s = now_s
            return
        if self._since_s is not None:
            measured = (now_s - self._since_s) / done
            weight = 0.5**done  # an average over the last few steps
            mean = weight * self.step_s + (1 - weight) * measured
            self.step_s = mean if self.step_s else measured
        self.steps = steps
        self._since_s = now_s

    def skip_step_timing(self) -> None:
        """Exclude the current step from the timing, because it includes more than training."""
        self._since_s = None

    def time(self, now_s: float) -> float:
        """Return the local time at `now_s`: finished steps plus a fraction of the current one."""
        if not self.step_s or self._since_s is None:
            return float(self.steps)
        return self.steps + min(1.0, max(0.0, (now_s - self._since_s) / self.step_s))

    def when(self, time: float) -> float:
        """Convert `time` from local steps to seconds; inf if it is after the running step."""
        if not self.step_s or self._since_s is None or time > self.steps + 1:
            return math.inf
        return self._since_s + (time - self.steps) * self.step_s

    def state(self) -> dict[str, Any]:
        """Return the clock's state for a checkpoint, as of the start of the current step."""
        return super().state() | {"_since_s": None}


@dataclass
class UniformClock(StepClock):
    """Local time that does not depend on steps: `step_s` seconds are one unit, as in the papers."""

    step_s: float = 1.0

    def advance(self, steps: int, now_s: float) -> None:
        self.steps = steps

    def time(self, now_s: float) -> float:
        return now_s / self.step_s

    def when(self, time: float) -> float:
        return time * self.step_s


@dataclass
class RateMeter(Checkpointed):
    """A moving average of the ratio of completed to planned exchanges.

    It covers the last `memory` planned exchanges. The planned rate is `nominal` per unit of time,
    times the intensity of the schedule that `moment` belongs to. The average starts with `prior`
    exchanges at the planned rate.
    """

    nominal: float
    moment: Moment = field(default_factory=Moment)
    memory: float = 16.0
    prior: float = 2.0
    ceiling: float = 2.0
    delay: float = 0.0  # mean duration of an exchange, in local time
    _time: float = 0.0
    _seen: float = 0.0
    _expected: float = 0.0
    stored_fields = "delay", "_time", "_seen", "_expected"

    def start(self, time: float) -> None:
        """Expect no exchange before local `time`."""
        self._time = float(self.moment.tau(time))

    def count(self, amount: float, time: float) -> None:
        """Count `amount` of an exchange (a chunk is a fraction), completed at local `time`."""
        self._decay_counts(time)
        self._seen += amount

    def record_duration(self, duration: float) -> None:
        """Note the duration of an exchange, in local time."""
        self.delay += 0.2 * (duration - self.delay)

    def achieved_over_planned(self, time: float) -> float:
        """Return the achieved rate divided by the planned one."""
        self._decay_counts(time)
        return min(self.ceiling, (self._seen + self.prior) / (self._expected + self.prior))

    def _decay_counts(self, time: float) -> None:
        time = float(self.moment.tau(time))
        due = self.nominal * max(0.0, time - self._time)
        keep = math.exp(-due / self.memory)
        self._seen *= keep
        self._expected = keep * self._expected + self.memory * (1 - keep)
        self._time = max(self._time, time)


def check_system(name: str, system: System, isolated: bool) -> None:
    """Raise DynamicsError if the update rule has too many state vectors or never communicates.

    Workers that are `isolated` need not communicate.
    """
    if len(system.slots) > SLOTS:
        message = f"dynamics {name!r} has {len(system.slots)} slots, but {SLOTS} are the maximum"
        raise DynamicsError(message)
    if not (system.mix.any() and system.message.any()) and not isolated:
        constants = f"mix is {system.mix.tolist()} and message is {system.message.tolist()}"
        raise DynamicsError(
            f"exchanges have no effect with dynamics {name!r}: {constants}",
            remedy="return a mix and a message that are not 0, or use the schedule 'never'",
        )


@dataclass
class AdaptiveMomentum(Checkpointed):
    """Adapts the gossip momentum of `slots` to the exchange rate that `meter` measures.

    An exchange mixes a `share` of the values. If `follows` is false, the pace stays the nominal
    one, as in the papers.
    """

    dynamics: Dynamics
    topology: Topology
    slots: Slots
    meter: RateMeter
    share: float = 1.0
    follows: bool = True
    stored_fields = "pace", "meter"

    def __post_init__(self) -> None:
        self.pace = self.share

    def adapt_to_rate(self, time: float) -> None:
        """Recompute the momentum's coefficients if the exchange rate has changed enough."""
        if not self.follows or not getattr(self.dynamics, "uses_chi", True):
            return
        intensity = self.meter.moment.intensity(time)
        late = min(1.0, self.meter.delay * self.meter.nominal * intensity / 2)
        pace = self.share * max(
            MIN_PACE, intensity * self.meter.achieved_over_planned(time) / (1 + late)
        )
        if abs(pace - self.pace) > MIN_CHANGE * self.pace:
            self.pace = pace
            self.slots.system = system_on(self.dynamics, self.topology, pace)
