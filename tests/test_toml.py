"""What decent writes as TOML, tomllib reads as the same."""

import tomllib
from typing import Any

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import config as configs
from decent.inputs import toml

KEYS = st.text(max_size=5) | st.sampled_from(["a.b", "rate[/s]", "two words", '"', "="])
SCALARS = st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=8)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)


@settings(max_examples=100, deadline=None)
@given(st.dictionaries(KEYS, VALUES, max_size=4))
def test_tables_are_read_as_they_were_written(tables: dict[str, Any]) -> None:
    assert tomllib.loads(toml.dumps(tables)) == tables


@settings(max_examples=100, deadline=None)
@given(VALUES)
def test_a_setting_is_read_as_it_was_written(value: Any) -> None:
    tables: dict[str, Any] = {}
    toml.apply_setting(tables, f"task.option={toml.dumps_value(value)}")
    assert tables == {"task": {"option": value}}


def test_options_stand_next_to_the_name_and_none_is_left_out() -> None:
    task = {"name": "own", "options": {"lr": np.float64(0.5), "inner": {"unset": None}}}
    written = toml.dumps({"task": task, "workers": None})
    assert tomllib.loads(written) == {"task": {"name": "own", "lr": 0.5, "inner": {}}}


def test_a_configuration_keeps_options_whose_keys_need_quotes() -> None:
    config = configs.load({"task": {"name": "own.py:Task", "weights": {"layer.0 bias": 2.0}}})
    assert configs.load(tomllib.loads(config.to_toml())) == config
