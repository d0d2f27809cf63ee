"""The summary of a method whose steps do not wait gives the true number of its means."""

import json
from pathlib import Path

import pytest
from cli.conftest import decent

from decent.observe.terminal.account import describe_account


@pytest.mark.parametrize("is_slow", [False, True])
def test_skipped_means_are_named(tmp_path: Path, is_slow: bool) -> None:
    settings = (
        "steps=80",
        "simulation.step_s=0.1",
        f"simulation.bandwidth_mbps={0.02 if is_slow else 100}",
    )
    words = ["-n", "2", "--averaging", "local-sgd", "-o", tmp_path / "run", "--json"]
    done = decent("simulate", "digits", *words, *(f"--set={each}" for each in settings))
    summary = json.loads(done.stdout)
    means = max(each["exchanges"]["means"] for each in summary["workers"])
    assert f"{means} completed, 8 scheduled" in describe_account(summary)
    assert (means < 6) == is_slow
    assert any("--method local_sgd" in each for each in summary["notices"]) == is_slow
