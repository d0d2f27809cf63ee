"""Choose the code of an edge: signs, or factors with as many bits as its link carries in a step.

All follows from the time that one round in signs would take on the link. Factors are sent if the
steps, the schedule and the round trip allow two rounds in that time, and the processor is fast
enough to gain by them. The first pieces of an edge measure its link, in the sparse code.
"""

import math
from collections import deque

from decent.worker.codes.coder import bits_of_factors
from decent.worker.context import Context

ROUND_TRIPS = 4
"""that a round takes at the least"""
FIRST_BITS = 0.05
"""for each value, while the link is not measured"""


class LinkMeter:
    """Measures what an edge carries, and for how many steps it waits for its schedule."""

    def __init__(self) -> None:
        self._bytes = 0.0
        self._seconds = 0.0
        self._latest = -math.inf, 0  # the time and the step of the latest exchange
        self._idle_steps = deque([0], maxlen=2)

    @property
    def byte_s(self) -> float | None:
        """The time for a byte in each direction; None while it is not known."""
        return self._seconds / self._bytes if self._bytes else None

    @property
    def idle_steps(self) -> int:
        """The steps between two rounds. A single long pause was an outage."""
        return min(self._idle_steps)

    def on_round(self, steps: int) -> None:
        self._idle_steps.append(steps - self._latest[1])

    def on_exchange(
        self, steps: int, at_s: float, nbytes: float, share: float, took_s: float | None
    ) -> None:
        """Note an exchange of this `share` of the model, whose second half has arrived `at_s`.

        It `took_s` longer than a heartbeat.
        """
        if took_s is not None:
            kept = 1 - share / 2
            self._bytes = kept * self._bytes + nbytes
            since_s = at_s - self._latest[0]  # less, if it has queued behind that one
            self._seconds = kept * self._seconds + max(0.0, min(took_s, since_s))
        self._latest = max(at_s, self._latest[0]), steps


def signs_s(context: Context, link: LinkMeter, values: int, edges: int) -> float:
    """Return the time of a round in signs, on one of so many `edges` of a worker."""
    return values / 8 * max(link.byte_s or 0.0, edges / context.limits.bandwidth)


def bits_on_edge(
    context: Context, link: LinkMeter, values: int, edges: int, round_trip_s: float
) -> float:
    """Return the bits that factors may take for each of so many `values`; 0 to send signs."""
    limits = context.limits
    if link.byte_s is None and limits.bandwidth == math.inf:
        return FIRST_BITS
    in_signs_s = signs_s(context, link, values, edges)
    step_s = context.clock.step_s or 0.0
    steps = max(edges, link.idle_steps)
    least_s = max(steps * step_s, ROUND_TRIPS * round_trip_s)
    return bits_of_factors(in_signs_s, least_s, limits.costs, edges * values / limits.job_share)
