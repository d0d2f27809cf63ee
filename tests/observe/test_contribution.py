"""The share of a worker's steps whose effect has reached other workers."""

from typing import Any

import pytest

from decent.config import Config
from decent.observe import contribution, summarise
from decent.observe.summary import find_warnings
from decent.topology import family
from observe.outcomes import outcome


def result(me: int = 0, shared: int = 0, among: tuple[int, ...] = (), **stats: Any) -> Any:
    counters = {"started": 1, "completed": 1, "shared_steps": shared, **stats}
    return {"id": me, "steps": 100, "stats": counters, "merged_among": [*among]}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (result(shared=40), 0.4),
        (result(shared=40, among=(0,)), 0.4),
        (result(shared=40, among=(0, 1)), 1.0),
        (result(shared=0), 0.0),
        ({"id": 0, "steps": 50, "shared_steps": 40.0}, 0.8),  # it has died
        ({"id": 0, "steps": 50}, None),
        ({"id": 0, "steps": 0, "stats": {"shared_steps": 0}}, None),
    ],
)
def test_contribution(given: Any, expected: float | None) -> None:
    assert contribution.contribution_from_result(given) == expected


def test_one_warning_for_all_workers_that_contributed_little() -> None:
    skipped = {"peer silent": 9, "edge busy": 1}
    results = [result(0, 90), result(1, 40), result(2, 10, skipped=skipped), result(3, 0, (1, 3))]
    [warning] = contribution.warn_of_low_contribution(results)
    assert "workers 1, 2" in warning
    assert "worker 2" in warning
    assert "peer silent" in warning
    assert contribution.warn_of_low_contribution(results[:1]) == []
    assert warning in find_warnings({"results": results})
    assert find_warnings({"results": results}, apart=True) == []
    assert find_warnings({"results": results, "interrupted": True}) == []


@pytest.mark.parametrize(
    ("averaging", "schedule", "advice"),
    [
        ("all", "continuous", "check the connection"),
        ("all", "everyone", "schedule.every"),
        ("pairs", "poisson", "topology.rate"),
    ],
)
def test_the_advice_fits_the_method(averaging: str, schedule: str, advice: str) -> None:
    method = {"method": {"averaging": averaging, "schedule": schedule}}
    [warning] = contribution.warn_of_low_contribution([result(me, 10) | method for me in range(2)])
    assert advice in warning
    assert warning.count("schedule.every") + warning.count("topology.rate") <= 1


def test_the_summary_has_it() -> None:
    made = outcome(3, dead=(2,))
    made["results"][2]["shared_steps"] = 101.5
    summary = summarise(Config(workers=3), family("ring", 3), made)
    assert [worker["contribution"] for worker in summary["workers"]] == [None, None, 0.5]


def test_a_worker_that_nobody_joined_trained_alone() -> None:
    alone = result(0, among=(0,), started=0, skipped={"peer dead": 7})
    [warning] = find_warnings({"results": [alone]})
    assert "no other worker joined" in warning


def test_the_last_worker_is_not_blamed_if_the_others_left() -> None:
    last = result(0, 40, (0,), skipped={"peer dead": 7}, round_trips_s={"1": 0.1})
    gone = {**result(1, 40), "ended": "left", "left_to": [0]}
    [warning] = find_warnings({"results": [last, gone]})
    assert "worker 1 left" in warning
