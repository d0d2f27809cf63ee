"""Options and tables of the documentation are made from the declarations of the settings."""

import re
from typing import Any

import click
import msgspec
import pytest

from decent.cli import main, options
from decent.cli.declarations import all_settings
from decent.cli.dev.chaos import chaos
from decent.config import CompressorTable, Config, Optimizer, load
from decent.errors import ConfigError
from decent.experts.model.settings import Settings

EVERY = [(root, key) for root in ("Config", "Settings") for key in all_settings(root)]


def flat(tables: dict[str, Any]) -> dict[str, Any]:
    """Return the values of nested tables by dotted keys."""
    found = {}
    for name, value in tables.items():
        if isinstance(value, dict) and name != "options":
            found |= {f"{name}.{key}": inner for key, inner in flat(value).items()}
        else:
            found[name] = value
    return found


@pytest.mark.parametrize("kind", [Config, Settings], ids=["run", "experts"])
def test_declarations_are_what_the_configuration_has(kind: type[Config | Settings]) -> None:
    root = kind.__name__
    if kind is Config:  # before the averaging is filled in
        fields = {field.name: field.default for field in msgspec.structs.fields(Config)}
        optional = {"optimizer": Optimizer(), "compressor": CompressorTable()}
        expected = flat(msgspec.to_builtins(fields | optional))
    else:
        expected = flat(msgspec.to_builtins(Settings()))
    named = {key.removesuffix(".name") for key in expected if key.endswith(".name")}
    for table in named:
        expected.pop(f"{table}.options")
    assert {key: setting.default for key, setting in all_settings(root).items()} == expected


@pytest.mark.parametrize(("root", "key"), EVERY)
def test_a_description_is_complete(root: str, key: str) -> None:
    """It consists of sentences, and names each value that can be chosen."""
    setting = all_settings(root)[key]
    assert re.match(r'[A-Z"].{8,}\.$', setting.description)
    choices = re.findall(r"'(\w+)'", setting.type)
    assert [each for each in choices if f'"{each}"' not in setting.description] == []


def option(key: str) -> click.Option:
    """Return the option that sets `key`, of a command that has it."""
    for command in (*(main.commands[name] for name in ("launch", "simulate", "worker")), chaos):
        for found in command.params:
            if isinstance(found, click.Option) and found.name == options.flag_name(key):
                return found
    raise LookupError(key)


@pytest.mark.parametrize("key", options.KEYS)
def test_an_option_has_the_description_of_its_key(key: str) -> None:
    help = option(key).help or ""
    assert help.startswith(all_settings()[key].description)
    assert key in help


@pytest.mark.parametrize("key", ["seed", "batch_size", "runtime.restarts", "runtime.min_workers"])
@pytest.mark.parametrize("value", ["-1", "0", "1", "1.5", "many"])
def test_an_option_takes_what_its_key_takes(key: str, value: str) -> None:
    context = click.Context(main)

    def is_taken(take: Any) -> bool:
        try:
            take()
        except click.BadParameter, ConfigError:
            return False
        return True

    by_option = is_taken(lambda: option(key).type.convert(value, None, context))
    assert by_option == is_taken(lambda: load(None, [f"{key}={value}"]))
