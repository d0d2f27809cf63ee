"""A command skips Python's last collection of garbage, unless a user's code may need it."""

from pathlib import Path

import pytest

from cli.conftest import process

LEAVES_A_FILE_OPEN = """
log = open("log.txt", "w")
log.write("kept")


def method():
    raise SystemExit
"""


@pytest.mark.parametrize("reference", ["own.py:method", "own:method"])
def test_a_file_that_a_user_left_open_is_written(here: Path, reference: str) -> None:
    Path("own.py").write_text(LEAVES_A_FILE_OPEN)
    process("merge", "a", "b", "-o", "c", "--method", reference)
    assert Path("log.txt").read_text() == "kept"
