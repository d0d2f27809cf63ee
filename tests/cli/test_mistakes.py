"""Mistakes in a configuration: each is refused, and the error has the key, the value and a remedy.

They are made in a TOML file, on the command line, and in the library.
"""

import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

from cli.conftest import decent
from decent.config import load
from decent.errors import ConfigError
from decent.experts.model import settings


class Mistake(NamedTuple):
    """A wrong key or value as the user writes it."""

    key: str
    value: str
    meant: str
    """what the remedy has to name"""
    wrong: str = ""
    """the key in the error, if it is not `key`"""


MISTAKES = {
    "typo": Mistake("stepps", "5", "steps"),
    "capital letter": Mistake("Steps", "5", "steps"),
    "typo in a table": Mistake("runtime.restart", "2", "runtime.restarts"),
    "typo in the name of a table": Mistake("exchnage.bits", "4", "exchange", "exchnage"),
    "key without its table": Mistake("restarts", "3", "runtime.restarts"),
    "name of an option": Mistake("checkpoint-every", "5", "runtime.checkpoint_every"),
    "option as typed": Mistake("--bandwidth", '"20Mbit"', "exchange.bandwidth"),
    "key in another table": Mistake("runtime.steps", "5", "steps"),
    "key in no table": Mistake("run.seed", "5", "seed", "run"),
    "value for a table": Mistake("runtime", "5", "runtime.threads"),
    "text for a table": Mistake("script", '"train.py"', "script.file"),
    "value for a name": Mistake("topology", "5", "topology.name"),
    "list for a name": Mistake("schedule", "[1]", "schedule.name"),
    "table for a number": Mistake("steps", "{ a = 1 }", "steps = 1000"),
    "key below a number": Mistake("steps.more", "5", "steps = 1000", "steps"),
    "number in quotes": Mistake("steps", '"500"', "steps = 1000"),
    "number in words": Mistake("workers", '"four"', "Expected `int"),
    "fraction": Mistake("steps", "5.5", "steps = 1000"),
    "negative count": Mistake("runtime.restarts", "-1", "0"),
    "no workers": Mistake("workers", "0", "1"),
    "more than all": Mistake("exchange.share", "2", "1"),
    "everything lost": Mistake("simulation.loss", "1", "< 1"),
    "number with a unit": Mistake("runtime.start_s", '"60s"', "seconds"),
    "number with another unit": Mistake("simulation.latency_s", '"10ms"', "seconds"),
    "rate without a unit": Mistake("exchange.bandwidth", "20", "20Mbit"),
    "rate with half a unit": Mistake("exchange.bandwidth", '"20M"', "20Mbit"),
    "typo in a choice": Mistake("exchange.codec", '"int9"', "int8"),
    "unknown choice": Mistake("runtime.tracker", '"mlflow"', "choose"),
    "word for a number": Mistake("topology.rate", '"fast"', "a number"),
    "yes": Mistake("runtime.trace", '"yes"', "true"),
    "one for true": Mistake("runtime.trace", "1", "true"),
    "impossible port": Mistake("runtime.port", "70000", "lower"),
}
mistakes = pytest.mark.parametrize("mistake", MISTAKES.values(), ids=[*MISTAKES])


def error_of(mistake: Mistake, *given: str | Path | list[str] | None) -> ConfigError:
    """Return the error that `decent.config.load` raises, after checking its fields."""
    with pytest.raises(ConfigError) as caught:
        load(*given)  # type: ignore[arg-type]
    error = caught.value
    assert error.key == (mistake.wrong or mistake.key)
    if not mistake.wrong:
        assert error.value == tomllib.loads(f"value = {mistake.value}")["value"]
    assert mistake.meant in error.remedy
    return error


@pytest.mark.parametrize(
    ("setting", "wrong", "meant"),
    [
        ("partition.expert=4", "partition.expert", "partition.experts"),
        ("experts=4", "experts", "partition.experts"),
        ("lr=0.1", "lr", "expert.lr or router.lr"),
        ("expert.steps=many", "expert.steps", "8000"),
        ("sampling.method=hen", "sampling.method", "heun"),
    ],
)
def test_a_mistake_in_the_settings_of_experts(setting: str, wrong: str, meant: str) -> None:
    with pytest.raises(ConfigError) as caught:
        settings.load(None, [setting])
    assert caught.value.key == wrong
    assert meant in caught.value.remedy


@mistakes
def test_a_mistake_is_explained(mistake: Mistake, here: Path) -> None:
    setting = f"{mistake.key}={mistake.value}"
    error = error_of(mistake, None, [setting])
    Path("run.toml").write_text(f"{mistake.key} = {mistake.value}\n")
    assert str(error_of(mistake, "run.toml")) == str(error)
    done = decent("simulate", "--set", setting)
    assert done.exit_code == 2
    assert done.stderr == f"decent: error: {error}\n"


@pytest.mark.parametrize(
    ("key", "meant"), [("modle", "model"), ("stepps", "steps"), ("rate", "topology.rate")]
)
def test_a_task_option_may_be_meant(key: str, meant: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load("finetune", [f"{key}=5"], task_options=lambda name: ["model", "data"])
    assert caught.value.remedy == f"did you mean {meant}?"
