"""Simulations with the default averaging, means over all workers."""

from pathlib import Path

import pytest

import decent
from decent.files.records import Summary


def simulate(folder: Path, words: str, compare: bool = False) -> Summary:
    settings = ["steps=60", "task.hidden=8", "simulation.records=1", *words.split()]
    return decent.run(None, folder, settings=settings, simulate=True, compare=compare).summary


@pytest.mark.parametrize("method", ["network", "ideal"])
def test_the_summary_names_the_means_and_has_no_warning(tmp_path: Path, method: str) -> None:
    summary = simulate(tmp_path, f"workers=2 averaging=all method={method}")
    names = [summary[key] for key in ("averaging", "method", "schedule", "dynamics")]
    how = ["continuous", "gossip"] if method == "network" else ["everyone", "diloco"]
    assert names == ["all", method, *how]
    assert summary["workers"][0]["exchanges"]["means"] >= 5
    assert summary["notices"] == []


def test_one_worker_makes_no_outer_steps_as_in_a_real_run(tmp_path: Path) -> None:
    alone = simulate(tmp_path / "default", "workers=1")
    assert alone["merged"] == simulate(tmp_path / "plain", "workers=1 dynamics=gossip")["merged"]
    assert alone["notices"] == []


def test_the_comparison_without_exchanges_has_no_outer_steps(tmp_path: Path) -> None:
    compared = simulate(tmp_path / "default", "workers=2 averaging=all", compare=True)["compare"]
    isolated = simulate(tmp_path / "plain", "workers=2 schedule=never dynamics=gossip")
    assert compared["isolated"]["merged"] == isolated["merged"]
