"""The benchmark for GPUs: its time limits and counters, and that each part runs on a CPU."""

import json
from pathlib import Path

import psutil
import pytest

from decent.errors import ConfigError
from experiments.tools.bench.gpu import bench_gpu, count_exchanges
from experiments.tools.bench.gpu.parts import PARTS
from experiments.tools.bench.gpu.runs import Command, read_figures

HANGS = """
import subprocess, time
print(subprocess.Popen(["sleep", "600"], start_new_session=True).pid)
time.sleep(600)
"""


def test_a_command_that_hangs_is_killed_with_its_descendants(tmp_path: Path) -> None:
    with Command(["-c", HANGS], tmp_path, "hangs", limit_s=60) as command:
        assert command.wait(until=lambda: command.output.endswith("\n")) is None
        child = psutil.Process(int(command.output))
    child.wait(timeout=60)
    assert not child.is_running()


def test_a_command_has_a_time_limit(tmp_path: Path) -> None:
    command = Command(["-c", "import time; time.sleep(600)"], tmp_path, "sleeps", limit_s=0.1)
    with command, pytest.raises(TimeoutError):
        command.wait()


def test_later_figures_replace_earlier_ones_and_half_a_line_does_not_count() -> None:
    output = 'figures {"a": 1, "b": 2}\nother words\nfigures {"a": 3}\nfigures {"b": 4'
    assert read_figures(output) == {"a": 3, "b": 2}


def test_exchanges_count_for_each_step_and_parameter() -> None:
    stats = {"means": 5, "completed": 20, "values_sent": 400, "factored_values": 100}
    result = {"own_steps": 10, "parameters": 80, "stats": stats | {"bytes_sent": 100}}
    assert [*count_exchanges(result).values()] == [10, 0.5, 2, 0.5, 0.125, 1]


def test_workers_have_to_divide_the_batch() -> None:
    with pytest.raises(ConfigError, match="3 workers cannot divide"):
        bench_gpu(["alone"], workers=3)


@pytest.mark.real
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_each_part_gives_a_row(tmp_path: Path) -> None:
    out = tmp_path / "gpu.json"
    rows = bench_gpu([*PARTS], workers=2, patience=3, tiny=True, out=out)
    assert json.loads(out.read_text())["rows"] == rows
    assert [(row["part"], row["outcome"]) for row in rows] == [(name, "ok") for name in PARTS]
    for row in rows:
        way = PARTS[row["part"]].way
        if way == "idle peer":
            assert row["training share"] > 0
        else:
            assert row["held-out loss"] == pytest.approx(rows[0]["held-out loss"], rel=0.1)
        if way in ("decent", "idle peer"):
            assert row["bits sent/value/step"] > 0
