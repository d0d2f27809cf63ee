"""The script of the README trains a good model on all its data."""

from __future__ import annotations

from pathlib import Path

import pytest

import decent

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "train.py"


@pytest.mark.real
def test_the_plain_loop(tmp_path: Path) -> None:
    result = decent.run(str(SCRIPT), workers=2, out=tmp_path / "run")
    assert result.ok, result.summary["faults"]
    assert result.summary["merged"]["accuracy"] > 0.85
    assert result.summary["data_seen"] == 1
