"""The pages name only commands that `python -m experiments` has."""

import re
import shlex

import pytest
from click.testing import CliRunner

from experiments.__main__ import main
from experiments.tools.reproduce.experiment import HOME, experiments

PAGES = [
    *HOME.rglob("README.md"),
    *HOME.parent.glob("docs/*.md"),
    *HOME.parent.glob("docs/*/*.txt"),
]
COMMANDS = {
    found.strip()
    for page in PAGES
    for found in re.findall(r"python -m experiments ([^`#\n]+)", page.read_text())
}


def test_pages_name_each_command() -> None:
    assert {command.split()[0] for command in COMMANDS} == main.commands.keys()


@pytest.mark.parametrize("command", sorted(COMMANDS))
def test_a_command_and_its_options_exist(command: str) -> None:
    words = shlex.split(command.partition(" -- ")[0])
    done = CliRunner().invoke(main, [*words, "--help"])
    assert done.exit_code == 0, done.output


def test_the_experiments_that_pages_name_exist() -> None:
    named = set(re.findall(r"^reproduce (\w[\w-]*)(?: |$)", "\n".join(COMMANDS), re.M))
    assert "dadao-star" in named
    assert named <= {each.name for each in experiments()}
