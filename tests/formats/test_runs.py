"""Run folders that earlier releases stored, opened by the commands that users run."""

import csv
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import decent
from click.testing import Result

from decent import Result as RunResult
from decent import SweepResult
from decent.compat import FORMAT
from decent.errors import DamagedFile, NewerFormat
from decent.files.machines import read_machines
from decent.files.writing import read_stored
from decent.observe import curves
from decent.observe.audit.render import audit_run
from decent.observe.summary import read_summary
from decent.observe.traces import read_events
from formats import RELEASES
from formats.conftest import Stored

WITH_WORKERS = [(release, name) for release in RELEASES for name in ("finished-run", "simulation")]
WITH_WORKERS += [("4103461", "killed-worker"), ("3ad193f", "killed-worker")]
WITH_WORKERS += [("4103461", "int8"), ("4103461", "topk")]
WITH_MEANS = RELEASES[2:]
PARTS = ["Effect of the merge", "Training loss", "Exchanges between workers"]
PARTS += ["How workers spent their time", "Exchanges over time", "accounted for"]


def opened(*arguments: str | Path) -> Result:
    """Run a command that has to succeed."""
    done = decent(*arguments)
    assert done.exit_code == 0, done.output
    return done


@pytest.mark.parametrize(("release", "name"), WITH_WORKERS)
def test_a_finished_run_is_audited(stored: Stored, release: str, name: str) -> None:
    run = stored(release, name)
    found = json.loads(opened("report", "--audit", run, "--json").stdout)
    summary = read_summary(run / "summary.json")
    assert found["balanced"]
    assert found["unchecked"] == []
    assert found["known"] == [worker["id"] for worker in summary["workers"]]
    assert found["closed"] == summary["merged_among"]
    assert found["edges"]
    assert found["off"] <= found["bound"] < 0.1


@pytest.mark.parametrize("release", WITH_MEANS)
@pytest.mark.parametrize("name", ["finished-means", "simulation-means"])
def test_a_run_with_means_is_audited_and_shown(stored: Stored, release: str, name: str) -> None:
    run = stored(release, name)
    found = json.loads(opened("report", "--audit", run, "--json").stdout)
    summary = json.loads(opened("top", run, "--json").stdout)
    assert found["balanced"]
    assert found["unchecked"] == []
    assert found["closed"] == summary["merged_among"] == [*range(summary["topology"]["n"])]
    assert all(worker["exchanges"]["means"] >= 5 for worker in summary["workers"])


@pytest.mark.parametrize(("name", "here"), [("invited", "pc"), ("joined", "laptop")])
def test_the_machines_of_an_invited_run_are_read(stored: Stored, name: str, here: str) -> None:
    """Both machines were stopped at once, so each has the last word only on itself."""
    machines = read_machines(stored("04b5e068", name))
    assert {each.name: each.workers for each in machines} == {"pc": [0], "laptop": [1]}
    [own] = [each for each in machines if each.here]
    assert (own.name, own.state) == (here, "stopped")
    assert own.step == own.visits[0].last == {"pc": 47, "laptop": 44}[here]


@pytest.mark.parametrize(("release", "name"), WITH_WORKERS)
def test_an_exchange_changed_in_a_ledger_is_found(stored: Stored, release: str, name: str) -> None:
    run = stored(release, name)
    file = run / "workers/0/ledger.jsonl"
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    changed = next(line for line in lines if line["event"] == "exchange")
    changed["moved"][0][0] += 0.25
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    file.with_name("ledger.jsonl.xxh3").unlink(missing_ok=True)
    report = audit_run(run)
    about = {each.exchange.seq for each in report.findings if each.exchange is not None}
    assert about == {changed["seq"]}


@pytest.mark.parametrize("release", RELEASES)
def test_a_merged_model_of_another_run_is_found(stored: Stored, release: str) -> None:
    run = stored(release, "finished-run")
    other = stored(release, "simulation")
    for name in ("merged.safetensors", "merged.safetensors.xxh3"):
        if (other / name).exists():
            shutil.copyfile(other / name, run / name)
    report = audit_run(run)
    assert len(report.findings) == 1
    assert report.findings[0].off > report.findings[0].bound > 0


def test_all_of_a_chunk_is_audited_where_a_part_had_its_steps_measured(
    stored: Stored,
) -> None:
    """In the first release that was so for models of more than 16,384 parameters."""
    run = stored("4103461", "large-model")
    assert audit_run(run).balanced
    file = run / "workers/0/ledger.jsonl"
    text = file.read_text()
    for key in ("moved", "kept"):
        lines = [json.loads(line) for line in text.splitlines()]
        changed = next(line for line in lines if line["event"] == "exchange")
        sums = changed["moved"][0] if key == "moved" else changed["kept"][0][1]
        sums[0] += 5.0
        file.write_text("".join(json.dumps(line) + "\n" for line in lines))
        assert not audit_run(run).balanced


@pytest.mark.parametrize("release", RELEASES)
def test_a_finished_run_has_its_report(stored: Stored, release: str) -> None:
    """A report takes a second, so each release has one: of a run with means, if it stored one."""
    has_means = release in WITH_MEANS
    run = stored(release, "finished-means" if has_means else "finished-run")
    opened("report", run)
    page = (run / "report.html").read_text()
    parts = ["Training loss"] if has_means else PARTS
    assert [part for part in parts if part not in page] == []
    assert "audit passed: " in page


