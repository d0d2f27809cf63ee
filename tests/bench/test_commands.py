"""The benchmark of whole commands: its clock, and that each part runs."""

import sys
from pathlib import Path

import pytest

from decent.errors import RuntimeFault
from experiments.tools.bench.commands import bench_commands, processor_seconds
from experiments.tools.bench.commands.parts import FLOOR, PARTS

ORPHAN = """
import os, time
if not os.fork():
    os.closerange(0, 3)
    while time.process_time() < 0.5:
        pass
"""


def test_an_orphan_counts_and_sleep_does_not(tmp_path: Path) -> None:
    assert processor_seconds([sys.executable, "-c", ORPHAN], tmp_path) >= 0.5
    assert processor_seconds(["sleep", "0.5"], tmp_path) < 0.25


def test_a_failed_command_has_no_time(tmp_path: Path) -> None:
    with pytest.raises(RuntimeFault, match="the cause"):
        processor_seconds([sys.executable, "-c", "exit('the cause')"], tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("part", PARTS)
def test_a_part_compares_decent_with_its_floor(part: str) -> None:
    rows = {row["way"]: row for row in bench_commands([part], [1])}
    assert rows[FLOOR]["×1: ratio"] == 1
    assert rows["shell"]["×1: seconds"] > 0
