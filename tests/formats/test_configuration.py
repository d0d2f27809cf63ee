"""Configurations of earlier releases, in files and as tables, mean what they meant."""

import pkgutil
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.compat import FORMAT, configuration
from decent.config import Config, from_dict, load, write_config
from decent.errors import ConfigError, DamagedFile, NewerFormat

OLD_KEYS = [
    ("simulation.fidelity", "ideal", "method.name"),
    ("simulation.fidelity", "network", "method.name"),
    ("topology.rounds", "random_matching", "method.rounds"),
    ("topology.file", "wan8", "topology.name"),
]


def value(config: Config, key: str) -> Any:
    """Return what a dotted key has in a configuration."""
    table, name = key.split(".")
    return getattr(getattr(config, table), name)


@pytest.mark.parametrize(("old", "chosen", "new"), OLD_KEYS)
def test_a_renamed_key_sets_the_present_one(
    tmp_path: Path, old: str, chosen: str, new: str
) -> None:
    table, name = old.split(".")
    file = tmp_path / "run.toml"
    file.write_text(f'[{table}]\n{name} = "{chosen}"\n')
    assert value(load(file), new) == chosen
    assert value(from_dict({table: {name: chosen}}), new) == chosen


@pytest.mark.parametrize(("old", "chosen", "new"), OLD_KEYS)
def test_an_override_of_a_renamed_key_names_the_present_one(
    old: str, chosen: str, new: str
) -> None:
    with pytest.raises(ConfigError, match=f"no key {old}. Set {new}"):
        load(None, [f"{old}={chosen}"])


@pytest.mark.parametrize("name", configuration.MOVED_TASKS)
def test_a_stored_task_that_has_moved_is_found(name: str, tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text(f'format = 3\n[task]\nname = "{name}"\n')
    assert callable(pkgutil.resolve_name(load(file).task.name))


def test_a_round_based_method_stays_beside_its_old_keys() -> None:
    """The first release wrote all of these into the configuration of such a run."""
    config = from_dict(
        {
            "method": {"name": "local_sgd", "period": 5},
            "topology": {"name": "ring", "rounds": "one_peer_exponential"},
            "simulation": {"fidelity": "network"},
        }
    )
    assert config.method.name == "local_sgd"
    assert config.method.options == {"period": 5}
    assert config.method.rounds == "one_peer_exponential"


@settings(max_examples=25)
@given(
    seed=st.integers(0, 2**31),
    steps=st.integers(1, 10**6),
    method=st.sampled_from(["network", "ideal", "dpsgd"]),
    rate=st.floats(0.001, 100),
)
def test_a_written_configuration_reads_back_as_it_was(
    tmp_path_factory: pytest.TempPathFactory, seed: int, steps: int, method: str, rate: float
) -> None:
    folder = tmp_path_factory.mktemp("run")
    tables = {
        "seed": seed,
        "steps": steps,
        "method": {"name": method},
        "topology": {"rate": rate},
    }
    config = from_dict(tables)
    write_config(config, folder)
    text = (folder / "config.toml").read_text()
    assert f"format = {FORMAT}\n" in text
    assert load(folder / "config.toml") == config


@pytest.mark.parametrize("tables", [3, "digits", {}, {"file": "a", "topology": {"file": "b"}}])
def test_upgrading_leaves_other_tables_alone(tables: Any) -> None:
    data = {"task": tables}
    assert configuration.from_1(data) == data


def test_newer_and_damaged_configurations_differ(tmp_path: Path) -> None:
    newer, damaged, torn = (
        tmp_path / "newer.toml",
        tmp_path / "damaged.toml",
        tmp_path / "torn.toml",
    )
    newer.write_text(f"format = {FORMAT + 1}\nsomething = 'new'\n")
    damaged.write_text("format = 'new'\n")
    torn.write_text("format = 3\n[top")
    with pytest.raises(NewerFormat):
        load(newer)
    with pytest.raises(DamagedFile):
        load(damaged)
    with pytest.raises(ConfigError):
        load(torn)
