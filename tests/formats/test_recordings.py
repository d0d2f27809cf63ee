"""A run that an earlier release has recorded can be repeated, although its messages differ."""

from __future__ import annotations

import shutil
from pathlib import Path

from cli.conftest import decent

RECORDED = Path(__file__).parent / "3ad193f/recorded-run"


def test_a_recording_of_format_2_is_repeated(tmp_path: Path) -> None:
    run = shutil.copytree(RECORDED, tmp_path / "run")
    done = decent("dev", "replay", run)
    assert done.exit_code == 0, done.stderr


def test_another_model_than_the_recorded_one_is_noticed(tmp_path: Path) -> None:
    run = shutil.copytree(RECORDED, tmp_path / "run")
    for name in ("model.safetensors", "model.safetensors.xxh3"):
        shutil.copy(run / "workers/1" / name, run / "workers/0" / name)
    assert decent("dev", "replay", run).exit_code == 1
