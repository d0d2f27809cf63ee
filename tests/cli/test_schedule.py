"""`decent plan`: what a run will send, and when."""

import json
from pathlib import Path

import pytest

from cli.conftest import decent


def test_a_schedule_is_shown_before_it_runs() -> None:
    late = ("plan", "digits", "--set", "schedule.intensity=late")
    shown = decent(*late)
    assert shown.exit_code == 0, shown.stderr
    assert "rates are for 40" in shown.stdout
    sent = json.loads(decent(*late, "--json").stdout)["models_sent"]
    assert sent[-1] > 5 > sent[0]


def test_a_mean_costs_what_a_tree_sends() -> None:
    words = ("plan", "digits", "-n", "16", "--json")
    means = decent(*words, "--set", "schedule=everyone", "--set", "schedule.every=50")
    assert sum(json.loads(means.stdout)["models_sent"]) == pytest.approx(19 * 1.875)


@pytest.mark.real
def test_a_script_is_run_to_measure_its_steps(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import time, torch, decent\n"
        "model = torch.nn.Linear(1000, 100)\n"
        "gossip = decent.Gossip(model, torch.optim.SGD(model.parameters(), lr=0.1), steps=5000)\n"
        "while True:\n"
        "    time.sleep(0.1)\n"
        "    gossip.step()\n"
    )
    words = ("plan", script, "-n", "4", "--link", "bandwidth=1Mbit", "--json")
    found = json.loads(decent(*words).stdout)
    assert (found["parameters"], found["steps"]) == (100_100, 5000)
    assert found["step_s"] == pytest.approx(0.1, rel=0.5)
    assert found["continuous"]["bits"] == pytest.approx(3e6 * found["step_s"] / 100_100, rel=0.1)


@pytest.mark.parametrize(
    ("uplink", "verdict"),
    [("1Mbit", "fast enough"), ("3kbit", "will help less"), ("100bit", "will hardly help")],
)
def test_a_plan_says_whether_more_machines_help(uplink: str, verdict: str) -> None:
    """The model has 9,610 parameters."""
    shown = decent("plan", "-n", "4", "--step", "1", "--set", f"exchange.bandwidth={uplink}")
    assert shown.exit_code == 0, shown.stderr
    assert verdict in " ".join(shown.stdout.split())


def test_means_at_intervals_come_less_often_on_slow_links() -> None:
    words = ("plan", "means", "-n", "4", "--step", "0.01", "--link", "bandwidth=1Mbit", "--json")
    means = json.loads(decent(*words).stdout)["means"]
    assert means["every"] > means["asked"] == 10


@pytest.mark.real
def test_a_script_without_steps_cannot_be_measured(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("print('hello')")
    refused = decent("plan", script)
    assert refused.exit_code == 2
    assert "gossip.step()" in refused.stderr


def test_invalid_schedules_are_refused() -> None:
    odd = decent("plan", "digits", "--set", "schedule.intensity=soon")
    assert (odd.exit_code, "intensity 'soon'" in odd.stderr) == (2, True)
