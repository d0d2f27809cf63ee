"""Old names work like the new ones and warn once."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import pytest
from cli.conftest import runner
from click.shell_completion import ShellComplete

from decent.cli import main
from decent.cli.old import aliases as old_commands
from decent.compat import aliases, renamed
from decent.compat.tape import Rules
from decent.worker import Limits


def run(program: str, **tables: dict[str, str]) -> tuple[list[str], list[str]]:
    """Run `program` in a process where the tables of aliases also have `tables`.

    Returns the lines that it prints, and the texts of its warnings.
    """
    start = f"""
import sys, decent
from decent.compat import aliases, renamed
for name, table in {tables!r}.items():
    getattr(aliases, name).update(table)
sys.meta_path.pop(0)
renamed.install()
"""
    done = subprocess.run(
        [sys.executable, "-c", start + program], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    warnings = [line for line in done.stderr.splitlines() if "Warning: " in line]
    return done.stdout.splitlines(), [line.partition("Warning: ")[2] for line in warnings]


def test_a_module_that_moved_is_the_new_one() -> None:
    program = """
from decent.old.place import is_key
import decent.old.place, decent.old.place as again, decent.files.keys
print(decent.old.place is again is decent.files.keys, is_key is decent.files.keys.is_key)
"""
    printed, warnings = run(program, MODULES={"decent.old.place": "decent.files.keys"})
    assert printed == ["True True"]
    assert warnings == ["decent.old.place is now decent.files.keys"]


def test_a_module_that_moved_is_still_an_attribute_of_its_package() -> None:
    program = """
import decent.worker
from decent.bench import usage
print(decent.worker.exchange.codecs.__name__, usage.__name__)
"""
    assert run(program)[0] == ["decent.worker.codecs decent.system.resources"]


def test_a_module_that_became_a_package_keeps_its_names() -> None:
    program = """
from decent.runtime.communicator import Communicator, network
print(Communicator.__module__, network.__name__)
"""
    printed, warnings = run(program)
    package = "decent.runtime.communicator"
    assert printed == [f"{package}.communicator {package}.network"]
    assert warnings == [f"{package}.Communicator is now {package}.communicator.Communicator"]


def test_the_modules_of_a_package_move_with_it() -> None:
    program = """
from decent.plans.base import View
import decent.plans, decent.schedule.base
print(View is decent.schedule.base.View, decent.plans is decent.schedule)
"""
    printed, warnings = run(program, MODULES={"decent.plans": "decent.schedule"})
    assert printed == ["True True"]
    assert warnings == ["decent.plans is now decent.schedule"]


@pytest.mark.parametrize(
    "home", ["decent", "decent.files.keys", "decent.topology", "decent.gone.for_good"]
)
def test_a_name_that_moved_is_the_new_one(home: str) -> None:
    """From decent itself, a module, a package, and a module that no longer exists."""
    program = f"""
import decent.schedule, {home}
for _ in range(2):
    from {home} import OldView
    print(OldView is {home}.OldView is decent.schedule.View)
"""
    printed, warnings = run(program, NAMES={f"{home}:OldView": "decent.schedule:View"})
    assert printed == ["True", "True"]
    assert warnings == [f"{home}.OldView is now decent.schedule.View"]


def test_old_members_lead_to_the_new_ones() -> None:
    program = """
from decent.schedule import Moment, View
from decent.topology import family
view = View.of(family("ring", 4), 0, seed=0)
print(view.times(2.0) == view.scaled(2.0), view.times(1.0) == view.scaled(1.0))
moment = Moment()
moment.now = 3.0
print(moment.now, moment.time)
"""
    members = {
        "decent.schedule.base:View.times": "scaled",
        "decent.schedule.base:Moment.now": "time",
    }
    printed, warnings = run(program, MEMBERS=members)
    assert printed == ["True True", "3.0 3.0"]
    assert warnings == [
        "View.times is now View.scaled",
        "Moment.now is now Moment.time",
    ]


ARGUMENTS = {
    "decent.topology.families:family(kind)": "name",
    "decent.schedule.base:View.scaled(by)": "factor",
    "decent.topology.graph:Topology.from_edges(weights)": "rates",
    "decent.schedule.kinds:OnePeer(often)": "every",
}


def test_old_arguments_are_taken_as_the_new_ones() -> None:
    program = """
from decent.schedule import OnePeer, View, get
from decent.topology import Topology, family
ring = family(kind="ring", n=4)
view = View.of(ring, 0, seed=0)
print(ring == family("ring", 4), view.scaled(by=2.0) == view.scaled(2.0))
edges = [(0, 1), (1, 2)]
print(Topology.from_edges(3, edges, weights=[1, 2]) == Topology.from_edges(3, edges, [1, 2]))
print(OnePeer(often=0.5) == OnePeer(0.5) == get("one_peer", often=0.5))
try:
    family(kind="ring", name="ring", n=4)
except TypeError:
    print("refused")
