"""`--for` and `--until`."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest
from cli.conftest import decent

from decent.errors import ConfigError
from decent.inputs import deadline

NOW = datetime(2027, 1, 30, 22, 0)


@pytest.mark.parametrize(
    ("text", "minutes"),
    [("8h", 480), ("90m", 90), ("1h30m", 90), ("1h 30min", 90), ("1.5H", 90), ("2d", 2880)],
)
def test_durations(text: str, minutes: int) -> None:
    assert deadline.deadline_after(text, NOW) == NOW.astimezone() + timedelta(minutes=minutes)


@pytest.mark.parametrize("text", ["", "8", "0h", "-1h", "h", "8 hours!", "07:00", "9999999d"])
def test_other_texts_are_no_durations(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a duration"):
        deadline.deadline_after(text, NOW)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("07:00", datetime(2027, 1, 31, 7)),
        ("7:30", datetime(2027, 1, 31, 7, 30)),
        ("23:15:10", datetime(2027, 1, 30, 23, 15, 10)),
        ("22:00", datetime(2027, 1, 31, 22)),
        ("2027-02-02 07:00", datetime(2027, 2, 2, 7)),
        ("2027-02-02T07:00+01:00", datetime.fromisoformat("2027-02-02T06:00Z")),
    ],
)
def test_times(text: str, expected: datetime) -> None:
    assert deadline.deadline_at(text, NOW) == expected.astimezone()


@pytest.mark.parametrize("text", ["", "7", "25:00", "7am", "tomorrow", "2027-13-01"])
def test_other_texts_are_no_times(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a time"):
        deadline.deadline_at(text, NOW)


@pytest.mark.parametrize(
    "words", [["--until", "2020-01-01 07:00"], ["--set", "work.until=2020-01-01T07:00:00"]]
)
def test_a_deadline_in_the_past_starts_nothing(words: list[str], tmp_path: Path) -> None:
    done = decent("launch", *words, "-o", tmp_path / "out")
    assert done.exit_code == 2
    assert "the deadline 2020-01-01 07:00:00 has passed" in done.output
    assert not (tmp_path / "out").exists()
