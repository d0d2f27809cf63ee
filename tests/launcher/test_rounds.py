"""Round-based methods in real processes equal their simulations, or end with a clear error."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import decent
from decent.errors import ConfigError, InputError
from decent.execution import make_plan
from decent.files import journal
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.inputs.script import Script
from decent.model.model_file import load_state
from decent.real_rounds.trial import check_own_row
from decent.simulation import rounds
from decent.topology import family, varying
from launcher import own_methods
from launcher.jobs import KillAt

OWN = own_methods.__file__
ENDLESS = {"method": "dpsgd", "steps": 10**7}


def check_as_simulated(
    real: Path, name: Any, settings: Mapping[str, Any], tolerance: float
) -> None:
    """Check the models, the curve and the bytes of the run in `real` against its simulation."""
    every_step = {**settings, "simulation.records": settings["steps"]}
    out = real.with_name(f"{real.name}-simulated")
    simulated = decent.run(name, out, workers=4, settings=every_step, simulate=True)
    summary = read_json(RunFolder(real).summary)
    assert not summary["faults"]
    assert not summary["notices"]
    for key in ("method", "averaging", "schedule", "dynamics", "codec", "topology"):
        assert summary[key] == simulated.summary[key]
    merged = [load_state(RunFolder(folder).merged) for folder in (real, out)]
    torch.testing.assert_close(*merged, rtol=tolerance, atol=tolerance)
    for worker, expected in zip(summary["workers"], simulated.summary["workers"], strict=True):
        assert worker["metrics"] == pytest.approx(expected["metrics"], rel=tolerance)
    points = {point["time"]: point for point in journal.read(RunFolder(out).curve, "curve")}
    curve = [*journal.read(RunFolder(real).curve, "curve")]
    assert curve[-1]["time"] == settings["steps"]
    for point in curve:
        expected = points[point["time"]]
        assert point["bytes"] == expected["bytes"], point["time"]
        for key in ("exchanges", "consensus"):
            assert point[key] == pytest.approx(expected[key], rel=max(tolerance, 1e-6), abs=1e-9)


@pytest.mark.long(unless=["exact-common"])
@pytest.mark.real
@pytest.mark.parametrize(("codec", "init"), [("exact", "common"), ("int8", "own")])
def test_all_built_in_methods_equal_their_simulations(
    tmp_path: Path, codec: str, init: str
) -> None:
    settings = {
        "method": f"{OWN}:AllInTurn",
        "steps": own_methods.ALL_ROUNDS,
        "init": init,
        "exchange.codec": codec,
    }
    config = {"task": {"name": "ridge", "features": 30}}
    recorded = settings | {"runtime.records": len(own_methods.VARIANTS)}
    decent.run(config, tmp_path / "real", workers=4, settings=recorded)
    check_as_simulated(tmp_path / "real", config, settings, tolerance=1e-9)


@pytest.mark.long(unless=["digits-settings1-0.0001"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("name", "settings", "tolerance"),
    [
        ("ridge", {"method": "dpsgd", "exchange.codec": "topk"}, 1e-9),
        ("digits", {"method": "gossip_pga", "merge": "weighted", "runtime.chunk_kib": 4}, 1e-4),
    ],
)
def test_a_built_in_method_equals_its_simulation(
    tmp_path: Path, name: str, settings: dict[str, Any], tolerance: float
) -> None:
    settings = settings | {"steps": 20}
    decent.run(name, tmp_path / "real", workers=4, settings=settings | {"runtime.records": 4})
    check_as_simulated(tmp_path / "real", name, settings, tolerance)


@pytest.mark.real
def test_a_killed_worker_ends_the_run_at_once(tmp_path: Path) -> None:
    kill = KillAt(2, step=5)
    killed_s = []

    def act(statuses: list[WorkerStatus]) -> None:
        kill(statuses)
        if kill.done:
            killed_s.append(time.perf_counter())

    result = decent.run("ridge", tmp_path / "run", workers=4, settings=ENDLESS, on_status=act)
    assert killed_s[-1] - killed_s[0] < 15, "the others have waited for a time-out"
    assert not result.ok
    assert result.merged is None
    faults = {fault["worker"]: fault["what"] for fault in result.summary["faults"]}
    assert faults.keys() == {0, 1, 2, 3}
    assert all("round-based method needs every worker" in faults[me] for me in (0, 1, 3))
    assert any("worker 2 has ended" in faults[me] for me in (0, 1, 3))


@pytest.mark.real
def test_only_ctrl_c_ends_a_run_early_and_it_cannot_resume(tmp_path: Path) -> None:
    out = tmp_path / "run"

    def act(statuses: list[WorkerStatus]) -> None:
        if statuses[0]["step"] >= 5 and RunFolder(out).status.exists() and not asked:
            asked.append(True)
            for words in (["finish"], ["leave", "--place", "1"]):
                command = [sys.executable, "-m", "decent", *words, str(out)]
                done = subprocess.run(command, capture_output=True, text=True, check=False)
                assert "needs every worker" in " ".join(done.stderr.split())
            os.kill(os.getpid(), signal.SIGINT)

    asked: list[bool] = []
    with pytest.raises(KeyboardInterrupt):
        decent.run("ridge", out, workers=2, settings=ENDLESS, on_status=act)
    assert not read_json(RunFolder(out).summary)["faults"]
    assert all(RunFolder(out).worker(me).model.exists() for me in (0, 1))
    with pytest.raises(ConfigError, match="has no checkpoints"):
        decent.run(resume=out)


@pytest.mark.real
def test_workers_with_different_matrices_fail(tmp_path: Path) -> None:
    result = decent.run("ridge", tmp_path / "run", workers=3, settings=[f"method={OWN}:OwnGraphs"])
    assert not result.ok
    assert any("the same matrices" in fault["what"] for fault in result.summary["faults"])


@pytest.mark.real
def test_a_method_that_reads_other_rows_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"reads the rows of other workers.*problem\.mix"):
        decent.run("ridge", tmp_path / "run", workers=2, settings=[f"method={OWN}:ReadsAllRows"])
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("me", [0, 3])
def test_the_trial_refuses_only_what_would_be_another_method(me: int) -> None:
    ring = family("ring", 4)

    def check(make: Any, steps: int) -> None:
        check_own_row(make, me, ring, varying.static(ring), steps, torch.float32)

    for name, options in own_methods.VARIANTS:
        check(partial(rounds.get, name, **options), 10)
    check(own_methods.ReadsAllRows, 99)  # the run ends before the mean
    check(partial(rounds.get, "tracking", step=1e9), 99)  # diverges by itself
    check(partial(rounds.get, "sgp", arcs=[[0, 9]]), 10)  # cannot run
    with pytest.raises(ConfigError, match="reads the rows of other workers"):
        check(own_methods.ReadsAllRows, 100)


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("method=ideal", "decent simulate"),
        ("runtime.min_workers=2", "Leave out --invite and --min-workers"),
        ("runtime.restarts=1", "Leave out --restarts"),
        ("runtime.checkpoint_every=5", "Leave out --checkpoint-every"),
        ("runtime.checkpoint_s=5", "Leave out runtime.checkpoint_s"),
        ("runtime.record=true", "Leave out --record"),
        ("work.shared=true", "Leave out work.shared"),
        ("work.until=2999-01-01T00:00:00", "Leave out --for and --until"),
        ("merge=apart", 'Leave out merge = "apart"'),
        ("merge=median", "median"),
    ],
)
def test_settings_that_rounds_cannot_have_are_refused(setting: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        make_plan("digits", ["method=dpsgd", setting])


def test_a_script_cannot_have_a_round_based_method() -> None:
    with pytest.raises(ConfigError, match="a script"):
        make_plan(None, ["method=dpsgd"], Script(file=OWN))
