"""The race scales its jobs, reuses only the right results, and compares contenders correctly."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from race import checkout, script, standings
from race.cells import Cell, Settings, Trial, count_parameters
from race.command import RACE, SETTINGS
from race.contest import Contest
from race.ledger import STORED, Ledger, NotMeasured
from race.losses import descend, share_of_steps
from race.ranks import Ranks

SCALED = [cell for cell in SETTINGS.cells() if cell.job.original]


def test_the_parameters_are_counted_as_in_the_script() -> None:
    small = SETTINGS.models["small"]
    model = script.make_model(small.width, small.depth)
    assert count_parameters(small) == sum(each.numel() for each in model.parameters())


@pytest.mark.parametrize("cell", SCALED, ids=str)
def test_a_scaled_link_carries_the_same_bits_per_parameter_and_step(cell: Cell) -> None:
    original = cell.job.original
    link = cell.emulated_link
    bits = link.mbps * cell.step_s / count_parameters(cell.model)
    assert bits == pytest.approx(cell.link.mbps * original.step_s / original.parameters, rel=0.01)
    steps = link.round_trip_s / cell.step_s
    assert steps == pytest.approx(cell.link.round_trip_s / original.step_s, rel=0.01)


@pytest.mark.parametrize(("loss", "share"), [(2, 1), (2.5, 0.5**0.5), (5, 0.125), (1, 2)])
def test_a_loss_is_worth_a_share_of_the_steps(loss: float, share: float) -> None:
    assert share_of_steps({0.25: 4, 0.5: 3, 1: 2}, loss) == pytest.approx(share)


@pytest.mark.parametrize("best", [0.125, 1, 8])
def test_the_search_finds_the_best_learning_rate(best: float) -> None:
    assert descend(lambda lr: abs(lr - best), 1) == best


def test_a_run_is_repeated_only_on_request(tmp_path: Path) -> None:
    path = tmp_path / "runs.jsonl"
    with pytest.raises(NotMeasured):
        Ledger(path).get("times", "a", dict)
    assert Ledger(path, ("times",)).get("times", "a", lambda: {"s": 1}) == {"s": 1}
    assert Ledger(path, ("times",)).get("times", "a", lambda: {"s": 2}) == {"s": 1}
    again = Ledger(path, ("times",), again="times")
    assert again.get("times", "a", lambda: {"s": 3}) == {"s": 3}
    assert again.get("times", "a", lambda: {"s": 4}) == {"s": 3}


def test_changed_code_has_another_digest(tmp_path: Path) -> None:
    (tmp_path / "decent").mkdir()
    (tmp_path / "decent/a.py").write_text("a = 1")
    before = checkout.digest_code(tmp_path)
    (tmp_path / "decent/a.py").write_text("a = 2")
    assert checkout.digest_code(tmp_path) != before


def test_other_code_gets_the_stored_rivals_and_no_result_of_decent() -> None:
    figures = standings.collect(SETTINGS, STORED, ["other"])
    assert figures["least lead"]["all"] is None
    for cell in figures["cells"].values():
        assert "decent" not in cell
        assert {"ddp", "fp16", "powersgd", "local"} <= cell.keys()


def test_the_short_form_has_the_rivals_of_the_full_race() -> None:
    short = standings.collect(msgspec.convert(RACE.settings(fast=True), Settings), STORED, [])
    [(name, cell)] = short["cells"].items()
    full = standings.collect(SETTINGS, STORED, [])["cells"][name]
    for rival in ("powersgd", "local"):
        assert cell[rival]["setting"] == full[rival]["setting"]
    assert "PowerSGD" in [row["contender"] for row in short["table"]]


def test_no_rival_is_held_back_by_the_end_of_its_grid() -> None:
    contest = Contest(SETTINGS, Ledger(STORED), Ranks())
    for cell in SETTINGS.cells():
        assert contest.tune(cell, "powersgd") < max(cell.model.ranks)
        period = contest.tune(cell, "local")
        assert period == 1 or period > min(cell.model.periods)


@pytest.mark.long
@pytest.mark.real
def test_workers_do_not_start_if_their_costs_cannot_be_scaled() -> None:
    environment = os.environ | {"PYTHONPATH": str(RACE.folder / "startup"), "RACE_SCALE": "2"}
    environment["RACE_COSTS"] = json.dumps([1e-9] * 100)
    done = subprocess.run([sys.executable, "-c", ""], env=environment, capture_output=True)
    assert done.returncode
    assert b"cannot scale the costs" in done.stderr


@pytest.mark.long
@pytest.mark.real
def test_the_losses_that_rivals_share_are_equal() -> None:
    def loss(contender: str, machines: int) -> float:
        return ranks.run(Trial(16, 1, 10, 0.01, 0, contender, machines, setting=1))[0]["loss"]

    with Ranks() as ranks:
        alone = loss("alone", 1)
        low_rank = loss("powersgd", 1)
        assert low_rank != pytest.approx(alone, abs=1e-2)
        assert loss("ddp", 2) == pytest.approx(alone, abs=1e-3)
        assert loss("fp16", 2) == pytest.approx(alone, abs=1e-3)
        assert loss("powersgd", 2) == pytest.approx(low_rank, abs=1e-3)
