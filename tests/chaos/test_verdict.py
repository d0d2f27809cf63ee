"""The verdict names what is wrong with a run. Ledgers come from clusters in virtual time."""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from decent.dev.chaos.faults import PlannedFault
from decent.dev.chaos.render import describe_verdict
from decent.dev.chaos.verdict import LossLimit, judge_run
from decent.dynamics import PlainGossip
from decent.schedule import Poisson
from decent.testing import cluster, kill
from decent.topology import family
from decent.worker import Worker
from decent.worker.ledger.entries import Entry

N = 4


def no_step(worker: Worker) -> None:
    pass


def injector(*killed: int, injected: Sequence[PlannedFault] = ()) -> Any:
    """Return a stand-in for the injector that has killed these workers."""
    network = SimpleNamespace(links={})
    return SimpleNamespace(killed=[*killed], injected=injected, missed=[], network=network)


def run(folder: Path, *killed: int) -> dict[str, Any]:
    """Make a run in virtual time, write its ledgers to `folder`, and return its outcome."""
    ledgers: dict[int, list[Entry]] = {}
    c = cluster(
        family("complete", N), PlainGossip(), Poisson(), steps=20, ledgers=ledgers, learner=no_step,
        faults=[kill(worker, 8.0) for worker in killed],
    )  # fmt: skip
    c.run(200.0)
    assert c.finished()
    for worker, lines in ledgers.items():
        home = folder / "workers" / str(worker)
        home.mkdir(parents=True)
        (home / "ledger.jsonl").write_bytes(
            msgspec.json.Encoder(enc_hook=lambda each: each.tolist()).encode_lines(lines)
        )
    results = [{"id": me, "merged_among": list(c.merges[me].among)} for me in c.alive]
    faults = [{"worker": worker, "at_s": 8.0, "what": "gone"} for worker in killed]
    return {"results": results, "faults": faults}


def test_a_run_in_order_passes(tmp_path: Path) -> None:
    found = judge_run(tmp_path, N, injector(2), run(tmp_path, 2))
    assert found["ok"], found["findings"]
    assert found["survivors"] == found["merged_among"] == [0, 1, 3]
    assert "all survivors were merged" in describe_verdict(found)


def findings(found: dict[str, Any]) -> str:
    assert not found["ok"]
    assert describe_verdict(found).startswith("failed")
    return " · ".join(found["findings"])


def test_a_worker_that_ended_without_a_fault(tmp_path: Path) -> None:
    text = findings(judge_run(tmp_path, N, injector(), run(tmp_path, 2)))
    assert "worker 2 ended after 8.0 s, but no fault had killed it: gone" in text
    assert "worker 2 survived, but its ledger is incomplete" in text


@pytest.mark.long(
    unless=[
        "kinds0-ends0-True",
        "kinds1-ends1-True",
        "kinds2-ends2-True",
        "kinds3-ends3-True",
        "kinds4-ends4-False",
        "kinds5-ends5-False",
    ]
)
@pytest.mark.parametrize(
    ("kinds", "ends", "explained"),
    [
        (["restart"], ["killed by signal 9"], True),
        (["nan", "restart"], ["the loss is nan", "killed by signal 9"], True),
        (["diverge"], ["the loss is inf"], True),
        (["restart"], ["killed by signal 9", "restarted too late"], True),
        (["restart"], ["killed by signal 9", "KeyError"], False),
        (["huge"], ["KeyError"], False),
        (["pause"], ["did not answer for so long that its peers merged without it"], False),
    ],
)
def test_each_end_of_a_worker_needs_a_fault_that_explains_it(
    tmp_path: Path, kinds: list[Any], ends: list[str], explained: bool
) -> None:
    outcome = run(tmp_path, 2)
    *restarts, death = ({"worker": 2, "at_s": 8.0, "what": what} for what in ends)
    outcome |= {"restarts": restarts, "faults": [death]}
    injected = [PlannedFault(0, 0.0, kind, worker=2) for kind in kinds]
    found = judge_run(tmp_path, N, injector(injected=injected), outcome)
    assert found["ok"] == explained, found["findings"]


@pytest.mark.long(unless=["2.11-not within 5 %", "nan-is nan", "None-unknown"])
@pytest.mark.parametrize(
    ("loss", "finding"),
    [
        (2.09, ""),
        (2.11, "not within 5 %"),
        (1.89, "not within 5 %"),
        (math.nan, "is nan"),
        (None, "unknown"),
    ],
)
def test_the_loss_is_compared_with_that_of_an_undisturbed_run(
    tmp_path: Path, loss: float | None, finding: str
) -> None:
    outcome = run(tmp_path) | {"merged": {"loss": loss}}
    found = judge_run(tmp_path, N, injector(), outcome, limit=LossLimit(2.0, 0.05))
    assert found["ok"] == (not finding)
    assert finding in " ".join(found["findings"])


def test_a_hang(tmp_path: Path) -> None:
    assert "hang: x" in findings(judge_run(tmp_path, N, injector(2), run(tmp_path, 2), "hang: x"))


def test_a_missing_ledger(tmp_path: Path) -> None:
    assert "no ledger" in findings(judge_run(tmp_path, N, injector(), {}, "hang"))


@pytest.mark.parametrize("among", [[0, 1], []])
def test_survivors_that_were_not_merged_with_all_others(tmp_path: Path, among: list[int]) -> None:
    outcome = run(tmp_path, 2)
    outcome["results"][0]["merged_among"] = among
    text = findings(judge_run(tmp_path, N, injector(2), outcome))
    assert "the merged model of worker 0 is without worker" in text
    assert "the survivors have different merged models" in text


def test_a_ledger_that_does_not_balance(tmp_path: Path) -> None:
    outcome = run(tmp_path, 2)
    ledger = tmp_path / "workers/1/ledger.jsonl"
    kept, gone = [], []
    for line in ledger.read_text().splitlines():
        event = json.loads(line)
        lost = event["event"] == "exchange" and event["peer"] == 0 and not gone
        (gone if lost else kept).append(line)
    ledger.write_text("\n".join(kept) + "\n")
    assert "edge 0–1" in findings(judge_run(tmp_path, N, injector(2), outcome))
