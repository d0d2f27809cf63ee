"""What released versions offered is still there: commands, flags, keys, and names of the library.

Each file COMMIT.json beside this one lists what a release offered; `make surface RELEASE=COMMIT`
writes it. If a test fails after something was renamed, add a line to decent/compat/aliases.py.
"""

from __future__ import annotations

import inspect
import json
import math
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import pytest

from decent import config
from decent.cli import main
from decent.errors import DecentError
from decent.experts.model import settings
from surface import offered

HERE = Path(__file__).resolve().parent
RELEASES = {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("*.json"))}


@pytest.fixture(autouse=True)
def _old_names_may_be_used() -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        yield


releases = pytest.mark.parametrize("release", RELEASES)


def require_none(problems: list[str], tables: str) -> None:
    """Fail with all `problems` and what to do about them."""
    remedy = f"a release offered this; add it to {tables} in decent/compat/aliases.py"
    assert not problems, "\n".join([remedy, *problems])


# commands


@releases
def test_commands_and_flags_are_there(release: str) -> None:
    problems = []
    for name, flags in RELEASES[release]["commands"].items():
        command = find_command(name)
        if command is None:
            problems.append(f"decent {name}")
            continue
        if not takes(command, flags["arguments"]):
            problems.append(f"decent {name} {flags['arguments']}")
        for flag, value in flags.items():
            if flag != "arguments" and not takes_flag(command, flag, value):
                problems.append(f"decent {name} {flag} {value}")
    require_none(problems, "COMMANDS or FLAGS")


def find_command(name: str) -> click.Command | None:
    found: click.Command | None = main
    for part in name.split():
        found = found.commands.get(part) if isinstance(found, click.Group) else None
    return found


def takes(command: click.Command, recorded: str) -> bool:
    """Return whether `command` takes as few and as many arguments as the `recorded` one."""
    old = recorded.split()
    fewest = sum(not each.startswith("[") for each in old)
    most = math.inf if "..." in recorded else len(old)
    now = [each for each in command.params if isinstance(each, click.Argument)]
    any_number = any(each.nargs == -1 for each in now)
    return sum(each.required for each in now) <= fewest and (any_number or len(now) >= most)


def takes_flag(command: click.Command, flag: str, value: str) -> bool:
    """Return whether `command` takes `flag` as it was: without a value, with one, with several."""
    for option in command.params:
        if isinstance(option, click.Option) and flag in (*option.opts, *option.secondary_opts):
            if option.is_flag or not value:
                return option.is_flag and not value
            choices = value.removesuffix("...").split("|") if "|" in value else []
            known = getattr(option.type, "choices", choices)
            return set(choices) <= set(known) and (option.multiple or not value.endswith("..."))
    return False


# keys


@releases
@pytest.mark.parametrize(("table", "load"), [("run", config.load), ("experts", settings.load)])
def test_keys_take_what_they_took(release: str, table: str, load: Callable[..., Any]) -> None:
    problems = []
    for key, values in RELEASES[release]["keys"][table].items():
        for value in values:
            try:
                load(None, [f"{key}={json.dumps(value)}"])
            except DecentError as error:
                problems.append(f"{key} = {value!r}: {error}")
    require_none(problems, "KEYS")


@releases
def test_options_of_what_is_chosen_by_name_are_there(release: str) -> None:
    problems = []
    for chosen, options in RELEASES[release]["keys"]["options"].items():
        table, name = chosen.split()
        given = [f"{k}={json.dumps(v)}" for k, v in options.items() if v is not None]
        try:
            loaded = getattr(config.load(None, [f"{table}.name={name}"]), table)
            known = offered.options(offered.known(offered.KNOWN[table])[loaded.name])
            config.load(None, [f"{table}.name={name}", *(f"{table}.{each}" for each in given)])
        except (DecentError, LookupError) as error:
            problems.append(f"{chosen}: {error!r}")
            continue
        problems += [f"{chosen}: {option}" for option in options if option not in known]
    require_none(problems, "ARGUMENTS")


# names


INTEGRATIONS = "decent.integrations"
"""imports Lightning and transformers, which takes long"""
ORDERS = {"decent.Config", "decent.experts.PairedLoss", "decent.config.WorkTable"}
ORDERS |= {"decent.worker.Limits", "decent.worker.RunSettings"}
ORDERS |= {"decent.testing.Limits", "decent.testing.RunSettings"}
"""have optional arguments that two releases take in different orders: by name only"""


def names_of(release: str) -> dict[str, str]:
    """Return the documented names of a release, and the others in their modules."""
    return {**RELEASES[release]["names"], **RELEASES[release].get("importable", {})}


@releases
def test_names_of_the_library_are_there(release: str) -> None:
    names = names_of(release)
    require_names({name: was for name, was in names.items() if not name.startswith(INTEGRATIONS)})


