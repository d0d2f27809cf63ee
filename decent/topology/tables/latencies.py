"""Recognise the heading of a table of latencies, whose numbers must not become rates."""

import re
from pathlib import Path
from typing import NamedTuple

from decent.inputs.tables.units import UNITS_MS, unit_in, words_in

WORDS = re.compile(
    r"\b(laten[cz]\w*|(delay|rtt|ping|cloudping)(s|ms)?|round ?trips?|ms|milliseconds)\b"
)
RATES = re.compile("weight|rate|adj|mixing", re.IGNORECASE)
"""what says that numbers are no latencies"""
ASSUMED = (
    "the numbers are read as relative rates, so the link with the largest is used most. To say "
    'what they are, put "rates" or "latency_ms" into the name of the file'
)


class Latencies(NamedTuple):
    """The meaning of the numbers in a table."""

    unit: str
    is_one_way: bool

    def round_trip_ms(self, value: float) -> float:
        return value * UNITS_MS[self.unit] * (2 if self.is_one_way else 1)

    @property
    def note(self) -> str:
        kind = "one-way latencies" if self.is_one_way else "round trips"
        return f"the numbers are read as {kind} in {self.unit}, and not as rates"


def latencies_in(heading: str) -> Latencies | None:
    """Return what a heading such as "latency (ms)" says, or None if it names no latency."""
    text = " ".join(words_in(heading))
    if not WORDS.search(text):
        return None
    unit = unit_in(heading, longest_ms=1e3)  # "latency_min" is a minimum
    return Latencies(unit or "ms", bool(re.search(r"\bone ?way\b", text)))


def latencies_by_name(path: Path) -> Latencies | None:
    """Return what the name of a file says. "us" is more likely a country there than a unit."""
    return latencies_in(" ".join(words_in(path.stem)).upper())


def find_column(keys: list[str], of_file: Latencies | None) -> tuple[str, Latencies | None]:
    """Return which of an edge's `keys` has its latency, if not "round_trip_ms", and its meaning.

    In a file of latencies that is the weight, as NetworkX calls any number.
    """
    if "round_trip_ms" in keys:
        return "", None
    for key in keys:
        if latencies := latencies_in(key):
            return key, latencies
    return ("weight", of_file) if of_file and "weight" in keys else ("", None)
