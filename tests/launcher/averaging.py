"""Settings for the two ways to average, and checks that the intended one has run.

`Probe` is a script that shows whether workers learn from each other, at any point of a run.
"""

import json
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from decent.config import Config
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from launcher.jobs import PATIENCE_S, config

SETTINGS: dict[str, dict[str, Any]] = {
    "all": {"averaging": "all"},
    "pairs": {"averaging": "pairs", "topology.rate": 0.5},  # many exchanges in a short run
}
both_ways = pytest.mark.parametrize("averaging", ["all", "pairs"])
with_the_default = pytest.mark.parametrize("averaging", ["all"])
"""for tests in which the way to average does not matter"""


def config_with(averaging: str, workers: int, **settings: Any) -> Config:
    """Return `jobs.config` for a way to average."""
    given = {key.replace("__", "."): value for key, value in settings.items()}
    return config(workers, **SETTINGS[averaging] | given)


def options_for(averaging: str) -> list[str]:
    """Return the options of a command for a way to average."""
    pairs = SETTINGS[averaging].items()
    return [word for key, value in pairs for word in ("--set", f"{key}={value}")]


def check_counters(averaging: str, counters: Sequence[Mapping[str, Any]]) -> None:
    """Check that each worker has averaged in this way, and none in the other."""
    means = [each["means"] for each in counters]
    exchanges = [each["completed"] + each["answered"] for each in counters]
    used, unused = (means, exchanges) if averaging == "all" else (exchanges, means)
    assert min(used) > 0, counters
    assert max(unused) == 0, counters


def check_outcome(averaging: str, outcome: Mapping[str, Any]) -> None:
    """Check the counters of the merged workers in the outcome of a run."""
    results = {each["id"]: each for each in outcome["results"]}
    check_counters(averaging, [results[me]["stats"] for me in outcome["merged_among"]])


def check_run_folder(averaging: str, folder: Path) -> None:
    """Check the counters of the merged workers in the summary of a run."""
    summary = read_json(folder / "summary.json")
    assert summary["averaging"] == averaging
    workers = summary["workers"]
    counters = [workers[me]["exchanges"] for me in summary["merged_among"]]
    assert None not in counters, f"{folder} lacks the counters of some workers"
    check_counters(averaging, counters)


def hears(folder: Path, me: int, peer: int, again: bool = False) -> bool:
    """Return whether worker `me` of a running run takes `peer` for neither silent nor dead. With
    `again`, it must have done so before."""
    whole_lines = RunFolder(folder).worker(me).trace.read_text().split("\n")[:-1]
    about_peer = [each for each in map(json.loads, whole_lines) if each.get("peer") == peer]
    names = [each.get("what", each["event"]) for each in about_peer]
    changes = [name for name in names if name in ("peer silent", "peer dead", "heard again")]
    return changes[-1] == "heard again" if changes else not again


def until(condition: Callable[[], object], what: str, *processes: subprocess.Popen[Any]) -> None:
    """Wait for a condition. Fail if it takes too long, or if one of the processes ends."""
    end_s = time.perf_counter() + PATIENCE_S
    while not condition():
        for process in processes:
            assert process.poll() is None, f"{process.args} has ended before: {what}"
        assert time.perf_counter() < end_s, f"not in {PATIENCE_S:.0f} s: {what}"
        time.sleep(0.1)


PROBE = """
import os, sys, time, torch, decent
from pathlib import Path

signals = Path(sys.argv[1])
me, n = decent.world().me, decent.world().n
model = torch.nn.Linear(n, 8, bias=False)  # a row for each round, a column for each worker
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
with decent.Gossip(model, optimizer) as gossip:
    while not (signals / "enough").exists():
        row = len([*signals.glob("round-*")])
        optimizer.zero_grad()
        (-model.weight[row, me]).backward()
        optimizer.step()
        gossip.step()
        learned = signals / f"learned-{row}-{me}"
        if model.weight[row].min() > 0.1 and not learned.exists():
            (signals / f"pid-{me}").write_text(str(os.getpid()))
            learned.touch()
        time.sleep(0.02)
"""


class Probe:
    """A script in `folder` that trains until `stop`, and the files by which a test directs it.

    In each round, every worker trains one parameter of its own, which begins at 0. So a worker in
    whose model all parameters of the round have grown has learned from all others, in that round.
    """

    def __init__(self, folder: Path, workers: int) -> None:
        self._signals = folder / "signals"
        self._signals.mkdir(parents=True)
        self._workers = workers
        self._round = 0
        (folder / "train.py").write_text(PROBE)
        self.command = ["train.py", str(self._signals)]
        """the script and its arguments, for a command that runs in `folder`"""

    def learn_from_each_other(self, *processes: subprocess.Popen[Any]) -> None:
        """Begin a round, and wait until every worker has learned from all others in it.

        Fail if one of the processes ends before.
        """
        self._round += 1
        (self._signals / f"round-{self._round}").touch()
        files = [self._signals / f"learned-{self._round}-{me}" for me in range(self._workers)]
        until(lambda: all(map(Path.exists, files)), f"round {self._round} is learned", *processes)

    def pids(self) -> list[int]:
        """Return the process of each worker in the latest round."""
        return [int((self._signals / f"pid-{me}").read_text()) for me in range(self._workers)]

    def stop(self) -> None:
        """Let the workers end their training and merge."""
        (self._signals / "enough").touch()


def check_one_model(averaging: str, folders: Iterable[Path], workers: int) -> None:
    """Check that the run folders of all machines have the same model, merged from all workers."""
    models = set()
    for folder in folders:
        summary = read_json(folder / "summary.json")
        assert summary["merged_among"] == [*range(workers)]
        check_run_folder(averaging, folder)
        models.add((folder / "merged.safetensors").read_bytes())
    assert len(models) == 1
