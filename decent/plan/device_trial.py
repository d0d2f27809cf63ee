"""Train a small model on some devices, to see whether decent works with them.

This module is also the script of the workers, two for each device. They train with continuous
means, each on its own batches. Their result is compared with two things:

    the loss     of the same training on the CPU, with all batches in one process
    a probe      that worker i moves by (2i + 1) times a pattern, so its mean is known
"""

import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
from torch import Tensor, nn

from decent.errors import RuntimeFault
from decent.execution import run
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.world import here

STEPS = 100
STEP_S = 0.05
"""the minimum duration of a step, to resemble real training"""
RATE = 0.1
FEATURES = 32
PROBE = 1 << 20
"""values in the probe"""
MOST_LAG = 0.25
"""the error of the probe before the merge, as a share of its mean. Without exchanges it is half"""
MOST_ERROR = 1e-3
"""the largest relative error of the probe after the merge"""
MOST_LOSS = 1.25
"""the largest ratio of the loss to that on the CPU"""
SETTINGS = {"schedule.scale_lr": False, "work.shared": False}


class TrialResult(NamedTuple):
    """One worker's result of the short training that tests averaging on a device.

    `lag` and `error` are the relative errors of a test parameter with a known average, before and
    after the merge.
    """

    device: str
    loss: float
    cpu_loss: float
    lag: float
    error: float
    added_s: float
    """the time that decent adds to a step"""

    @property
    def is_right(self) -> bool:
        """True if the loss and the averaging errors are within their tolerances."""
        has_learned = self.loss <= MOST_LOSS * self.cpu_loss
        return has_learned and self.lag <= MOST_LAG and self.error <= MOST_ERROR


def try_devices(devices: Sequence[str]) -> list[TrialResult]:
    """Train a test model with two workers on each device, and return each worker's result. Raises
    RuntimeFault if one fails."""
    workers = 2 * len(devices)
    with TemporaryDirectory() as folder:
        arguments = [folder, *devices]
        out = Path(folder, "run")
        result = run(__file__, out, workers=workers, settings=SETTINGS, arguments=arguments)
        if not result.ok:
            faults = result.summary["faults"]
            raise RuntimeFault(faults[0]["what"] if faults else "the run has failed")
        files = [Path(folder, str(me)) for me in range(workers)]
        return [TrialResult(*json.loads(each.read_text("ascii"))) for each in files]


class TrialModel(nn.Module):
    """A small regression network, plus a test parameter, `probe`, whose true average is known."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(FEATURES, 64), nn.Tanh(), nn.Linear(64, 1))
        self.pattern: Tensor
        self.register_buffer("pattern", torch.linspace(-1, 1, PROBE), persistent=False)
        self.probe = nn.Parameter(10 * self.pattern)

    def forward(self, x: Tensor) -> Tensor:
        """Return the loss."""
        x = x.to(self.probe.device)
        return nn.functional.mse_loss(self.net(x)[:, 0], x[:, 0].sin() + x[:, 1] * x[:, 2] / 4)

    def probe_error(self, workers: int) -> float:
        """Return the relative error of the test parameter's change against exact averaging."""
        wrong = self.probe.detach() - (10 + workers) * self.pattern
        return float(wrong.cpu().nan_to_num(torch.inf).norm() / self.pattern.cpu().norm()) / workers


def _batch(step: int, worker: int) -> Tensor:
    return torch.randn(256, FEATURES, generator=torch.Generator().manual_seed(1000 * worker + step))


@torch.no_grad()
def _held_out_loss(model: TrialModel) -> float:
    return float(model(torch.cat([_batch(STEPS + each, 0) for each in range(8)])))


def _train_on_cpu(workers: int) -> float:
    model = TrialModel()
    optimizer = torch.optim.SGD(model.net.parameters(), RATE)
    for step in range(STEPS):
        optimizer.zero_grad()
        model(torch.cat([_batch(step, each) for each in range(workers)])).backward()
        optimizer.step()
    return _held_out_loss(model)


def _time_step(
    model: TrialModel, optimizer: torch.optim.Optimizer, step: int, gossip: Gossip | None = None
) -> float:
    """Run one training step, and return its duration in seconds."""
    me = here().me
    start_s = time.perf_counter()
    optimizer.zero_grad()
    loss = model(_batch(step, me))
    loss.backward()
    model.probe.grad = model.pattern * -(2 * me + 1) / (RATE * STEPS)
    optimizer.step()
    if gossip is not None:
        gossip.step()
    loss.item()  # waits for the device
    return time.perf_counter() - start_s


def _run_worker(device: str, workers: int) -> TrialResult:
    model = TrialModel().to(device)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    alone_s = median(_time_step(model, optimizer, step) for step in range(20))
    model.load_state_dict(TrialModel().state_dict())
    times_s = []
    with Gossip(model, optimizer, steps=STEPS) as gossip:
        for step in range(STEPS):
            times_s.append(_time_step(model, optimizer, step, gossip))
            time.sleep(max(0.0, STEP_S - times_s[-1]))
        lag = model.probe_error(workers)
        gossip.merge(samples=1)
    losses = _held_out_loss(model), _train_on_cpu(workers)
    added_s = max(0.0, median(times_s) - alone_s)
    return TrialResult(device, *losses, lag, model.probe_error(workers), added_s)


if __name__ == "__main__":
    folder, *devices = sys.argv[1:]
    world = here()
    trial = _run_worker(devices[world.me // 2], world.n)
    Path(folder, str(world.me)).write_text(json.dumps(trial), "ascii")
