"""Measure whether a long run leaks resources: real workers that exchange without a pause.

Every worker trains a simple quadratic function in short steps, and plans more exchanges than there
is time for. The memory and open files of each process are sampled, and the sizes of the journals.
What grows between the first two minutes and the end, except the journals, is a leak.
"""

import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import nn

import decent
from decent.config import from_dict
from decent.errors import ConfigError, RuntimeFault
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.inputs.script import Script
from decent.launcher import launch

Figures = dict[str, Any]
EARLY_S = 120.0
"""when caches and the state have reached the size that they keep"""
SAMPLE_S = 1.0
"""the time between two samples"""
STEP_S = 0.02
"""the pause after a local step"""
JOURNALS = ("trace", "ledger")


def bench_soak(
    minutes: float,
    workers: int = 2,
    params: int = 2_000_000,
    codec: str = "exact",
    shared_memory: bool = True,
    rate: float = 4.0,
    on_sample: Callable[[str], None] = print,
) -> Figures:
    """Run workers for `minutes`; return their resource use early on, at the end, and its growth.

    In a run of less than four minutes, the first ones are those after half of the time. `rate` is
    the number of models that a worker should send per step.
    """
    if minutes <= 0:
        raise ConfigError(f"--minutes {minutes}", "a number above 0")
    if params < 1:
        raise ConfigError(f"--params {params}", "1 or more")
    if workers < 2:
        raise ConfigError(f"--workers {workers}", "2 or more")
    config = from_dict(
        {
            "workers": workers,
            "topology": {"name": "ring" if workers > 2 else "line", "rate": rate},
            "exchange": {"codec": codec},
            "runtime": {"threads": 1, "shared_memory": shared_memory},
        }
    ).running(Script(file=__file__, arguments=(str(params), str(60 * minutes))))
    with tempfile.TemporaryDirectory() as folder:
        sampler = Sampler(Path(folder), min(EARLY_S, 30 * minutes), on_sample)
        outcome = launch(config, Path(folder), on_status=sampler.update)
        if outcome["faults"]:
            raise RuntimeFault(f"a worker has failed: {outcome['faults'][0]['what']}")
    return {
        "minutes": minutes,
        "workers": workers,
        "parameters": params,
        "codec": codec,
        "shared_memory": shared_memory,
        **sampler.figures(),
    }


class Sampler:
    """Samples the processes of the run in `folder` while all workers train.

    It keeps the first sample after `early_s` seconds, and the latest one.
    """

    def __init__(self, folder: Path, early_s: float, note: Callable[[str], None]) -> None:
        self._folder = folder
        self._early_s = early_s
        self._note = note
        self._start_s: float | None = None
        self._next_s = 0.0
        self._early: Figures | None = None
        self._latest: Figures | None = None

    def update(self, statuses: list[WorkerStatus]) -> None:
        """Take a sample if one is due. The launcher calls this with the statuses of the workers."""
        if any(each["state"] != "training" for each in statuses):
            return
        now_s = time.perf_counter()
        if self._start_s is None:
            self._start_s = now_s
        at_s = now_s - self._start_s
        if at_s < self._next_s:
            return
        self._next_s = at_s + SAMPLE_S
        try:
            sample = self._sample_resources(at_s, statuses)
        except psutil.Error:
            return
        processes = [each for each in sample.values() if isinstance(each, dict)]
        if len(processes) < 2 * len(statuses) or not all(each["pss_mb"] for each in processes):
            return  # a process has ended since its status was sent
        self._latest = sample
        if self._early is None and at_s >= self._early_s:
            self._early = self._latest
            self._note(f"after {at_s:.0f} s: {self._latest['exchanges']:,.0f} exchanges")

    def figures(self) -> Figures:
        """Return the resource use early in the run, at its end, and the difference."""
        early = self._early
        end = self._latest
        if early is None or end is None or early is end:
            raise RuntimeFault("the workers stopped before their resource use was measured twice")
        exchanges = end["exchanges"] - early["exchanges"]
        early["exchanges_per_s"] = early["exchanges"] / early["at_s"]
        end["exchanges_per_s"] = exchanges / (end["at_s"] - early["at_s"])
        return {"early": early, "end": end, "difference": _resource_growth(early, end)}

    def _sample_resources(self, at_s: float, statuses: list[WorkerStatus]) -> Figures:
        sample: Figures = {"at_s": at_s}
        sample["exchanges"] = sum(each.get("completed", 0) for each in statuses)
        for each in statuses:
            me = each["worker"]
            training = psutil.Process(each["pid"])
            sample[f"training_{me}"] = _process_resource_use(training)
            for child in training.children():
                sample[f"communicator_{me}"] = _process_resource_use(child)
            for journal in JOURNALS:
                file = RunFolder(self._folder).worker(me).path / f"{journal}.jsonl"
                size = file.stat().st_size if file.exists() else 0
                sample[f"{journal}_{me}_mb"] = size / 2**20
        return sample


def _process_resource_use(process: psutil.Process) -> Figures:
    memory = process.memory_full_info()
    return {
        "rss_mb": memory.rss / 2**20,
        "pss_mb": memory.pss / 2**20,
        "open_files": process.num_fds(),
    }


def _resource_growth(early: Figures, end: Figures) -> Figures:
    """Return `end` minus `early` for each resource measurement, also in nested dicts."""
    found: Figures = {}
    for name, value in end.items():
        if isinstance(value, dict) and name in early:
            found[name] = _resource_growth(early[name], value)
        elif name in early:
            found[name] = value - early[name]
    return found


# the script of the workers


def train(parameters: int, seconds: float) -> None:
    """Minimise ½‖x − target‖². Each worker has another target, so the models never agree."""
    target = torch.randn(parameters)  # each worker has its own seed
    model = nn.ParameterList([nn.Parameter(torch.zeros(parameters))])
    [x] = model.parameters()
    optimizer = torch.optim.SGD([x], lr=0.01)
    x.grad = torch.empty(parameters)
    with decent.Gossip(model, optimizer) as gossip:
        end_s = time.perf_counter() + seconds
        while time.perf_counter() < end_s:
            torch.sub(x.detach(), target, out=x.grad)
            optimizer.step()
            gossip.step()
            time.sleep(STEP_S)
        gossip.merge()


if __name__ == "__main__":
    train(int(sys.argv[1]), float(sys.argv[2]))
