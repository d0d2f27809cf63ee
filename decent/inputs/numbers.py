"""Numbers in configurations: types with bounds, and quantities with units such as "20Mbit"."""

import math
import re
from typing import Annotated

from msgspec import Meta

from decent.errors import ConfigError

LARGEST_COUNT = 2**53
LARGEST_REAL = 1e12

Whole = Annotated[int, Meta(ge=0, le=LARGEST_COUNT)]
Count = Annotated[int, Meta(ge=1, le=LARGEST_COUNT)]
Positive = Annotated[float, Meta(ge=1 / LARGEST_REAL, le=LARGEST_REAL)]
Amount = Annotated[float, Meta(ge=0, le=LARGEST_REAL)]
Fraction = Annotated[float, Meta(gt=0, le=1)]
Spread = Annotated[float, Meta(ge=0, le=10)]
"""the standard deviation of a logarithm"""
Rate = Annotated[str, Meta(description='a rate with its unit, such as "20Mbit" or "2.5MB"')]
"""see `parse_rate`"""


PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}
"""prefixes of units, and what they multiply by"""
RATE = re.compile(r"(\d+(?:\.\d*)?|\.\d+)\s*(|[kMGT]|[KMG]i)(bit|B)(?:/s|ps)?")


def parse_rate(field: str, text: str) -> float:
    """Return the bytes per second of "20Mbit", "2.5MB", "512KiB/s" and the like.

    Raises ConfigError for anything else, which names the configuration key `field`.
    """
    found = RATE.fullmatch(text.strip())
    value = 0.0
    if found:
        value = float(found[1]) * PREFIXES[found[2]]
        if found[3] == "bit":
            value /= 8
    if not 0 < value < math.inf:
        raise ConfigError(
            f"{field} = {text!r} is not a rate in bits or bytes per second",
            remedy='write a number above 0 with its unit, such as "20Mbit", "2.5MB" or "512KiB"',
            key=field,
            value=text,
        )
    return value
