"""Recognise the heading of a table of latencies, whose numbers must not become rates."""

from __future__ import annotations

import re
from typing import NamedTuple

WORDS = re.compile(r"\b(laten[cz]\w*|delays?|rtts?|pings?|round ?trips?|ms|milliseconds)\b")
UNITS_MS = {
    "ms": 1.0,
    "s": 1e3,
    "sec": 1e3,
    "seconds": 1e3,
    "us": 1e-3,
    "μs": 1e-3,
    "microseconds": 1e-3,
}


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
    words = re.findall(r"[^\W\d_]+", re.sub("['’]s", "", heading.casefold()))
    text = " ".join(words)
    if not WORDS.search(text):
        return None
    bracketed = re.findall(r"[(\[](\w+)[)\]]", heading.casefold())
    after_in = re.findall(r"\bin (\w+)", text)
    units = [each for each in (*bracketed, *after_in, words[-1]) if each in UNITS_MS]
    if "US" in heading:  # the country
        units = [each for each in units if each != "us"]
    return Latencies(units[0] if units else "ms", bool(re.search(r"\bone ?way\b", text)))
