"""Let two workers average known values through a device, to see whether decent works with it.

This module is also the script of these workers. Worker i begins with (2i + 1) times a pattern, so
the mean is twice the pattern. Each local step computes on the device, and changes nothing.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
from torch import Tensor, nn

from decent.errors import RuntimeFault
from decent.execution import run
from decent.runtime.training.gossip import Gossip
from decent.runtime.world import here

SIDE = 1024
"""rows and columns of the weight"""
SECONDS = 3.0
"""of local steps"""
PATIENCE_S = 60.0
"""for the first exchange, on a busy machine"""
TOLERANCE = 1e-4
SETTINGS = {"init": "own", "averaging": "pairs", "merge.norm_statistics": "average"}


class Trial(NamedTuple):
    """The largest errors on the device, after exchanges during training and after the merge; and
    the share of the time that `gossip.step()` took."""

    exchanged_error: float
    merged_error: float
    share: float

    @property
    def is_right(self) -> bool:
        """True if both errors are within the tolerance."""
        return self.exchanged_error <= TOLERANCE and self.merged_error <= TOLERANCE


def try_device(device: str) -> list[Trial]:
    """Return what each worker has found. Raises RuntimeFault with the error of one that fails."""
    with TemporaryDirectory() as folder:
        arguments = [device, folder]
        result = run(
            __file__, Path(folder, "run"), workers=2, settings=SETTINGS, arguments=arguments
        )
        if not result.ok:
            faults = result.summary["faults"]
            raise RuntimeFault(faults[0]["what"] if faults else "the run has failed")
        return [Trial(*json.loads(Path(folder, str(me)).read_text("ascii"))) for me in range(2)]


def _run_worker(device: str, me: int) -> Trial:
    pattern = torch.linspace(-1, 1, SIDE * SIDE).view(SIDE, SIDE)
    linear, norm = nn.Linear(SIDE, SIDE, bias=False), nn.BatchNorm1d(SIDE, affine=False)
    linear.weight.data.copy_((2 * me + 1) * pattern)
    model = nn.Sequential(linear, norm).to(device).eval()
    batch = torch.ones(64, SIDE, device=device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with Gossip(model, optimizer) as gossip:
        norm.get_buffer("running_mean").fill_(2 * me + 1)
        end_s = time.perf_counter() + PATIENCE_S
        while True:
            share = _train(model, optimizer, gossip, batch)
            exchanged = _error(linear.weight, 2 * pattern)
            if exchanged <= TOLERANCE or time.perf_counter() > end_s:
                break
        gossip.merge(samples=1)
    merged = max(_error(linear.weight, 2 * pattern), _error(norm.get_buffer("running_mean"), 2))
    return Trial(exchanged, merged, share)


def _train(
    model: nn.Module, optimizer: torch.optim.Optimizer, gossip: Gossip, batch: Tensor
) -> float:
    """Make local steps for `SECONDS`, and return the share of `gossip.step()` in that time."""
    start_s, gossip_s = time.perf_counter(), 0.0
    while time.perf_counter() < start_s + SECONDS:
        model(batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        before_s = time.perf_counter()
        gossip.step()
        gossip_s += time.perf_counter() - before_s
    return gossip_s / (time.perf_counter() - start_s)


def _error(values: Tensor, expected: Tensor | float) -> float:
    return float((values.detach().cpu() - expected).abs().nan_to_num(torch.inf).max())


if __name__ == "__main__":
    device, folder = sys.argv[1:]
    me = here().me
    Path(folder, str(me)).write_text(json.dumps(_run_worker(device, me)), "ascii")
