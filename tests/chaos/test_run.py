"""Real runs under faults survive them, and runs that cannot have faults are refused."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import decent
from launcher.jobs import alive
from msgspec.structs import replace

from decent import config as configs
from decent.compat import add_format_number
from decent.config import Config
from decent.dev.chaos.faults import KINDS, RARE, SILENCING, FaultSettings
from decent.dev.chaos.run import chaos_config, faults_for_run, run_chaos, undisturbed_loss
from decent.dev.chaos.verdict import NOT_FINITE
from decent.errors import ConfigError
from decent.simulation import simulate

PATIENCE_S = 120.0


def config(*settings: str) -> Config:
    """Return a configuration in which a silent peer is declared dead after 10 s."""
    return configs.load(
        "chaos", ["workers=4", "runtime.dead_s=10", "runtime.silent_s=2", *settings]
    )


class Watcher:
    """Notes the processes of a run, and fails if it takes too long after its latest fault."""

    def __init__(self) -> None:
        self.pids: set[int] = set()
        self.faults = 0
        self.end_s = time.perf_counter() + PATIENCE_S

    def __call__(self, statuses: list[dict[str, Any]], faults: int) -> None:
        known = [each.get(name) for each in statuses for name in ("pid", "communicator")]
        self.pids |= {pid for pid in known if pid is not None}
        if faults != self.faults:
            self.faults = faults
            self.end_s = time.perf_counter() + PATIENCE_S
        assert time.perf_counter() < self.end_s, statuses


@pytest.fixture
def watcher() -> Iterator[Watcher]:
    made = Watcher()
    yield made
    end_s = time.perf_counter() + 5.0
    while any(map(alive, made.pids)) and time.perf_counter() < end_s:
        time.sleep(0.05)
    assert [pid for pid in made.pids if alive(pid)] == []


def lines(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def faults_of(run: Path) -> list[dict[str, Any]]:
    """Return the faults that were injected into a run."""
    return [each for each in lines(run / "faults.jsonl") if "missed" not in each]


@pytest.mark.long(unless=["pairs"])
@pytest.mark.real
@pytest.mark.parametrize("averaging", ["all", "pairs"])
def test_a_run_survives_faults_of_links_and_processes(
    tmp_path: Path, watcher: Watcher, averaging: str
) -> None:
    kinds = tuple(kind for kind in KINDS if kind not in RARE)
    settings = FaultSettings(kinds, rate=6.0, duration_s=5.0, tail_s=2.0)
    prepared = chaos_config(config("seed=7", f"averaging={averaging}"), settings)
    found = run_chaos(prepared, settings, tmp_path, on_status=watcher)
    assert found["ok"], found["findings"]
    assert len(found["killed"]) == 1
    assert {*found["survivors"]} <= {*found["merged_among"]}
    assert found["audit"]["balanced"]
    assert found["means"] if averaging == "all" else found["exchanges"]["completed"]
    assert found["faults"]["kinds"].keys() == {*kinds}
    assert add_format_number(found) == json.loads((tmp_path / "chaos.json").read_text())
    planned = faults_for_run(prepared, settings)
    assert found["faults"]["injected"] + found["faults"]["missed"] == len(planned)
    injected = faults_of(tmp_path)
    assert len(injected) == found["faults"]["injected"] >= 20
    # A fault may find its worker ended, if it comes in the merge or had to wait for another one.
    on_links = [each for each in planned if each.edge is not None and each.kind not in SILENCING]
    certain = {each.index for each in on_links if not each.after_s}
    assert certain <= {each["index"] for each in injected}
    for each in injected:
        fault = planned[each["index"]]
        assert (each["kind"], each["worker"]) == (fault.kind, fault.worker)
        assert each["step"] >= fault.step
        if fault.edge is not None and fault.kind not in SILENCING:  # which is never postponed
            assert each["step"] == fault.step


@pytest.mark.long
@pytest.mark.real
def test_means_survive_nan_and_huge_updates(tmp_path: Path, watcher: Watcher) -> None:
    """So short a run has a noisy loss. One huge update that counts multiplies it by thousands."""
    settings = FaultSettings(rate=1.5, duration_s=15.0, tail_s=1.0)
    prepared = chaos_config(config("seed=44", "workers=5", "simulation.step_s=0.05"), settings)
    found = run_chaos(prepared, settings, tmp_path, loss_within=1.0, on_status=watcher)
    assert found["ok"], found["findings"]
    assert found["averaging"] == "all"
    assert found["means"] > 0
    workers = {each["kind"]: each["worker"] for each in faults_of(tmp_path)}
    assert workers.keys() >= {"nan", "huge", "diverge"}
    assert NOT_FINITE.search((tmp_path / f"workers/{workers['nan']}/log.txt").read_text())
    named = f"worker {workers['huge']} changed the model far more"
    assert any(notice.startswith(named) for notice in found["notices"])


def test_the_undisturbed_run_trains_the_same_task() -> None:
    prepared = chaos_config(config("task.hidden=8"), FaultSettings(duration_s=2.0))
    plain = config("task.hidden=8", "steps=20")
    assert undisturbed_loss(prepared) == simulate(plain)["merged"]["loss"]


def test_the_faults_follow_from_the_seed_of_the_run() -> None:
    one, other = (chaos_config(config(f"seed={seed}"), FaultSettings()) for seed in (3, 4))
    assert (
        faults_for_run(one, FaultSettings())
        == faults_for_run(one, FaultSettings())
        != faults_for_run(other, FaultSettings())
    )
    assert faults_for_run(one, FaultSettings()) == faults_for_run(
        replace(one, steps=7), FaultSettings()
    )


def test_the_configuration_is_prepared() -> None:
    made = chaos_config(config("task.hidden=8"), FaultSettings(duration_s=3.0))
    assert made.steps == 30
    assert made.runtime.ledger is True
    assert not made.runtime.shared_memory
    assert chaos_config(made, FaultSettings(duration_s=3.0)) == made


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (["workers=1", "topology.name=ring"], "2 or more"),
        (["runtime.host=0.0.0.0"], "encrypted"),
    ],
)
def test_runs_that_cannot_have_a_proxy_are_refused(settings: list[str], words: str) -> None:
    given = configs.load(None, ["workers=4", *settings])
    with pytest.raises(ConfigError, match=words):
        chaos_config(given, FaultSettings())


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--faults", "kill,earthquake"], "earthquake"),
        (["--rate", "0"], "--rate 0.0"),
        (["--duration", "-1"], "--duration -1.0"),
        (["--loss-within", "0"], "--loss-within"),
        (["no-such"], "'no-such'"),
        (["script.py"], "decent launch"),
        (["--set", "runtime.host=0.0.0.0"], "encrypted"),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], words: str
) -> None:
    monkeypatch.chdir(tmp_path)
    done = decent("dev", "chaos", *arguments)
    assert done.exit_code == 2, done.output
    assert words in done.output
    assert list(tmp_path.iterdir()) == []
