"""An error is said once, and the network is blamed only if nothing else explains a bad run."""

from typing import Any

import pytest

from decent.config import from_dict
from decent.observe import summarise
from decent.observe.summary import describe_faults, find_warnings
from observe.outcomes import outcome

SYMPTOMS = {
    "check the connection": {"completed": 1, "shared_steps": 5, "skipped": {"peer dead": 9}},
    "can be reached": {"completed": 1, "shared_steps": 0, "skipped": {"peer expected": 9}},
    "links are too slow": {"means_due": 3},
    "no exchange was completed": {"started": 3},
    "faster link": {"means": 1, "unsent_share": 0.9},
    "heard from no other": {"means": 1, "round_trips_s": {"1": 0.1}},
}


def death(me: int, error: str = "KeyError: 1") -> dict[str, Any]:
    return {"worker": me, "at_s": 3.0, "what": f"{error} (see run (2)/workers/{me}/log.txt)"}


def other_machine(state: str) -> dict[str, Any]:
    return {"machines": [{"here": True, "state": "done"}, {"here": False, "state": state}]}


CAUSES = {
    "raised here": {"faults": [death(1)]},
    "raised there, and only its result has come": other_machine("training"),
    "exited early": {},
    "interrupted": {"interrupted": True},
    **{state: other_machine(state) for state in ("failed", "left", "stopped", "removed")},
}


@pytest.mark.parametrize("symptom", SYMPTOMS)
def test_the_network_is_blamed_only_without_another_cause(symptom: str) -> None:
    common = {"steps": 100, "stats": SYMPTOMS[symptom]}
    split: Any = [{"id": me, "ended": "merged", "merged_among": [me], **common} for me in (0, 1)]
    lost: Any = other_machine("lost")
    assert symptom in " ".join(find_warnings({"results": split} | lost))
    for name, cause in CAUSES.items():
        ended: Any = {"results": [split[0], {"id": 1, "ended": "training", **common}], **cause}
        if name in ("failed", "left", "stopped", "removed"):
            del ended["results"][1]
        assert find_warnings(ended) == [], name


def test_the_same_error_is_said_once() -> None:
    config = from_dict({"workers": 4})
    faults = [death(2), death(1, "KeyError: 2"), death(0)]
    ended: Any = outcome(4, dead=(0, 1, 2)) | {"faults": faults}
    summary = summarise(config, config.make_topology(), ended)
    both, other = describe_faults(summary)
    assert both.startswith(f"workers 0, 2 died after 3.0 s: {faults[0]['what']}")
    assert other.startswith("worker 1 died after 3.0 s: KeyError: 2")
    assert summary["faults"] == faults
