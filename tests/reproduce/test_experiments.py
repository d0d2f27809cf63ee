"""Every experiment is complete: description, settings, expectations, and the results it shows."""

import json
import re
import runpy
from pathlib import Path

import pytest
from searches import descend

from experiments.tools.reproduce.experiment import HOME, Experiment, experiments, find_experiment
from experiments.tools.reproduce.provenance import KeptResults
from experiments.tools.reproduce.run import readme_with

EXPERIMENTS = experiments()


@pytest.mark.parametrize("experiment", EXPERIMENTS, ids=lambda each: each.name)
def test_experiments_are_complete(experiment: Experiment) -> None:
    assert experiment.describe().claim.endswith(".")
    assert experiment.settings(fast=True) != experiment.settings(fast=False)
    assert experiment.checks()
    assert callable(experiment.function("measure"))
    assert callable(experiment.function("plot"))


@pytest.mark.parametrize("experiment", EXPERIMENTS, ids=lambda each: each.name)
def test_the_page_shows_a_full_run_with_its_commit_and_misses(experiment: Experiment) -> None:
    """Stored figures are of earlier code, so whether they meet their aims proves nothing here."""
    kept = json.loads((experiment.results / "figures.json").read_text())
    assert kept["fast"] is False
    assert kept["settings"] == experiment.settings(fast=False)
    assert re.match("[0-9a-f]{8}", kept["code"]["commit"])
    assert readme_with(experiment, kept) == experiment.readme.read_text()


@pytest.mark.parametrize("experiment", EXPERIMENTS, ids=lambda each: each.name)
def test_the_page_shows_every_plot(experiment: Experiment) -> None:
    shown = set(re.findall(r"!\[[^\]]*\]\(([^)]+)\)", experiment.readme.read_text()))
    drawn = {*experiment.results.glob("*.svg"), *experiment.results.glob("*.png")}
    assert drawn
    paths = {experiment.folder / name for name in shown}
    assert {path for path in paths if path.parent == experiment.results} == drawn


def test_each_folder_is_in_the_list() -> None:
    listed = re.findall(r"\(([\w-]+)/README.md\)", (HOME / "README.md").read_text())
    assert set(listed) == {path.parent.name for path in HOME.glob("*/README.md")}
    assert {each.folder.name for each in EXPERIMENTS} <= set(listed)


def test_a_part_is_found_by_its_name() -> None:
    assert find_experiment("dadao-star") == Experiment(HOME / "dadao", "dadao_star")


def test_a_missed_aim_is_shown_below_the_table() -> None:
    stored = {"code": {"commit": "0123abcd"}, "figures": {"longest time": 0.99}}
    page = readme_with(Experiment(HOME / "jobs"), stored)
    assert re.search(r"0123abcd.\s+\*\*Missed:.*: 0.99, expected ≤ 0.85", page)


def test_jobs_use_no_run_of_other_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from jobs import contest

    losses = iter([1, 2])
    monkeypatch.setattr(contest, "execute", lambda *_: {"loss": next(losses)})
    kept = KeptResults(tmp_path / "runs.jsonl")
    run = contest.Run(None, "default")
    assert [contest.Contest(kept, 0, code).together(run)["loss"] for code in "aab"] == [1, 1, 2]


def test_each_job_has_stored_settings_for_both_forms_of_diloco() -> None:
    from jobs.experiment import with_tuned_diloco
    from jobs.runs import DILOCOS, Run

    for name in Experiment(HOME / "jobs").settings(fast=False)["jobs"]:
        for form in DILOCOS:
            assert with_tuned_diloco(Run(None, form), name).outer_lr > 0


@pytest.mark.parametrize("best", [0.125, 1, 8])
def test_the_search_finds_the_best_learning_rate(best: float) -> None:
    assert descend(lambda lr: abs(lr - best), 1) == best


def test_the_swarm_experiment_sees_a_small_run_heal() -> None:
    row = runpy.run_path(str(HOME / "swarm/large.py"))["lose_many"](10)
    assert 1 <= row["healed after, dead_s"] < 2
    assert 0 < row["control, kB/s"] < 20