"""
    printed, warnings = run(program, ARGUMENTS=ARGUMENTS)
    assert printed == ["True True", "True", "True", "refused"]
    assert len(warnings) == len(ARGUMENTS)
    assert warnings[0] == "family(kind=…) is now family(name=…)"


def test_a_warning_names_the_line_that_uses_the_old_name() -> None:
    program = "import warnings\nwarnings.showwarning = lambda *seen, **_: print(seen[1:4])\n"
    program += "import decent.topology\ndecent.topology.ring"
    printed, _ = run(program, NAMES={"decent.topology:ring": "decent.topology:family"})
    assert printed == ["(<class 'FutureWarning'>, '<string>', 11)"]


@pytest.fixture
def commands(monkeypatch: pytest.MonkeyPatch) -> click.Group:
    """A command line with old flags and commands; `run` prints what it is given."""

    @click.command()
    @click.option("--size", type=int)
    @click.option("--name", multiple=True)
    @click.option("--loud/--quiet", default=True)
    def run(**given: Any) -> None:
        click.echo(sorted(given.items()))

    flags = {
        "run --big": "--size 100 --quiet",
        "run --length N": "--size N",
        "run --label L": "--name L",
        "run --team T": "--name team:T",
        "run --fast": "",
        "run --port P": "",
    }
    monkeypatch.setattr(aliases, "FLAGS", flags)
    monkeypatch.setattr(aliases, "COMMANDS", {"group go": "run"})
    monkeypatch.setattr(renamed, "warned", set())
    main = click.Group("main", commands=[run, click.Group("group")])
    old_commands.add(main)
    return main


@pytest.mark.parametrize(
    ("old", "new", "warning"),
    [
        ("run --big", "run --size 100 --quiet", "--big is now --size 100 --quiet"),
        ("run --length 3", "run --size 3", "--length N is now --size N"),
        ("run --label=a --label b", "run --name a --name b", "--label L is now --name L"),
        ("run --team a --name b", "run --name b --name team:a", "--team T is now --name team:T"),
        ("run --fast", "run", "--fast no longer has any effect"),
        ("run --port 80", "run", "--port P no longer has any effect"),
        ("group go --size 3", "run --size 3", "decent group go is now decent run"),
    ],
)
def test_old_flags_and_commands_do_the_same(
    commands: click.Group, old: str, new: str, warning: str
) -> None:
    invoke = runner().invoke
    first, again, today = (invoke(commands, each.split()) for each in (old, old, new))
    assert (first.exit_code, first.stdout) == (again.exit_code, again.stdout) == (0, today.stdout)
    assert (again.stderr, today.stderr) == ("", "")
    assert first.stderr == f"decent: warning: {warning}\n"


def test_values_of_old_flags_are_checked_like_those_of_the_new(commands: click.Group) -> None:
    assert runner().invoke(commands, ["run", "--length", "long"]).exit_code == 2


def test_help_does_not_show_old_flags_and_commands(commands: click.Group) -> None:
    for arguments in (["run", "--help"], ["group", "--help"]):
        text = runner().invoke(commands, arguments).stdout
        assert "--length" not in text
        assert " go" not in text


@pytest.mark.parametrize(
    ("old", "new", "warning"),
    [
        ("audit .", "report . --audit", "audit is now decent report --audit"),
        ("bench exchange --peer x", "dev bench exchange --peer x", "bench is now decent dev bench"),
        ("chaos digts", "dev chaos digts", "chaos is now decent dev chaos"),
        ("doctor digts", "plan digts --check", "doctor is now decent plan --check"),
        ("replay .", "dev replay .", "replay is now decent dev replay"),
        ("reproduce --list", "dev reproduce --list", "reproduce is now decent dev reproduce"),
        ("sample .", "experts sample .", "sample is now decent experts sample"),
        ("serve . --expert 0", "experts serve . --expert 0", "serve is now decent experts serve"),
        ("testbed rnig", "dev testbed rnig", "testbed is now decent dev testbed"),
        ("trace . -o t", "report . --trace t", "trace is now decent report --trace FILE"),
    ],
)
def test_commands_that_moved_do_the_same(
    old: str, new: str, warning: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(renamed, "warned", set())
    before, today = (runner().invoke(main, each.split()) for each in (old, new))
    assert (before.exit_code, before.stdout) == (today.exit_code, today.stdout)
    first, *rest = before.stderr.splitlines()
    assert first == f"decent: warning: decent {warning}"
    assert rest[-1:] == today.stderr.splitlines()[-1:]  # a usage error also shows the command


def test_the_shell_completes_the_present_commands() -> None:
    def offered(*before: str) -> set[str]:
        complete = ShellComplete(main, {}, "decent", "_DECENT_COMPLETE")
        return {each.value for each in complete.get_completions([*before], "")}

    assert {"dev", "report", "experts"} <= offered()
    assert not offered() & {*aliases.COMMANDS}
    assert {"replay", "bench"} <= offered("dev")
    assert {"sample", "serve"} <= offered("experts")


def test_every_alias_leads_to_something_that_exists() -> None:
    """Also to something that is no alias itself: that would warn about a name nobody used."""
    program = """
import warnings
from importlib import import_module
warnings.simplefilter("error")
for module in aliases.MODULES.values():
    import_module(module)
for name in aliases.NAMES.values():
    module, _, name = name.partition(":")
    getattr(import_module(module), name)
for old, new in aliases.MEMBERS.items():
    module, _, member = old.partition(":")
    owner = getattr(import_module(module), member.partition(".")[0])
    assert hasattr(owner, new) or new in owner.__init__.__code__.co_names, old
for old in aliases.ARGUMENTS:
    import_module(old.partition(":")[0])
"""
    assert run(program) == ([], [])


def test_limits_still_take_and_show_the_rules_that_were_their_fields() -> None:
    renamed.warned.clear()
    with pytest.warns(FutureWarning, match=r"is now Limits\(rules=Rules\(\w+=…\)\)"):
        limits = replace(Limits(8, screens=False), probes=False, dead_s=1.0)
    assert limits == Limits(8, dead_s=1.0, rules=Rules(screens=False, probes=False))
    with pytest.warns(FutureWarning, match=r"Limits\.rules\.screens"):
        assert not limits.screens
    with pytest.raises(TypeError, match="no_such_rule"):
        Limits(no_such_rule=True)