def test_runs_of_all_formats_stand_in_one_report(stored: Stored) -> None:
    runs = [
        stored(release, name).rename(f"{name}-{release}")
        for release in RELEASES
        for name in ("finished-run", "ideal")
    ]
    opened("simulate", "digits", "-n", "2", "--set", "steps=20", "-o", "new")
    runs.append(Path("new"))
    opened("report", *runs, "-o", "all.html")
    page = Path("all.html").read_text()
    assert all(run.name in page for run in runs)
    opened("report", *runs, "--csv", "all.csv")
    with Path("all.csv").open() as file:
        rows = list(csv.DictReader(file))
    measures: dict[str, set[str]] = {run.name: set() for run in runs}
    for row in rows:
        measures[row["run"]].add(row["measure"])
    assert measures["finished-run-4103461"] == measures["finished-run-3ad193f"]
    assert measures["ideal-4103461"] == measures["ideal-3ad193f"]
    assert "loss" in measures["new"]


@pytest.mark.parametrize(
    ("release", "name"), [*WITH_WORKERS, *((release, "ideal") for release in RELEASES)]
)
def test_a_finished_run_is_shown_and_traced(stored: Stored, release: str, name: str) -> None:
    run = stored(release, name)
    shown = decent("top", run, "--json")
    summary = json.loads(shown.stdout)
    assert shown.exit_code == int(name == "killed-worker")
    assert len(summary["workers"]) == summary["topology"]["n"]
    result = RunResult(run)
    assert result.ok == (name != "killed-worker")
    assert result.history
    if name != "ideal":
        opened("report", run, "--trace", "trace.json")
        traced = json.loads(Path("trace.json").read_text())["traceEvents"]
        assert {each["pid"] for each in traced} == {*range(len(summary["workers"]))}
        assert any(each.get("cat") == "exchange" for each in traced)


@pytest.mark.parametrize("release", RELEASES[6:])
def test_a_sweep_is_drawn(stored: Stored, release: str) -> None:
    folder = stored(release, "swept")
    assert "CHOCO" in str(SweepResult(folder))
    opened("report", folder, "--x", "bytes", "-o", "swept.svg")
    assert "CHOCO" in Path("swept.svg").read_text()


# newer and damaged files


def in_json(change: Callable[[dict[str, Any]], None]) -> Callable[[Path], None]:
    """Return a function that changes the object in a JSON file, or in a journal's first line."""

    def edit(file: Path) -> None:
        if file.suffix == ".jsonl":
            first, _, rest = file.read_text().partition("\n")
        else:
            first, rest = file.read_text(), ""
        data = json.loads(first)
        change(data)
        file.write_text(json.dumps(data) + "\n" + rest)

    return edit


newer = in_json(lambda data: data.update(format=FORMAT + 1))
unnumbered = in_json(lambda data: data.update(format="three"))


def cut(file: Path) -> None:
    """Lose the first half of a file."""
    data = file.read_bytes()
    file.write_bytes(data[len(data) // 2 :])


KINDS: dict[str, tuple[list[str], Callable[[Path], object]]] = {
    "summary.json": (["report"], lambda run: read_summary(run / "summary.json")),
    "workers/0/result.json": (["report", "--audit"], audit_run),
    "workers/0/ledger.jsonl": (["report", "--audit"], audit_run),
    "workers/0/trace.jsonl": (
        ["report", "--trace", "t.json"],
        lambda run: list(read_events(run, 0)),
    ),
    "workers/0/metrics.jsonl": (["report", "--csv", "t.csv"], curves.read_curves),
    "curve.jsonl": (["report", "--csv", "t.csv"], curves.read_curves),
    "status.json": (["report"], lambda run: read_stored(run / "status.json", "status")),
}
"""a file of a run folder → the command that reads it, and the function below the command"""


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of this version, with every kind of file that is read later."""
    run = tmp_path_factory.mktemp("finished") / "run"
    opened("simulate", "digits", "-n", "2", "--set", "steps=30", "-o", run)
    ideal = run.with_name("ideal")
    opened(
        "simulate",
        "ridge",
        "-n",
        "4",
        "--set",
        "method.name=ideal",
        "--set",
        "steps=5",
        "-o",
        ideal,
    )
    shutil.copyfile(ideal / "curve.jsonl", run / "curve.jsonl")
    (run / "status.json").write_text(json.dumps({"format": FORMAT, "workers": []}))
    return run


@pytest.mark.parametrize("name", KINDS)
def test_a_file_of_a_newer_version_is_told_from_a_damaged_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, finished: Path, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    command, read = KINDS[name]
    for damage, error in ((newer, NewerFormat), (unnumbered, DamagedFile), (cut, DamagedFile)):
        run = Path(shutil.copytree(finished, damage.__name__ + str(error.__name__)))
        (run / f"{name}.xxh3").unlink(missing_ok=True)
        read(run)
        damage(run / name)
        with pytest.raises(error):
            read(run)
        done = decent(command[0], run, *command[1:])
        assert isinstance(done.exception, SystemExit), done.exception
        assert done.exit_code == (3 if "--audit" in command and error is DamagedFile else 2)
        shutil.rmtree(run)


def test_every_file_of_a_run_has_its_format(finished: Path) -> None:
    files = [*finished.rglob("*.json"), *finished.rglob("*.jsonl")]
    assert len(files) == 11
    for file in files:
        first = file.read_text().partition("\n")[0] if file.suffix == ".jsonl" else file.read_text()
        assert json.loads(first)["format"] == FORMAT, file.name


@pytest.mark.parametrize("key", ["merged", "topology", "workers"])
def test_a_summary_without_a_key_is_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, finished: Path, key: str
) -> None:
    monkeypatch.chdir(tmp_path)
    run = Path(shutil.copytree(finished, "run"))
    (run / "status.json").unlink()
    in_json(lambda summary: summary.pop(key))(run / "summary.json")
    with pytest.raises(DamagedFile):
        read_summary(run / "summary.json")
    for command in ("report", "top"):
        done = decent(command, run)
        assert isinstance(done.exception, SystemExit), done.exception
        assert done.exit_code == 2
