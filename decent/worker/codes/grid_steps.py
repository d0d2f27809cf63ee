"""Choose how finely `grid` rounds values, from their size and their distance to z."""

import numpy as np

from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

FINE = 1 / 2, 1 / 32
"""the largest step, relative to the root mean squares of the distance to z and of the values. If
the distance was usually larger during training, as before a decay of the rate, that counts"""
COARSE = 6.0, 3 / 8
"""the same for a mean that would take long"""
WITHOUT_DISTANCE = 2**-10
"""replaces both while no edge has measured the distance; about the precision of float16"""


def steps_within(shares: tuple[float, float], distance: Array, values: Array) -> Array:
    steps: Array = np.minimum(shares[0] * distance, shares[1] * group_sizes(values))
    return steps


def group_sizes(values: Array) -> Array:
    """Return the root mean square of each group of values."""
    starts = np.arange(0, values.size, GROUP)
    counts = np.diff(starts, append=values.size)
    sizes: Array = np.sqrt(np.add.reduceat(values * values, starts) / counts)
    return sizes
