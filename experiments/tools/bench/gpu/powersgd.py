"""Train the model of `gpt.py` with DistributedDataParallel and torch's PowerSGD hook.

The ranks divide the batches that `gpt.py` has alone.
"""

import argparse
import os
import tempfile
from pathlib import Path

import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

from experiments.tools.bench.gpu import gpt

MATRIX_RANK = 16
"""For a width of 768, the factors then take about one bit per parameter, as decent's updates do."""
EXACT_STEPS = 2
"""The hook needs at least so many steps without compression."""
BUCKET_MB = 2**16
"""All gradients fit in one bucket. The hook starts all-reduces from callbacks, and with several
buckets, gloo's threads could run these in a different order at each rank."""


def train_rank(rank: int, options: argparse.Namespace, store: Path) -> None:
    cards = torch.cuda.device_count()
    backend = "nccl" if cards >= options.workers else "gloo"  # NCCL refuses two ranks on one card
    if cards:
        torch.cuda.set_device(rank % cards)
    torch.set_num_threads(max(1, torch.get_num_threads() // options.workers))
    distributed.init_process_group(backend, store.as_uri(), world_size=options.workers, rank=rank)
    model = gpt.make_model(options)
    if rank == 0:
        gpt.report(parameters=sum(each.numel() for each in model.parameters()), backend=backend)
    parallel = DistributedDataParallel(model, bucket_cap_mb=BUCKET_MB)
    state = PowerSGDState(None, MATRIX_RANK, EXACT_STEPS)
    parallel.register_comm_hook(state, powerSGD_hook)
    parts = ([rows[rank :: options.workers]] for (rows,) in gpt.make_loader(options))
    gpt.train(parallel, parts, options.steps)
    if rank == 0:
        gpt.evaluate(model, options)
    distributed.barrier()
    distributed.destroy_process_group()


def main() -> None:
    parser = gpt.make_parser()
    parser.add_argument("--workers", type=int, required=True)
    options = parser.parse_args()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")  # the host's name may have no address
    with tempfile.TemporaryDirectory() as folder:
        arguments = options, Path(folder, "store")
        start_processes(train_rank, arguments, options.workers)  # type: ignore[no-untyped-call]


if __name__ == "__main__":
    main()
