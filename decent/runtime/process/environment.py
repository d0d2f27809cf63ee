"""The environment variables that tell a script its rank and its run folder.

A script under `decent launch` finds the run's folder in DECENT_RUN and, unless `runtime.ranks` is
false, its number in the variables of torchrun. Some libraries take these as an order to form a
process group, in which all workers would average their gradients at every step (Accelerate, and so
the Trainer of Transformers), or log at the first rank only (Lightning). They also use all GPUs that
they see, or always the first. So when such a library is imported, the variables are removed, and
each worker sees only its own GPU. Until then, a script with a Gossip may choose one by its rank.

A script without a Gossip has to do what it does alone. So it sees only its own GPU from the start.
It gets the variables only if it needs them, and not if it looks whether torchrun has started it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.abc import MetaPathFinder
from pathlib import Path
from typing import Any

from decent.files.worker_log import say
from decent.inputs.script import IN_WORKER
from decent.runtime.attached.main_process import shown_rank
from decent.runtime.world import World
from decent.system import cards

LIBRARIES = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning")
RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
OTHER_GPU = (
    "the script sets {name}={value}, so worker {worker} may share a GPU with another worker. "
    "Remove that setting from the script, and set the variable for the command"
)


def set_environment(world: World, is_attached: bool = False) -> None:
    """Set the environment variables that tell a script its rank, the world size and the folder."""
    folder = world.folder or Path(os.environ.get(IN_WORKER, ""))  # ranks above 0 inherit it
    os.environ[IN_WORKER] = str(folder.resolve())
    if world.ranks > 1:
        os.environ.update(_torchrun_variables(world.rank, world.ranks, range(world.ranks)))
        return
    here = world.here or range(world.n)
    variables = _torchrun_variables(world.me, world.n, here)
    if is_attached and len(here) > max(1, len(cards.visible_gpus())):
        world.shared_devices.update({"cuda", "mps", "xpu"})
    if is_attached and show_own_gpu(here.index(world.me), len(here)):
        variables["LOCAL_RANK"] = "0"
        if len(here) > 1 and "cuda" not in world.shared_devices:
            _warn_of_other_gpu(world)
    if world.config.runtime.ranks and is_attached:
        _expose_ranks_on_demand(variables, world.asked_for_rank)
    elif world.config.runtime.ranks:
        os.environ.update(variables)
        if loaded := sys.modules.keys() & {*LIBRARIES}:
            _hide_ranks(variables, min(loaded))
        else:
            sys.meta_path.insert(0, _ImportCallback(partial(_hide_ranks, variables)))


def _warn_of_other_gpu(world: World) -> None:
    """Warn if the script replaces this worker's GPU by one that another worker may have."""
    own = cards.visible_gpus()
    kind: Any = type(os.environ)

    class Environment(kind):  # type: ignore[misc]
        def __setitem__(self, name: str, value: str) -> None:
            super().__setitem__(name, value)
            if name not in (cards.VISIBLE, cards.VISIBLE_FOR_AMD) or "cuda" in world.shared_devices:
                return
            if cards.visible_gpus()[:1] not in (own, []):
                world.shared_devices.add("cuda")
                world.warnings.append(OTHER_GPU.format(name=name, value=value, worker=world.me))
                say(world.warnings[-1])

    os.environ.__class__ = Environment


def _expose_ranks_on_demand(variables: Mapping[str, str], asked: list[str]) -> None:
    """Expose the rank `variables` only to code that requires them, and list those in `asked`.

    `os.environ[name]` finds them, and `get` does if its default is a rank of 0. The `LIBRARIES` use
    `get`, so that ends with their import; RANK then only tells the main process from the others.
    """
    kind: Any = type(os.environ)

    class Environment(kind):  # type: ignore[misc]
        def __getitem__(self, name: str) -> Any:
            if name in variables and name not in self:
                asked.append(name)
                return variables[name]
            return super().__getitem__(name)

        def __contains__(self, name: Any) -> bool:
            try:
                super().__getitem__(name)
            except KeyError:
                return False
            return True

        def get(self, name: str, default: Any = None) -> Any:
            is_rank = name.endswith("RANK") and name in variables and default in (0, "0")
            is_given = is_rank and not any(each in sys.modules for each in LIBRARIES)
            if is_rank and name == "RANK" and not (is_given or name in self):
                return str(shown_rank())
            return self[name] if is_given or name in self else default

        def pop(self, name: str, *default: Any) -> Any:
            return default[0] if default and name not in self else super().pop(name)

        def setdefault(self, name: str, value: str) -> Any:
            if name not in self:
                self[name] = value
            return self[name]

    os.environ.__class__ = Environment


def _torchrun_variables(rank: int, size: int, here: Sequence[int]) -> dict[str, str]:
    """Return the variables for `rank` of `size`; `here` are the ranks on this machine."""
    values = rank % size, here.index(rank), size, len(here)
    return dict(zip(RANK_VARIABLES, map(str, values), strict=True))


class _ImportCallback(MetaPathFinder):
    """An import hook that runs a callback when one of the `LIBRARIES` is first imported."""

    def __init__(self, call: Callable[[str], None]) -> None:
        self._call = call

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        if name in LIBRARIES:
            sys.meta_path.remove(self)
            self._call(name)


def _hide_ranks(variables: Mapping[str, str], library: str) -> None:
    for each in variables:
        os.environ.pop(each, None)
    say(
        f"{library} was imported: removed {', '.join(variables)} from the environment; "
        "decent.world() still has them"
    )
    show_own_gpu(int(variables["LOCAL_RANK"]), int(variables["LOCAL_WORLD_SIZE"]))


def show_own_gpu(worker: int, workers: int) -> bool:
    """Make only the GPU of the local rank `worker` visible. Return whether that was done.

    `workers` is the number on this machine. A single one keeps all GPUs that were chosen for it.
    """
    if workers == 1 and cards.are_visible_gpus_set():
        return False
    return cards.set_visible_gpus(worker)
