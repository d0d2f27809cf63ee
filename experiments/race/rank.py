"""One process of a rival: the script's training, with torch's own ways to communicate.

    python rank.py RANK MACHINES STORE_FILE

It reads a trial from each line of its input, and answers with a line of JSON.
"""

from __future__ import annotations

import json
import sys
import time
from types import SimpleNamespace
from typing import Any

import script
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel

BUCKETS = 8


def wrap(model: nn.Module, bucket_bytes: float) -> DistributedDataParallel:
    """Return the model under DDP. All ranks have the same seed, so it is not broadcast."""
    return DistributedDataParallel(
        model, bucket_cap_mb=bucket_bytes / 2**20, init_sync=False, gradient_as_bucket_view=True
    )


def run(trial: SimpleNamespace) -> dict[str, Any]:
    """Train. Return the steps' ends if they are paced, or else the loss and an exchange's bytes."""
    torch.manual_seed(trial.seed)
    model = script.make_model(trial.width, trial.depth)
    size = sum(each.nbytes for each in model.parameters())
    trained: nn.Module = model
    if trial.contender in ("ddp", "fp16"):
        trained = wrap(model, size / BUCKETS)
    if trial.contender == "fp16":
        trained.register_comm_hook(None, fp16_compress_hook)
        size //= 2
    if trial.contender == "powersgd":
        trained = wrap(model, 2 * size)  # with gloo, the hook needs a single bucket
        state = PowerSGDState(None, trial.setting, start_powerSGD_iter=2)
        if trial.step_s:
            state.start_powerSGD_iter = 0  # uncompressed steps take minutes on a slow link
        trained.register_comm_hook(state, powerSGD_hook)
    if trial.step_s:
        script.set_pace(model, trial.step_s)

    ends_s = []
    own_rows = slice(dist.get_rank(), None, trial.machines)
    dist.barrier()
    for step in script.train(trained, trial.steps, trial.lr, own_rows):
        if trial.contender == "local" and (step % trial.setting == 0 or step == trial.steps):
            average_parameters(model.parameters(), dist.group.WORLD)
        ends_s.append(time.monotonic())

    if trial.step_s or dist.get_rank() > 0:
        return {"ends_s": ends_s}
    if trial.contender == "powersgd":
        size = round(size / state.compression_stats()[0])
    return {"loss": script.evaluate(model), "bytes": size}


def main() -> None:
    rank, machines, store = sys.argv[1:]
    dist.init_process_group("gloo", f"file://{store}", rank=int(rank), world_size=int(machines))
    for line in sys.stdin:
        print("RESULT", json.dumps(run(SimpleNamespace(**json.loads(line)))), flush=True)


if __name__ == "__main__":
    main()
