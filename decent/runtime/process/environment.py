"""The environment variables that tell a script its place.

A script under `decent launch` finds the run's folder in DECENT_RUN and, unless `runtime.ranks` is
false, its number in the variables of torchrun. Some libraries take these as an order to form a
process group, in which all workers would average their gradients at every step (Accelerate, and so
the Trainer of Transformers), or log at the first rank only (Lightning). They also use all GPUs that
they see, or always the first. So when such a library is imported, the variables are removed, and
each worker sees a GPU of its own if there are enough.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import MetaPathFinder
from pathlib import Path
from typing import Any

import torch

from decent.inputs.script import IN_WORKER
from decent.runtime.world import World

LIBRARIES = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning")
RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
VISIBLE = "CUDA_VISIBLE_DEVICES"


def set_environment(world: World) -> None:
    """Set the environment variables that tell a script its place."""
    folder = world.folder or Path(os.environ.get(IN_WORKER, ""))  # ranks above 0 inherit it
    os.environ[IN_WORKER] = str(folder.resolve())
    if world.ranks > 1:
        os.environ.update(_torchrun_variables(world.rank, world.ranks, range(world.ranks)))
    elif world.config.runtime.ranks:
        variables = _torchrun_variables(world.me, world.n, world.here or range(world.n))
        os.environ.update(variables)
        sys.meta_path.insert(0, _HidesRanks(variables))


def _torchrun_variables(rank: int, size: int, here: Sequence[int]) -> dict[str, str]:
    """Return the variables for `rank` of `size`; `here` are the ranks on this machine."""
    values = rank, here.index(rank), size, len(here)
    return dict(zip(RANK_VARIABLES, map(str, values), strict=True))


class _HidesRanks(MetaPathFinder):
    """Removes `variables` when one of the `LIBRARIES` is imported; finds no modules itself."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        if name not in LIBRARIES:
            return
        for each in self._variables:
            os.environ.pop(each, None)
        sys.meta_path.remove(self)
        print(
            f"{name} was imported: removed {', '.join(self._variables)} from the environment; "
            "decent.world() still has them"
        )
        show_own_gpu(int(self._variables["LOCAL_RANK"]), int(self._variables["LOCAL_WORLD_SIZE"]))


def show_own_gpu(worker: int, workers: int) -> None:
    """Let this process see one GPU, if this machine has one for each of its `workers`."""
    count = torch.cuda.device_count()
    if workers < 2 or count < workers or torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return
    seen = os.environ.get(VISIBLE) or ",".join(map(str, range(count)))
    os.environ[VISIBLE] = seen.split(",")[worker]
