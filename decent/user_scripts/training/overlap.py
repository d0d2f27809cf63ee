"""Let the script load its next batch while a GPU computes, and still time its steps.

The host only queues a GPU's work. Waiting for it after each step gives exact times, but leaves the
GPU idle while the next batch is loaded. So a worker stops waiting once it has seen that this costs
time. Its steps then *overlap*: it waits only for the step before, and the time between two steps
depends on both. It tells the time of a size only if both had that size.

A wait for peers ends the overlap, so its gain is a cost of that wait. The host's time only bounds
this gain, because the GPU already works while kernels are launched. So the gain is measured.
"""

import time
from collections import deque

from torch import Tensor

from decent.model.device_copies import LateReader, has_streams

COSTLY = 0.02
"""the share of a step's time from which an overlap counts"""
SHORTEST_S = 0.001
"""A shorter one never counts."""
IN_A_ROW = 3
"""costly waits after which steps overlap; a single one may be the operating system's"""
COMPARED = 9
"""steps of each kind that measure what the overlap saves"""
CLEAR = 1.25
"""Fewer steps wait for that, if they all take so many times longer than the others."""


class StepOverlap:
    """Ends the steps on the device of `parameter`. A worker that `is_alone` needs no times."""

    def __init__(self, parameter: Tensor, is_alone: bool) -> None:
        self.is_on = is_alone
        """whether steps overlap"""
        self.saved_s = 0.0
        """by that in a step, at most"""
        self._zero = parameter.detach().new_zeros(())
        self._is_possible = parameter.is_cpu or has_streams(parameter.device)
        self._is_alone = is_alone
        self._losses = LateReader()
        self._costly_waits = 0
        self._exact_steps = 0  # the next so many are waited for
        self._has_waited: bool | None = True  # for the latest step; None if that is not known
        self._share = 1.0  # of the latest step
        self._shares = {1.0}
        self._recent = deque[tuple[float, bool, float]](maxlen=4 * COMPARED)  # share, waited, time
        self._bound_s = 0.0  # of the gain, by the latest wait
        self._gained: float | None = None  # the share of that bound; None before it is measured

    def on_interruption(self) -> None:
        """Note that the host has waited outside of a step, while the device may have gone on."""
        if not self._has_waited:
            self._has_waited = None

    def on_peer_wait(self) -> None:
        """Note that this worker is ahead, and so loses nothing if its next steps do not overlap."""
        self.on_interruption()
        self._exact_steps = 2

    def end_step(
        self, loss: Tensor | None, share: float, began_s: float, must_wait: bool
    ) -> tuple[float | None, bool]:
        """End a step on this `share` of the batch, which the host has queued since `began_s`.

        Return its loss, or an earlier one on a GPU; and whether the time so far is this step's own.
        """
        is_new = share not in self._shares  # what a new size costs has to be measured at once
        needs_time = must_wait or is_new or self._exact_steps > 0 or self._needs_comparison(share)
        waits = not self.is_on or (needs_time and not self._is_alone)
        value = self._zero if loss is None else loss
        number = self._wait_for(value, began_s) if waits else float(self._losses.read(value))
        is_own = is_new or (waits == self._has_waited and (waits or share == self._share))
        if is_own and not is_new:
            self._recent.append((share, waits, time.perf_counter() - began_s))
        self._estimate_gain(share)
        self._has_waited = waits
        self._exact_steps = max(0, self._exact_steps - 1)
        self._share = share
        self._shares.add(share)
        self.is_on |= self._costly_waits >= IN_A_ROW and self._is_possible and not must_wait
        return None if loss is None else number, is_own

    def _times_s(self, share: float, waited: bool) -> list[float]:
        return sorted(each[2] for each in self._recent if each[:2] == (share, waited))

    def _needs_comparison(self, share: float) -> bool:
        return self._gained is None and len(self._times_s(share, waited=False)) >= COMPARED

    def _estimate_gain(self, share: float) -> None:
        """Update `saved_s`. It compares quartiles, so that steps which vary keep it high."""
        slow, fast = self._times_s(share, waited=True), self._times_s(share, waited=False)
        if slow and len(fast) >= COMPARED and (len(slow) >= COMPARED or slow[0] > CLEAR * fast[-2]):
            gain_s = slow[3 * len(slow) // 4] - fast[len(fast) // 4]
            self._gained = min(1.0, max(0.0, gain_s) / max(SHORTEST_S, self._bound_s))
        if self._is_possible:
            self.saved_s = self._bound_s * (1.0 if self._gained is None else self._gained)

    def _wait_for(self, value: Tensor, began_s: float) -> float:
        """Read `value`, which waits for all queued work, and note whether that was costly."""
        start_s = time.perf_counter()
        number = value.item()
        now_s = time.perf_counter()
        overlap_s = min(start_s - began_s, now_s - start_s)  # of the host's work and the device's
        is_costly = overlap_s > max(SHORTEST_S, COSTLY * (now_s - began_s))
        self._bound_s = overlap_s
        self._costly_waits = self._costly_waits + 1 if is_costly else 0
        self._losses.read(value)  # so that a later read does not return an old loss
        return number