def test_names_of_the_integrations_are_there() -> None:
    for release in RELEASES:
        names = names_of(release)
        require_names({name: was for name, was in names.items() if name.startswith(INTEGRATIONS)})


def require_names(names: dict[str, str]) -> None:
    """Fail unless a program can use each of these names as it was."""
    gone = [f"{name}: {what}" for name, was in names.items() if (what := problem(name, was))]
    require_none(gone, "MODULES, NAMES, MEMBERS or ARGUMENTS")


def problem(name: str, was: str) -> str:
    """Return what keeps a program from using `name` as it `was`; "" if nothing does."""
    home, _, member = name.rpartition(".")
    owner = offered.resolve(home.removesuffix("()"))
    if home.endswith("()"):
        owner = offered.returned(owner)
    if owner is None:
        return f"{home} is gone"
    if was.startswith("= "):
        same = offered.resolve(name) is offered.resolve(was.removeprefix("= "))
        return "" if same else f"no longer {was}"
    if inspect.isclass(owner):
        if member not in offered.members(owner):
            return "gone"
        thing = getattr(owner, member, None)
    else:
        thing, owner = offered.resolve(name), None
        if thing is None:
            return "gone"
    if was == "module":
        return "" if isinstance(thing, ModuleType) else "no longer a module"
    if not was.startswith("("):
        return ""
    if not callable(thing):
        return f"no longer takes {was}"
    return refusal(thing, owner, was, in_order=name not in ORDERS)


def refusal(thing: Callable[..., Any], owner: type | None, was: str, in_order: bool) -> str:
    """Return which call of `thing` fails today that its old signature allowed.

    `in_order`: also calls that give optional arguments without their names.
    """
    parameter = inspect.Parameter
    old = inspect.signature(eval(f"lambda {was[1:-1]}: 0", {"inf": math.inf, "nan": math.nan}))
    now = offered.signature(thing, owner)
    function = thing.__init__ if inspect.isclass(thing) else thing  # type: ignore[misc]
    renamed: dict[str, str] = getattr(function, "renamed", {})
    several = (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    named = [each for each in old.parameters.values() if each.kind not in several]
    required = [each for each in named if each.default is each.empty]
    for given in (required, named):
        by_place = [parameter.KEYWORD_ONLY] if in_order else []
        for first_by_name in (*by_place, parameter.POSITIONAL_OR_KEYWORD):
            by_name = [each for each in given if each.kind >= first_by_name]
            places = [each.name for each in given if each.kind < first_by_name]
            words = {renamed.get(each.name, each.name): each.name for each in by_name}
            try:
                taken = now.bind(*places, **words).arguments
            except TypeError as error:
                return f"{was}: {error}"
            for name, value in taken.items():
                if isinstance(value, str) and renamed.get(value, value) != name:
                    return f"{was}: {value} is now {name}"
    for name in (each.name for each in named if each.default is None):
        if inspect.isfunction(now.parameters[renamed.get(name, name)].default):
            return f"{was}: {name} can no longer be None"
    return ""


@releases
def test_classes_that_users_write_need_no_more_than_they_did(release: str) -> None:
    names = RELEASES[release]["names"]
    for protocol in (name for name, was in names.items() if was == "protocol"):
        needed = offered.members(offered.resolve(protocol))
        assert {name for name in needed if f"{protocol}.{name}" not in names} == set()


# the recordings


def test_recordings_have_what_programs_of_their_release_used() -> None:
    first = RELEASES["4103461"]
    used = [
        "decent.experts.Shelf",
        "decent.experts.remote.sample_migrating",
        "decent.simulation.ideal.changing.Changing",
        "decent.topology.varying.sequence",
        "decent.topology.varying.generated",
        "decent.View.scaled",
        "decent.Gossip.wait_ms",
        "decent.testing.cluster().alive",
        "decent.experts.open_pipeline().pi",
    ]
    assert [name for name in used if name not in first["names"]] == []
    flags = [
        ("simulate", "--ideal"),
        ("sample", "--migrate"),
        ("bench gossip", "--batch"),
        ("bench exchange", "--peer"),
        ("bench simulate", "--most"),
    ]
    assert [each for each in flags if each[1] not in first["commands"][each[0]]] == []
    assert first["keys"]["run"]["simulation.fidelity"] == ["network", "ideal"]
    assert {"topology.file", "topology.rounds", "runtime.dead_s"} <= first["keys"]["run"].keys()


@pytest.mark.parametrize(
    "name",
    ["launcher.prepare_resume", "experts.remote.Experts", "experts.remote.Record", "testing.Busy"],
)
def test_recordings_have_names_that_no_page_spells_out(name: str) -> None:
    assert f"decent.{name}" in names_of("04b5e068")


@releases
def test_recordings_are_whole(release: str) -> None:
    recorded = RELEASES[release]
    assert len(recorded["commands"]) > 20
    assert len(recorded["keys"]["run"]) > 40
    assert len(recorded["names"]) > 200
