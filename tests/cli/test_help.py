"""Help comes at once: no command's help imports what only running it needs."""

from __future__ import annotations

import pytest

from cli.conftest import process
from decent.version import VERSION

HEAVY = {"torch", "sklearn", "zmq", "networkx", "numpy", "rich", "msgspec", "cvxpy", "scipy"}
COMMANDS = (
    [],
    ["launch"],
    ["simulate"],
    ["topology"],
    ["topology", "show"],
    ["topology", "optimize"],
    ["merge"],
    ["tasks"],
    ["report"],
    ["experts"],
    ["experts", "serve"],
    ["dev", "bench"],
)


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_help_imports_nothing_heavy(command: list[str]) -> None:
    done = process(*command, "--help", options=("-X", "importtime"))
    assert done.returncode == 0
    assert done.stdout.startswith("Usage: decent")
    imported = {line.rpartition("|")[2].strip().split(".")[0] for line in done.stderr.splitlines()}
    assert "click" in imported
    assert not imported & HEAVY


def test_version() -> None:
    assert process("--version").stdout == f"decent, version {VERSION}\n"


def test_the_commands_are_listed() -> None:
    text = process("-h").stdout
    for name in ("launch", "simulate", "topology", "merge", "tasks"):
        assert f"  {name} " in text
