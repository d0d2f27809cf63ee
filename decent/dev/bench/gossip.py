"""Measure what gossip costs training: the same training loop with and without it, in turn.

Two real workers have a large MLP. A process makes `steps` local steps without gossip, then as many
with gossip, and repeats this for a number of rounds. Both train the same model: two models would
lie differently in memory, which alone can make the steps of one take half as long again.

In the case `packed` both workers train; on a machine with two cores, each training process then
shares its core with a communicator. In the case `spare` the second worker only answers, and the
communicators have a core to themselves. On a GPU, a step ends when its work on the device is done.
"""

from __future__ import annotations

import json
import math
import statistics
import sys
import tempfile
import time
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from torch import nn

import decent
from decent.config import from_dict
from decent.errors import RuntimeFault
from decent.inputs.script import Script
from decent.launcher import launch
from decent.model.devices import find_devices
from decent.system import resources

LAYERS = 5
FILE = "bench.json"
"""where worker 0 writes its measurements"""


def bench_gossip(
    case: str,
    parameters: int,
    batch: int,
    steps: int,
    rounds: int,
    rate: float,
    device: str = "cpu",
    dtype: str = "float32",
    averaging: str = "pairs",
) -> dict[str, Any]:
    """Benchmark how much `gossip.step()` slows down a training step.

    Return the times of worker 0: medians of a step with and without gossip in milliseconds, their
    ratio, how long `gossip.step()` took, and how long it waited for the communicator.
    """
    find_devices(device)
    arguments = [case, device, dtype, *map(str, (parameters, batch, steps, rounds))]
    tables: dict[str, Any] = {"workers": 2, "averaging": averaging, "runtime": {"threads": 1}}
    if averaging == "pairs":
        tables["topology"] = {"name": "line", "rate": rate}
    config = from_dict(tables).running(Script(file=__file__, arguments=tuple(arguments)))
    with tempfile.TemporaryDirectory() as folder:
        outcome = launch(config, Path(folder))
        if outcome["faults"]:
            raise RuntimeFault(f"a worker has failed: {outcome['faults'][0]['what']}")
        measured = json.loads((Path(folder) / FILE).read_text())
        stats = outcome["results"][0]["stats"]
    return {
        **_summarise_timings(measured, stats),
        "case": case,
        "batch": batch,
        "averaging": averaging,
        "rate": rate,
        "cores": resources.cores(),
        "device": device,
        "dtype": dtype,
    }


def _summarise_timings(measured: dict[str, Any], stats: dict[str, Any]) -> dict[str, Any]:
    """Compute step times, overhead ratios and wait percentiles from worker 0's raw timings."""
    rounds = list(zip(measured["gossip_rounds"], measured["alone_rounds"], strict=True))
    ratios = [statistics.median(gossip) / statistics.median(alone) for gossip, alone in rounds]
    alone = list(chain(*measured["alone_rounds"]))
    gossip = list(chain(*measured["gossip_rounds"]))
    waits = sorted(measured["waits_s"]) or [0.0]
    calls = sorted(measured["calls_s"])
    exchanges = stats["completed"] + stats["answered"] + stats["means"]
    return {
        "parameters": measured["parameters"],
        "step_ms_alone": 1e3 * statistics.median(alone),
        "step_ms_gossip": 1e3 * statistics.median(gossip),
        "ratio": statistics.median(ratios),
        "ratio_of_means": statistics.mean(gossip) / statistics.mean(alone),
        "cpu_ratio": measured["cpu_gossip_s"] / measured["cpu_alone_s"],
        "exchanges_per_step": exchanges / len(gossip),
        "call_ms_mean": 1e3 * statistics.mean(calls),
        "call_ms_median": 1e3 * statistics.median(calls),
        "call_ms_max": 1e3 * calls[-1],
        "wait_ms_median": 1e3 * statistics.median(waits),
        "wait_ms_p99": 1e3 * waits[int(0.99 * (len(waits) - 1))],
        "wait_ms_max": 1e3 * waits[-1],
    }


# the script of the workers


def build(width: int) -> nn.Module:
    """Return an MLP with layers of this width."""
    layers = [part for _ in range(LAYERS) for part in (nn.Linear(width, width), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def train(
    case: str, device: str, dtype: str, parameters: int, batch: int, steps: int, rounds: int
) -> None:
    """Train a model without `gossip.step()` and with it, in turn.

    Without it, local time stands still, so no exchange is started.
    """
    world = decent.world()
    torch.manual_seed(0)
    width = round(math.sqrt(parameters / LAYERS))
    kind = {"device": torch.device(device), "dtype": getattr(torch, dtype)}
    model = build(width).to(**kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    x = torch.randn(batch, width).to(**kind)
    step_times: dict[str, list[list[float]]] = {"alone": [], "gossip": []}
    used_cpu_s = {"alone": 0.0, "gossip": 0.0}
    calls_s: list[float] = []

    def time_training_steps(name: str) -> None:
        times_s = []
        start_cpu_s = time.process_time()
        for _ in range(steps):
            start_s = time.perf_counter()
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            if name == "gossip":
                call_s = time.perf_counter()
                gossip.step()
                calls_s.append(time.perf_counter() - call_s)
            if x.is_cuda:
                torch.cuda.current_stream().synchronize()
            times_s.append(time.perf_counter() - start_s)
        step_times[name].append(times_s)
        used_cpu_s[name] += time.process_time() - start_cpu_s

    gossip = decent.Gossip(model, optimizer)
    if case == "packed" or world.me == 0:
        for _ in range(rounds):
            time_training_steps("alone")
            time_training_steps("gossip")
    gossip.merge()
    gossip.close()
    if world.me == 0 and world.folder is not None:
        result = {
            "parameters": sum(p.numel() for p in model.parameters()),
            "alone_rounds": step_times["alone"],
            "gossip_rounds": step_times["gossip"],
            "cpu_alone_s": used_cpu_s["alone"],
            "cpu_gossip_s": used_cpu_s["gossip"],
            "waits_s": gossip.waits_s,
            "calls_s": calls_s,
        }
        (world.folder / FILE).write_text(json.dumps(result))


if __name__ == "__main__":
    arguments = sys.argv[1:]
    train(arguments[0], arguments[1], arguments[2], *map(int, arguments[3:]))
