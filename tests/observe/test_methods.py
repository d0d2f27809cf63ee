"""How the first line and the summary of a run show a named method."""

from typing import Any

import pytest

from decent import config as configs
from decent.observe import summarise
from decent.observe.console import make_console
from decent.observe.method import describe_method, planned_method
from decent.observe.result_tables import headline, render_results
from decent.simulation import simulate
from observe.outcomes import outcome

NAMES = {
    "averaging=gossip": "gossip in one bit",
    "averaging=gossip dynamics=a2cid2 schedule=window": "gossip in one bit (a2cid2, window)",
    "averaging=local-sgd": "local SGD, every 10 steps",
    "averaging=local-sgd schedule.every=1": "local SGD, every step",
    "averaging=diloco schedule.every=50": "DiLoCo, every 50 steps",
    "averaging=once": "rare gossip and one final merge",
}


def summary_of(words: str, ended: Any) -> Any:
    config = configs.load(None, words.split())
    return summarise(config, config.make_topology(), ended)


@pytest.mark.parametrize(("words", "name"), NAMES.items())
def test_the_first_line_and_the_summary_name_the_method(words: str, name: str) -> None:
    assert describe_method(planned_method(configs.load(None, words.split()))) == name
    summary = summary_of(words, outcome())
    assert name in headline(summary)
    console = make_console(width=120)
    with console.capture() as shown:
        console.print(render_results(summary))
    assert f"digits · {name} · " in shown.get()
    assert "skipped" not in shown.get()


def test_the_rate_of_gossip_in_one_bit_is_only_an_upper_bound() -> None:
    assert summary_of("averaging=pairs topology.rate=4", outcome())["notices"]
    summary = summary_of("averaging=gossip", outcome())
    assert summary["notices"] == []
    assert "per step" not in headline(summary)


def test_steps_that_slow_workers_skip_are_not_taken_for_missing_exchanges() -> None:
    words = "averaging=once workers=4 steps=200 topology.rate=1 simulation.step_spread=1"
    ended = simulate(configs.load("digits", [*words.split(), "task.hidden=4"]))
    assert min(each["own_steps"] for each in ended["results"]) < 100
    assert summary_of(words, ended)["notices"] == []


@pytest.mark.long(unless=["averaging=once topology.models=2-a higher topology.rate"])
@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("averaging=gossip", ""),
        ("averaging=gossip simulation.bandwidth_mbps=0.003 simulation.step_s=0.01", "faster links"),
        ("averaging=local-sgd", ""),
        ("averaging=local-sgd schedule.every=40", "a lower schedule.every"),
        ("averaging=diloco schedule.every=40", "a lower schedule.every"),
        ("averaging=once", ""),
        ("averaging=once topology.models=2", "a higher topology.rate"),
    ],
)
def test_a_run_says_if_its_workers_have_averaged_too_rarely(words: str, remedy: str) -> None:
    words += " workers=3 steps=100"
    ended = simulate(configs.load("digits", [*words.split(), "task.hidden=4"]))
    said = [each for each in summary_of(words, ended)["notices"] if "averaged its model" in each]
    assert [remedy in each for each in said] == ([True] if remedy else [])
