"""The time at which a run ends at the latest: `--for 8h`, `--until 07:00`."""

import re
from datetime import datetime, time, timedelta

from decent.errors import ConfigError

UNITS_S = {"d": 86_400, "h": 3600, "min": 60, "m": 60, "s": 1}
TERM = re.compile(r"(\d{1,7}(?:\.\d+)?) ?(d|h|min|m|s) ?")
LONGEST_S = 3650 * UNITS_S["d"]


def deadline_after(duration: str, now: datetime) -> datetime:
    """Return `now` plus a duration such as "8h" or "1h30m". Raises ConfigError if it is invalid."""
    text = duration.strip().lower()
    seconds = sum(float(number) * UNITS_S[unit] for number, unit in TERM.findall(text))
    if TERM.sub("", text) or not 0 < seconds <= LONGEST_S:
        raise ConfigError(
            f"--for {duration} is not a duration above 0", remedy="write 8h, 90m, 1h30m or 2d"
        )
    return now.astimezone() + timedelta(seconds=seconds)


def deadline_at(moment: str, now: datetime) -> datetime:
    """Parse a deadline: a time of day such as "07:00", or a date such as "2027-01-31 07:00".

    A time of day means its next occurrence. Both are local unless they have an offset. Raises
    ConfigError for another text.
    """
    text = moment.strip()
    try:
        if not re.match(r"\d\d?:", text):
            return datetime.fromisoformat(text).astimezone()
        clock = time.fromisoformat(re.sub(r"^\d:", r"0\g<0>", text))
    except ValueError, OverflowError:
        raise ConfigError(
            f"--until {moment} is not a time", remedy='write 07:00, or "2027-01-31 07:00"'
        ) from None
    today = now.astimezone(clock.tzinfo).date()
    days = (datetime.combine(today + timedelta(days=k), clock).astimezone() for k in (0, 1))
    return next(each for each in days if each > now.astimezone())


def check_not_past(until: datetime | None) -> None:
    """Raise ConfigError if this deadline has passed."""
    if until is not None and until.timestamp() <= datetime.now().timestamp():
        raise ConfigError(
            f"the deadline {until.astimezone():%Y-%m-%d %H:%M:%S} has passed",
            remedy="give a later one with --for or --until",
            key="work.until",
        )
