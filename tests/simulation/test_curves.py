"""All simulators record the same curve, and measuring it does not change the training."""

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

import pytest
import torch
from torch import nn

from decent.config import load
from decent.files import journal
from decent.files.records import Outcome
from decent.learning import curve_budget
from decent.schedule import Contact, View
from decent.simulation import simulate
from decent.simulation.network_run import NetworkRun
from decent.tasks.classification import Digits


@pytest.mark.parametrize(
    "setting",
    ["method=network", "method=ideal", "method=dpsgd", "method=diloco", "method=all_reduce"],
)
def test_curves_have_the_loss_and_measures(setting: str) -> None:
    config = load("digits", ["workers=3", "steps=20", "simulation.records=5", setting])
    outcome = simulate(config, None)
    curve = outcome["curve"]
    assert len(curve) > 4
    for point in curve:
        assert {"consensus", "merged_accuracy", "merged_loss"} <= point.keys()
    assert all(point["loss"] > 0 for point in curve[1:])
    assert curve[-1]["loss"] < curve[1]["loss"]
    assert curve[-1]["merged_accuracy"] == pytest.approx(outcome["merged"]["accuracy"], abs=0.01)
    assert curve[0]["virtual_seconds"] == 0
    assert all("local_accuracy" in point and "real_seconds" not in point for point in curve)


def run(words: str, out: Path | None = None, task: str = "digits") -> Outcome:
    return simulate(load(task, ["workers=4", "steps=20", *words.split()]), out)


def test_a_network_curve_is_spread_evenly_and_ends_before_the_merge(tmp_path: Path) -> None:
    outcome = run("topology.rate=1 work.shared=false simulation.step_spread=0.5", tmp_path)
    curve = outcome["curve"]
    assert [*journal.read(tmp_path / "curve.jsonl", "curve")] == curve
    assert [point["gradients"] for point in curve] == [*range(0, 21, 2)]
    assert curve[0]["bytes"] == 0
    sent = fmean(each["stats"]["bytes_sent"] for each in outcome["results"])
    assert 0 < curve[-1]["bytes"] < sent
    assert 0 < curve[-1]["virtual_seconds"] < outcome["virtual_s"]
    assert curve[-1]["consensus"] > 0


def between_the_ends(view: View) -> Iterator[Contact]:
    """Exchange from the second step on: before, a worker does not know how long a step takes."""
    peers = sorted(view.rates)
    for turn in range(12):
        yield 1.13 + 0.17 * view.worker + 1.41 * turn, peers[turn % len(peers)]


@pytest.mark.long(unless=["gossip-ridge"])
@pytest.mark.parametrize("task", ["digits", "ridge"])
@pytest.mark.parametrize("dynamics", ["gossip", "a2cid2"])
def test_network_without_delays_and_ideal_end_at_the_same_point(task: str, dynamics: str) -> None:
    words = (
        f"dynamics={dynamics} topology=ring topology.rate=1 work.shared=false simulation.records=4 "
        "simulation.latency_s=0 simulation.gradients=paced simulation.step_jitter=0 "
        f"simulation.momentum=nominal schedule={__name__}:between_the_ends"
    )
    network = run(f"{words} method=network", task=task)["curve"][-1]
    ideal = run(f"{words} method=ideal", task=task)["curve"][-1]
    if task == "ridge":  # whose exact gradients come without a loss
        del network["loss"]
    assert network["exchanges"] > 20
    assert network == pytest.approx(ideal, rel=1e-4)


class Careless(Digits):
    """Has dropout and norm statistics. Its test draws random numbers and changes the mode."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Dropout(), nn.Linear(64, 10))

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        torch.rand(1)
        return super().evaluate(model.eval())


@pytest.mark.long(unless=["averaging=diloco"])
@pytest.mark.parametrize(
    "words", ["averaging=all", "averaging=gossip", "averaging=diloco", "topology.rate=1"]
)
def test_measuring_changes_no_bit_of_a_network_run(words: str) -> None:
    words += f" task={__name__}:Careless"
    often, seldom = (run(f"{words} simulation.records={count}") for count in (17, 1))
    assert (len(often["curve"]), len(seldom["curve"])) == (18, 2)
    for key in ("results", "merged", "virtual_s"):
        assert often[key] == seldom[key]
    assert often["curve"][-1] == seldom["curve"][-1]


def test_slow_measuring_leaves_start_and_end_unless_a_number_is_given(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(curve_budget, "FREE_S", 0.0)
    monkeypatch.setattr(curve_budget, "SHARE", 0.0)
    start, end = run("")["curve"]
    assert start["merged_accuracy"] < end["merged_accuracy"]
    assert "local_accuracy" in end
    assert len(run("simulation.records=5")["curve"]) == 6


def test_the_curve_ends_although_the_slowest_worker_fails() -> None:
    settings = ["workers=4", "steps=20", "topology.rate=1", "work.shared=false"]
    simulation = NetworkRun(load("digits", settings), None)
    simulation.cluster.durations.slowdown[0] = 100.0
    simulation.cluster.at(5.0, lambda: simulation.cluster.kill(0))
    simulation.run(lambda statuses: None)
    outcome = simulation.finish(interrupted=False)
    assert outcome["merged_among"] == [1, 2, 3]
    assert len(outcome["curve"]) == 11
    assert outcome["curve"][-1]["virtual_seconds"] == 5.0
