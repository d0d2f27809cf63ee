"""The real runs of `make test`: few, one at a time, and each checks much.

They use the default way to average and the default time-outs, unless their subject is another. A
fault happens at a step, and what a test asserts holds at any timing, also on a busy machine.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("real.runs")

from real.runs import Project  # noqa: E402


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    """A folder for scripts and their runs. When the test is over, no process may be left."""
    made = Project(tmp_path)
    yield made
    made.close()
