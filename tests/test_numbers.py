"""Rates with units, such as "20Mbit"."""

import pytest

from decent.config import from_dict, load
from decent.errors import ConfigError
from decent.inputs.numbers import parse_rate


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("20Mbit", 2.5e6),
        ("20 Mbit/s", 2.5e6),
        ("20Mbitps", 2.5e6),
        ("2.5MB", 2.5e6),
        ("1GB/s", 1e9),
        ("512KiB", 524288),
        ("300 bit", 37.5),
        (".5kB", 500),
        (" 1Gibit ", 2**27),
    ],
)
def test_rates(text: str, value: float) -> None:
    assert parse_rate("x", text) == value


@pytest.mark.parametrize(
    "text", ["", "20", "20Mb", "Mbit", "-3MB", "0MB", "nanMB", "1e3MB", "20 mbit", "2MBit", "fast"]
)
def test_invalid_rates_are_refused_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match=r'exchange.bandwidth = .*such as "20Mbit"'):
        from_dict({"exchange": {"bandwidth": text}})


def test_a_rate_needs_no_quotes_on_the_command_line() -> None:
    assert load("digits", ["exchange.bandwidth=20Mbit"]).exchange.bandwidth == "20Mbit"


def test_a_rate_is_refused_if_nothing_is_sent() -> None:
    with pytest.raises(ConfigError, match=r"exchange\.bandwidth"):
        from_dict({"exchange": {"bandwidth": "1MB"}, "method": "ideal"})
