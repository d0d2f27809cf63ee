"""Every way in which a worker can end, and whether the run counts as a success."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.config import from_dict
from decent.files.run_folder import MERGED
from decent.merge import sets
from decent.observe import summarise
from decent.observe.summary import describe_faults, find_faults, find_warnings
from decent.simulation import simulate

Dict = dict[str, Any]
TALKED = {"started": 20, "completed": 19, "answered": 21.0, "skipped": {"edge busy": 2}}
SILENT = {"started": 1, "completed": 0, "answered": 0.0, "skipped": {"peer dead": 30}}


def worker(me: int, among: list[int], **changes: Any) -> Dict:
    """One that has come to a good end, but for `changes`."""
    good = {"ended": "merged", "steps": 30, "planned": 30, "stats": TALKED}
    return {"id": me, "merged_among": among, **good} | changes


def outcome(*changed: Dict, workers: int = 3, **changes: Any) -> Dict:
    """A good one, but for these workers, who were not merged unless they say so."""
    bad = {each["id"]: {"merged_among": [], **each} for each in changed}
    among = [me for me in range(workers) if me not in bad or bad[me].get("merged_among")]
    results = [worker(me, among) | bad.get(me, {}) for me in range(workers)]
    return {"results": results, "merged_among": among, "faults": [], "interrupted": False} | changes


ENDS: dict[str, tuple[Dict, str]] = {
    "no Gossip": ({"ended": "none", "steps": 0}, "decent.Gossip"),
    "os._exit(0)": (
        {"ended": "unsaid", "steps": 10, "planned": None},
        "os._exit()",
    ),
    "sys.exit(0)": (
        {"ended": "training", "steps": 10},
        "after 10 of 30 steps",
    ),
    "returns early": (
        {"ended": "training", "steps": 20, "planned": 200},
        "after 20 of 200 steps",
    ),
    "an exception swallowed": (
        {"ended": "training", "steps": 1, "planned": None},
        "after 1 step",
    ),
    "no merge()": ({"ended": "training"}, "gossip.merge()"),
    "an exception swallowed in merge()": ({"ended": "merging"}, "merge was complete"),
    "no step()": (
        {"ended": "merged", "steps": 0, "merged_among": [0, 1, 2]},
        "gossip.step()",
    ),
    "no exchange": (
        {"stats": SILENT, "merged_among": [0, 1, 2]},
        "31 exchanges",
    ),
}


def test_a_good_run_is_a_success() -> None:
    assert find_faults(outcome()) == []
    assert find_warnings(outcome()) == []


@pytest.mark.parametrize("how", ENDS)
@pytest.mark.parametrize("who", [0, 1])
def test_a_worker_that_ends_otherwise_is_a_fault(how: str, who: int) -> None:
    changes, words = ENDS[how]
    [fault] = find_faults(outcome({"id": who, **changes}))
    assert (fault["worker"], fault["at_s"]) == (who, None)
    assert words in fault["what"]


@pytest.mark.parametrize("how", ENDS)
def test_all_workers_may_end_in_this_way(how: str) -> None:
    changes, words = ENDS[how]
    all_ = outcome(*({"id": me, **changes} for me in range(3)))
    found = find_faults(all_)
    assert [fault["worker"] for fault in found] == [0, 1, 2]
    assert all(words in fault["what"] for fault in found)


def test_a_single_worker_has_no_peers() -> None:
    for how, (changes, _) in ENDS.items():
        alone = outcome({"id": 0, **changes, "merged_among": [0]}, workers=1)
        assert bool(find_faults(alone)) == (how != "no exchange")


@pytest.mark.parametrize("how", ENDS)
def test_an_interruption_is_no_fault(how: str) -> None:
    assert find_faults(outcome({"id": 1, **ENDS[how][0]}, interrupted=True)) == []


@pytest.mark.parametrize("how", ENDS)
def test_a_dead_worker_is_reported_once(how: str) -> None:
    died = {"worker": 1, "at_s": 3.0, "what": "killed by signal 9"}
    assert find_faults(outcome({"id": 1, **ENDS[how][0]}, faults=[died])) == []


def test_workers_kept_apart() -> None:
    apart = {"ended": "apart", "merged_among": [], "stats": {}}
    good = outcome(*({"id": me, **apart} for me in range(3)))
    assert find_faults(good, apart=True) == []
    bad = outcome(
        {"id": 0, **apart}, {"id": 1, **apart, "steps": 0}, {"id": 2, "ended": "training"}
    )
    found = find_faults(bad, apart=True)
    assert [fault["worker"] for fault in found] == [1, 2]
    assert "its model was not saved" in found[1]["what"]


@given(split=st.lists(st.integers(0, 2), min_size=2, max_size=9))
def test_more_than_one_result_is_a_fault(split: list[int]) -> None:
    groups = [[me for me, part in enumerate(split) if part == each] for each in range(3)]
    results = [worker(me, among) for among in groups for me in among]
    files = sets.result_files(groups)
    found = find_faults({"results": results, "merged_among": files[MERGED]})
    assert len(found) == (len(files) > 1)
    for fault in found:
        assert fault["worker"] is None
        for name, among in files.items():
            ids = ", ".join(map(str, among))
            assert f"{name} of worker" in fault["what"]
            assert ids in fault["what"]


def test_two_results_are_a_fault_of_an_interrupted_run_too() -> None:
    split = {"results": [worker(0, [0]), worker(1, [1])], "interrupted": True}
    assert "2 merged models" in find_faults(split)[0]["what"]


def test_a_result_without_a_file() -> None:
    [fault] = find_faults(outcome(unwritten=[MERGED]))
    assert "merged.safetensors was not written" in fault["what"]
    full = outcome(worker(0, [0, 1, 2], unwritten=[f"run/{MERGED}"]), unwritten=[MERGED])
    [fault] = find_faults(full)  # and not that it ended before, nor of what to make it
    assert fault["what"] == "could not write run/merged.safetensors"


@pytest.mark.parametrize("raw", [{}, {"results": []}, {"merged_among": []}])
def test_a_run_without_results_is_a_fault(raw: Dict) -> None:
    [fault] = find_faults(raw)
    assert (fault["worker"], fault["at_s"]) == (None, None)


@pytest.mark.parametrize(("round_trips_s", "warnings"), [({"0": 0.1}, 1), ({}, 0)])
def test_a_worker_that_lost_the_others_is_told(round_trips_s: Dict, warnings: int) -> None:
    """They may have merged without it. A worker that nobody has joined expects its own model."""
    stats = {**TALKED, "round_trips_s": round_trips_s}
    alone = {"results": [worker(2, [2], stats=stats)], "merged_among": [2]}
    assert len(find_warnings(alone)) == warnings


def test_warnings_are_reported_although_they_are_not_faults() -> None:
    none = {"started": 0, "completed": 0, "answered": 0.0, "skipped": {}}
    few = none | {"skipped": {"peer expected": 2}}
    quiet = outcome(*(worker(me, [0, 1, 2], stats=none) for me in range(3)))
    assert "schedule" in find_warnings(quiet)[0]
    quiet["results"][0]["stats"] = few
    early = outcome(worker(1, [0, 1, 2], steps=10))
    for case, words in ((quiet, "2 were due"), (early, "worker 1 was merged after 10 of 30 steps")):
        assert find_faults(case) == []
        [warning] = find_warnings(case)
        assert words in warning


def test_the_summary_has_the_faults() -> None:
    config = from_dict({"workers": 3})
    raw = outcome({"id": 1, "ended": "training", "steps": 20, "planned": 200})
    raw["unwritten"] = [MERGED]
    told = summarise(config, config.make_topology(), raw)
    first, second = describe_faults(told)
    assert first.startswith("worker 1 ended after 20 of 200 steps")
    assert second.startswith("merged.safetensors was not written")
    assert [each["alive"] for each in told["workers"]] == [True, False, True]


def test_simulations_are_judged_alike() -> None:
    settings = from_dict({"workers": 3, "steps": 5, "task": "consensus"})
    good = simulate(settings)
    assert [each["ended"] for each in good["results"]] == ["merged"] * 3
    assert [each["merged_among"] for each in good["results"]] == [[0, 1, 2]] * 3
    assert find_faults(good) == []
    split = [worker(0, [0, 2]), worker(1, [1]), worker(2, [0, 2])]
    assert "2 merged models" in find_faults(good | {"results": split})[0]["what"]
