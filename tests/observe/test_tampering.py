"""Copies of a finished run are changed in one way at a time: what `decent report --audit` reports.

What a resumption says of an unfinished one is in `launcher/test_tampering.py`.
"""

import json
import math
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from cli.conftest import decent
from safetensors.numpy import load_file, save_file

from decent.errors import DamagedFile
from decent.files import digests
from decent.observe.audit.render import audit_as_dict, audit_run

Tamper = Callable[[Path], None]


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run = tmp_path_factory.mktemp("finished") / "run"
    done = decent(
        "simulate", "digits", "-n", "3", "--set", "steps=40", "--set", "topology.rate=1", "-o", run
    )
    assert done.exit_code == 0, done.output
    assert decent("report", "--audit", run).exit_code == 0
    return run


def ledger(run: Path, worker: int) -> Path:
    return run / "workers" / str(worker) / "ledger.jsonl"


def edited(worker: int, change: Callable[[list[dict[str, Any]]], Any]) -> Tamper:
    """Lines of a ledger changed; it has no digest, as of one that was never closed in order."""

    def tamper(run: Path) -> None:
        path = ledger(run, worker)
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        change(lines)
        written(path, "".join(json.dumps(line) + "\n" for line in lines).encode())

    return tamper


def written(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    digests.digest_path(path).unlink(missing_ok=True)


def flipped(name: str) -> Tamper:
    def tamper(run: Path) -> None:
        data = bytearray((run / name).read_bytes())
        data[-9] ^= 16
        (run / name).write_bytes(data)

    return tamper


def text(worker: int, data: bytes) -> Tamper:
    return lambda run: written(ledger(run, worker), data)


def gone(name: str, digest: bool = True) -> Tamper:
    def tamper(run: Path) -> None:
        if (run / name).is_dir():
            shutil.rmtree(run / name)
        elif digest:
            digests.remove_with_digest(run / name)
        else:
            (run / name).unlink()

    return tamper


def swapped(name: str) -> Tamper:
    def tamper(run: Path) -> None:
        one, other = (run / "workers" / k / name for k in "01")
        for a, b, c in (
            (one, other, run / "x"),
            *((digests.digest_path(one), digests.digest_path(other), run / "x"),),
        ):
            if a.exists():
                a.rename(c), b.rename(a), c.rename(b)

    return tamper


def both(*tampers: Tamper) -> Tamper:
    def tamper(run: Path) -> None:
        for each in tampers:
            each(run)

    return tamper


def second_result(run: Path) -> None:
    path = run / "workers/1/result.json"
    written(path, json.dumps(json.loads(path.read_text()) | {"merged_among": [1]}).encode())


def other_model(run: Path) -> None:
    """Whole and with its digest, and the metadata of a run's; but of another merge."""
    path = run / "merged.safetensors"
    tensors = load_file(path)
    name = max(tensors, key=lambda name: tensors[name].size)
    whole = path.read_bytes()
    header = json.loads(whole[8 : 8 + int.from_bytes(whole[:8], "little")])
    tensors[name] = tensors[name] + 0.01
    save_file(tensors, path, header["__metadata__"])
    digests.write_digest(path)


def without(lines: list[dict[str, Any]], event: str) -> None:
    lines[:] = [line for line in lines if line["event"] != event]


def weightless(lines: list[dict[str, Any]]) -> None:
    for line in lines:
        if line["event"] == "merge":
            line["weight"] = 0


def diverged(lines: list[dict[str, Any]]) -> None:
    for line in lines:
        if line["event"] == "balance":
            line["held"] = [[None for _ in row] for row in line["held"]]
            line["worst"]["off"] = [[None for _ in row] for row in line["worst"]["off"]]


BALANCE = 1
UNREADABLE = 3
KINDS: dict[str, tuple[Tamper, int, str]] = {
    # ledgers
    "ledger emptied": (text(1, b""), BALANCE, "worker 1: ledger.jsonl is empty or missing"),
    "ledger deleted": (
        gone("workers/1/ledger.jsonl"),
        BALANCE,
        "worker 1: ledger.jsonl is empty or missing",
    ),
    "ledger and result deleted": (
        both(gone("workers/1/ledger.jsonl"), gone("workers/1/result.json")),
        BALANCE,
        "worker 0 has exchanged with it",
    ),
    "ledger cut": (
        edited(1, lambda ls: ls.pop()),
        BALANCE,
        "worker 1: the end of ledger.jsonl is missing",
    ),
    "ledger halved": (edited(1, lambda ls: ls.__delitem__(slice(9, None))), BALANCE, "the end of"),
    "ledger with a digest cut": (
        lambda run: ledger(run, 1).write_bytes(ledger(run, 1).read_bytes()[:-40]),
        BALANCE,
        "workers/1/ledger.jsonl was changed after it was written",
    ),
    "ledger without its beginning": (
        edited(1, lambda ls: ls.pop(0)),
        UNREADABLE,
        "workers/1/ledger.jsonl, line 1: ",
    ),
    "ledger without exchanges": (
        edited(1, lambda ls: without(ls, "exchange")),
        BALANCE,
        "and not at worker 1",
    ),
    "ledgers swapped": (
        swapped("ledger.jsonl"),
        UNREADABLE,
        "workers/0/ledger.jsonl, line 1: this is the ledger of worker 1",
    ),
    "ledger twice": (
        edited(1, lambda ls: ls.extend(list(ls))),
        UNREADABLE,
        "opened twice",
    ),
    "ledger no UTF-8": (text(2, b'{"event": "\xff"}\n'), UNREADABLE, "ledger.jsonl, line 1: "),
    "ledger no JSON": (text(2, b"opened\n"), UNREADABLE, "ledger.jsonl, line 1: JSON is"),
    "ledger nested deeply": (text(2, b"[" * 200_000 + b"\n"), UNREADABLE, "jsonl, line 1: "),
    "ledger of another kind": (text(2, b'{"event": "x"}\n'), UNREADABLE, "line 1: Invalid value"),
    "sums that are null": (edited(1, diverged), BALANCE, "its state is not finite"),
    "sums that are text": (
        edited(1, lambda ls: ls[0].update(held="much")),
        UNREADABLE,
        "ledger.jsonl, line 1: ",
    ),
    "sums of another shape": (
        edited(1, lambda ls: ls[0].update(held=[[1.0]])),
        UNREADABLE,
        "ledger.jsonl, line 1: the sums have the shape",
    ),
    "an exchange with itself": (
        edited(1, lambda ls: next(x for x in ls if x["event"] == "exchange").update(peer=1)),
        UNREADABLE,
        "cannot exchange with itself",
    ),
    "a merge by weights of 0": (
        both(*(edited(me, weightless) for me in range(3))),
        BALANCE,
        "weights of 0",
    ),
    # workers
    "a worker's folder gone": (gone("workers/2"), BALANCE, "worker 2: its folder is missing"),
    "a folder too many": (
        lambda run: (run / "workers/7").mkdir(),
        BALANCE,
        "worker 7: it has a folder",
    ),
    # models, configuration, results
    "merged model flipped": (
        flipped("merged.safetensors"),
        BALANCE,
        "merged.safetensors was changed after it was written",
    ),
    "merged model gone": (
        gone("merged.safetensors", digest=False),
        BALANCE,
        "merged.safetensors is missing",
    ),
    "merged model of another run": (
        other_model,
        BALANCE,
        "merged.safetensors is not the mean",
    ),
    "merged model of a run that has not merged": (
        both(*(edited(me, lambda ls: without(ls, "merge")) for me in range(3))),
        BALANCE,
        "merged.safetensors exists, but no ledger",
    ),
    "merged model nonsense": (
        lambda run: written(run / "merged.safetensors", b"model"),
        UNREADABLE,
        "merged.safetensors",
    ),
    "a worker's model flipped": (
        flipped("workers/0/model.safetensors"),
        BALANCE,
        "model.safetensors was changed",
    ),
    "models swapped": (
        swapped("model.safetensors"),
        BALANCE,
        "0/model.safetensors is the model of worker 1",
    ),
    "trace flipped": (flipped("workers/0/trace.jsonl"), BALANCE, "trace.jsonl was changed"),
    "configuration changed": (
        lambda run: (run / "config.toml").write_text("workers = 3\n"),
        BALANCE,
        "config.toml was changed after it was written",
    ),
    "workers changed": (
        lambda run: written(run / "config.toml", b"workers = 4\n"),
        BALANCE,
        "worker 3: its folder is missing",
    ),
    "workers nonsense": (
        lambda run: written(run / "config.toml", b'workers = "many"\n'),
        UNREADABLE,
        "workers = 'many'",
    ),
    "result nonsense": (
        lambda run: written(run / "workers/0/result.json", b"{"),
        UNREADABLE,
        "result.json",
    ),
    "summary changed": (
        lambda run: (run / "summary.json").write_text("{}"),
        BALANCE,
        "summary.json was changed",
    ),
    "two results": (second_result, BALANCE, "2 merged models instead of one"),
    "a digest of nonsense": (
        lambda run: digests.digest_path(run / "merged.safetensors").write_text("mine\n"),
        BALANCE,
        "merged.safetensors.xxh3 is not the digest of merged.safetensors",
    ),
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_audit_reports_each_change(finished: Path, tmp_path: Path, kind: str) -> None:
    tamper, code, said = KINDS[kind]
    run = tmp_path / "run"
    shutil.copytree(finished, run)
    tamper(run)
    done = decent("report", "--audit", run)
    words = " ".join((done.stdout + done.stderr).split())
    assert done.exit_code == code, words
    assert said in words
    if code == UNREADABLE:
        assert done.stdout == ""
        assert re.match(r"decent: error: \S+", done.stderr)
    else:
        assert json.loads(decent("report", "--audit", run, "--json").stdout)["balanced"] == (
            code == 0
        )


NONSENSE = [
    None,
    True,
    -1,
    3,
    10**400,
    1e308,
    math.nan,
    "x",
    "",
    [],
    [1, "a"],
    [None, 1],
    [[1]],
    {},
    -5.5,
]


def spoilt(value: Any, random: Random) -> Any:
    """The same with something in it, or all of it, replaced by nonsense."""
    if not value or not isinstance(value, dict | list) or random.random() < 0.15:
        return random.choice(NONSENSE)
    changed = value.copy()
    key = random.choice([*value] if isinstance(value, dict) else range(len(value)))
    changed[key] = spoilt(value[key], random)
    return changed


def test_random_changes_are_reported_or_harmless(finished: Path, tmp_path: Path) -> None:
    """In any line or value of any file: an error on purpose at worst."""
    run, random = tmp_path / "run", Random(0)
    shutil.copytree(finished, run)
    files = [
        *run.glob("*.json"),
        *run.glob("workers/*/result.json"),
        *map(partial(ledger, run), range(3)),
    ]
    for _ in range(60):
        path = random.choice(files)
        before = path.read_bytes()
        lines = before.splitlines() if path.suffix == ".jsonl" else [before]
        at = random.choice([0, -1, random.randrange(len(lines))])
        lines[at] = json.dumps(spoilt(json.loads(lines[at]), random)).encode()
        written(path, b"\n".join([*lines, b""]))
        with suppress(DamagedFile):
            audit_as_dict(audit_run(run))
        path.write_bytes(before)


def test_missing_entries_are_reported_but_no_error(finished: Path, tmp_path: Path) -> None:
    """Where there was no room for some lines, what they would have said is left out."""
    run = tmp_path / "run"
    shutil.copytree(finished, run)

    def full(lines: list[dict[str, Any]]) -> None:
        at = next(k for k, line in enumerate(lines) if line["event"] == "exchange")
        lines[at : at + 2] = [{"event": "gap"}]

    edited(1, full)(run)
    done = decent("report", "--audit", run, "--edges")
    assert done.exit_code == 0, done.output
    assert "entries are missing at worker 1" in done.stdout
    assert "worker 1 could not write some entries" in done.stdout
