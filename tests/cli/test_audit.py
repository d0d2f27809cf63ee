"""`decent report --audit` on the folders of simulations, and on other folders."""

import json
from pathlib import Path
from typing import Any

import pytest

from cli.conftest import decent
from decent.files import digests

SMALL = ["-n", "4", "--set", "steps=60", "--set", "topology.rate=0.5", "-o", "run"]


def simulate(*more: str) -> None:
    done = decent("simulate", "digits", *SMALL, *more)
    assert done.exit_code == 0, done.output


def edit(worker: int, change: Any) -> None:
    file = Path(f"run/workers/{worker}/ledger.jsonl")
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    change(lines)
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.long(unless=["gossip"])
@pytest.mark.parametrize("dynamics", ["gossip", "a2cid2"])
def test_a_run_that_balances_has_one_line(here: Path, dynamics: str) -> None:
    simulate("--set", f"dynamics={dynamics}", "--set", "simulation.loss=0.1")
    done = decent("report", "--audit", "run")
    assert done.exit_code == 0, done.stdout + done.stderr
    [line] = done.stdout.splitlines()
    slots = "x" if dynamics == "gossip" else "0.5 x + 0.5 x̃"
    assert line.startswith("audit passed: 4 workers, 240 local steps, ")
    assert f" on 4 edges; Σ({slots}) off by " in line


def test_findings_are_listed_with_the_worst_first(here: Path) -> None:
    simulate()

    def change(lines: list[dict[str, Any]]) -> None:
        mine = [line for line in lines if line["event"] == "exchange" and line["peer"] == 3]
        mine[2]["moved"][0][0] += 0.25

    edit(2, change)
    done = decent("report", "--audit", "run")
    assert done.exit_code == 1
    first, *rest = done.stdout.splitlines()
    assert first.startswith("audit failed: 4 workers, ")
    assert rest[0].startswith("edge 2–3, exchange ")
    assert "the ends mixed different values" in rest[0]
    [table] = [line for line in rest if line.lstrip().startswith("2–3 ")]
    assert "0.25" in table
    assert rest.index(table) < min(
        rest.index(line) for line in rest if line.lstrip().startswith(("0–1 ", "1–2 ", "0–3 "))
    )
    known = json.loads(decent("report", "--audit", "run", "--json").stdout)
    assert not known["balanced"]
    assert known["findings"][0]["exchange"]["initiator"] in (2, 3)
    assert known["edges"][0]["workers"] == [2, 3]


def test_all_edges_can_be_shown_also_as_json(here: Path) -> None:
    simulate("--set", "runtime.chunk_kib=8")
    words = decent("report", "--audit", "run", "--edges").stdout.split()
    assert {"0–1", "1–2", "2–3", "0–3"} <= {*words}
    done = decent("report", "--audit", "run", "--json")
    assert done.exit_code == 0
    known = json.loads(done.stdout)
    assert known["balanced"]
    assert (known["known"], known["closed"], known["steps"]) == ([0, 1, 2, 3], [0, 1, 2, 3], 240)
    assert known["off"] <= known["bound"]
    assert all(edge["chunks"] == 5 * edge["exchanges"] for edge in known["edges"])
    assert known["one_sided"] == known["findings"] == known["incomplete"] == []


def test_an_incomplete_ledger_is_reported(here: Path) -> None:
    simulate()
    file = Path("run/workers/1/ledger.jsonl")
    file.write_text(file.read_text()[:-2500])
    digests.digest_path(file).unlink()  # as of one that was killed
    digests.remove_with_digest(Path("run/workers/1/result.json"))
    done = decent("report", "--audit", "run")
    assert done.exit_code == 0, done.output
    assert done.stdout.rstrip().endswith("incomplete ledgers of worker 1")
    assert "as allowed" in done.stdout
    text = decent("report", "--audit", "run", "--edges").stdout
    assert "by one worker only" in text
    assert "the ledger of worker 1 is incomplete" in text


@pytest.mark.long(unless=["nothing"])
@pytest.mark.parametrize("what", ["nothing", "none", "ideal"])
def test_a_folder_without_a_ledger_exits_with_2(here: Path, what: str) -> None:
    if what == "none":
        simulate("--set", "runtime.ledger=false")
    elif what == "ideal":
        simulate("--method", "ideal")
    done = decent("report", "--audit", "run")
    assert done.exit_code == 2
    [line] = done.stderr.splitlines()
    assert ("run does not exist" if what == "nothing" else "no ledger") in line
