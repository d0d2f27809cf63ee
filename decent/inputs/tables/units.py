"""Find the unit of time in a heading such as "latency (ms)", "time_s" or "seconds"."""

import re

UNITS_MS = {
    **dict.fromkeys(["ns", "nanoseconds"], 1e-6),
    **dict.fromkeys(["us", "μs", "microseconds"], 1e-3),
    **dict.fromkeys(["ms", "msec", "millis", "milliseconds"], 1.0),
    **dict.fromkeys(["s", "sec", "secs", "second", "seconds"], 1e3),
    **dict.fromkeys(["min", "mins", "minute", "minutes"], 6e4),
    **dict.fromkeys(["h", "hour", "hours"], 3.6e6),
}


def words_in(heading: str) -> list[str]:
    """Return the words of a heading in lower case, also those of a name such as timeMs."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", re.sub("['’]s", "", heading))
    return re.findall(r"[^\W\d_]+", spaced.casefold())


def unit_in(heading: str, longest_ms: float = UNITS_MS["h"]) -> str | None:
    """Return the unit in a heading. A short one must be in brackets, after "in", or at the end."""
    words = words_in(heading)
    bracketed = re.findall(r"[(\[](\w+)[)\]]", heading.casefold())
    after_in = re.findall(r"\bin (\w+)", " ".join(words))
    spelled_out = [each for each in words if len(each) > 4]  # such as "seconds", in any place
    for unit in (*bracketed, *after_in, *words[-1:], *spelled_out):
        is_country = unit == "us" and "US" in heading
        if 0 < UNITS_MS.get(unit, 0) <= longest_ms and not is_country:
            return unit
    return None
