"""Help comes at once: no command's help imports what only running it needs."""

import re
import subprocess
import sys

from cli.conftest import decent
from decent.cli import main
from decent.cli.launch import FIRST_IN_HELP
from decent.version import VERSION

HEAVY = {"torch", "sklearn", "zmq", "networkx", "numpy", "rich", "msgspec", "cvxpy", "scipy"}
SHOW_ALL_HELP = """
import sys
import click
import decent.cli

def show(command, parent):
    context = click.Context(command, parent, info_name=command.name)
    assert command.get_help(context).startswith("Usage: ")
    for inner in getattr(command, "commands", {}).values():
        show(inner, context)

show(decent.cli.main, None)
print(*{name.partition(".")[0] for name in sys.modules})
"""


def test_help_imports_nothing_heavy() -> None:
    imported = subprocess.check_output([sys.executable, "-c", SHOW_ALL_HELP], text=True).split()
    assert "click" in imported
    assert not HEAVY.intersection(imported)


def test_version() -> None:
    assert decent("--version").stdout == f"decent, version {VERSION}\n"


def test_the_commands_are_listed() -> None:
    text = decent("-h").stdout
    assert text.startswith("Usage: decent")
    for name in main.commands:
        assert len(re.findall(rf"(?m)^  {name} +[A-Z]", text)) == 1
    assert re.search(r"\nTrain with other people:\n  invite ", text)
    assert max(map(len, text.splitlines())) <= 80


def test_the_first_examples_show_the_main_uses() -> None:
    text = decent("-h").stdout
    for words in ("launch --invite", "--private", "simulate -n 3 train.py"):
        assert words in text


def test_launch_lists_the_common_options_first() -> None:
    listed = re.findall(r"(?m)^  (-[-\w]+)", decent("launch", "-h").stdout)
    assert listed[: len(FIRST_IN_HELP)] == [*FIRST_IN_HELP]
