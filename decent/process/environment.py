"""The environment variables that tell a script its rank and its run folder, and those that it sets.

A script under `decent launch` finds the run's folder in DECENT_RUN and, unless `runtime.ranks` is
false, its number in the variables of torchrun. Some libraries take these as an order to form a
process group, in which all workers would average their gradients at every step (Accelerate, and so
the Trainer of Transformers), or log at the first rank only (Lightning). They also use all GPUs that
they see, or always the first. So when such a library is imported, the variables are removed, and
each worker sees only its own GPU. Until then, a script with a Gossip may choose one by its rank.

A script without a Gossip has to do what it does alone. So it sees only its own GPU from the start.
It gets the variables only if it needs them, and not if it looks whether torchrun has started it.
"""

import builtins
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.abc import MetaPathFinder
from pathlib import Path
from typing import Any

from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.inputs.script import IN_WORKER
from decent.runtime.world import World
from decent.system import cards
from decent.user_scripts import limits
from decent.user_scripts.main_process import shown_rank

LIBRARIES = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning")
RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
READ_AT_IMPORT = re.compile(
    r"(PYTORCH|TORCH|ATEN_|C10_|FBGEMM|TRITON|CUDA_|HIP_|HSA_|ROC|AMD_|SYCL_|ZE_|G?OMP_|KMP_|MKL"
    r"|DNNL_|ONEDNN_|OPENBLAS_|NPY_|NUMPY_|NUMBA_)"
)
"""the variables of the libraries that a worker has loaded before its script begins"""
READ_LATER = re.compile(
    r".*_VISIBLE_DEVICES|ZE_AFFINITY_MASK|(OMP|MKL|OPENBLAS)_NUM_THREADS|CUDA_DEVICE_ORDER"
    r"|KMP_DUPLICATE_LIB_OK|KMP_INIT_AT_FORK|PYTORCH_NVML_BASED_CUDA_CHECK"
)
"""those among them that work anyway. Importing scikit-learn or Lightning sets the last three"""
ranks_of_script: dict[str, str] = {}
"""the rank variables that this worker's script can get, even if they are not in its environment"""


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
    if is_attached and world.n > 1 and cards.visible_gpus():
        _divide_gpus_of_script(world, here.index(world.me), len(here))
    if world.config.runtime.ranks and is_attached:
        expose_ranks_on_demand(variables, world.asked_for_rank)
    elif world.config.runtime.ranks:
        ranks_of_script.update(variables)
        os.environ.update(variables)
        if loaded := sys.modules.keys() & {*LIBRARIES}:
            _hide_ranks(variables, min(loaded))
        else:
            sys.meta_path.insert(0, _ImportCallback(partial(_hide_ranks, variables)))


def _divide_gpus_of_script(world: World, worker: int, workers: int) -> None:
    """If the script chooses GPUs by a variable, give this `worker` of the machine one of those.

    To ask for GPU 0, or for one by rank, means any single GPU, so the worker keeps its own.
    """
    own = cards.visible_gpus()
    choosing = cards.VISIBLE, cards.VISIBLE_FOR_AMD, cards.VISIBLE_FOR_INTEL, cards.BELOW_HIP
    kind: Any = type(os.environ)

    class GpuEnvironment(kind):  # type: ignore[misc]
        def __setitem__(self, name: str, value: str) -> None:
            chosen = cards.gpus_in(value) if name in choosing else []
            if not chosen or value == self.get(name):
                return super().__setitem__(name, value)  # type: ignore[no-any-return]
            is_any = chosen == ["0"] or (len(chosen) == 1 and world.asked_for_rank)
            if is_any and name != cards.BELOW_HIP:
                value = own[0]
            elif len(chosen) < workers and "cuda" not in world.shared_devices:
                raise ConfigError(
                    f"the script sets {name}={value}, which is too few GPUs for {workers} workers",
                    remedy=f"use -n {len(chosen)}, or remove that setting from the script",
                )
            elif workers > 1 and name != cards.BELOW_HIP:  # there, it has its number already
                value = chosen[worker % len(chosen)]
            super().__setitem__(name, value)

    os.environ.__class__ = GpuEnvironment


def before_import_of_torch(world: World, call: Callable[[], None]) -> None:
    """When the script first imports torch, let the variables that it has set by then take effect.

    For most, the worker has to start again in a new interpreter. `call` applies the others.
    """
    original = builtins.__import__
    before = dict(os.environ)
    is_imported = False

    def watch(name: str, *arguments: Any, **options: Any) -> Any:
        nonlocal is_imported
        if not is_imported and name.partition(".")[0] == "torch":
            is_imported = True
            if builtins.__import__ is watch:
                builtins.__import__ = original
            changed = dict(os.environ.items() - before.items())
            late = sorted(k for k in changed if READ_AT_IMPORT.match(k) and not READ_LATER.match(k))
            if late and not world.rank and "variables" not in world.limits:
                why = f"it starts again, so that torch is loaded with {', '.join(late)}"
                limits.restart(world, {"variables": {key: changed[key] for key in late}}, why)
            call()
        return original(name, *arguments, **options)

    builtins.__import__ = watch  # finders are not asked for a module that is loaded


def expose_ranks_on_demand(variables: Mapping[str, str], asked: list[str]) -> None:
    """Expose the rank `variables` only to code that requires them, and list those in `asked`.

    `os.environ[name]` finds them, and `get` does if its default is a rank of 0. The `LIBRARIES` use
    `get`, so that ends with their import; RANK then only tells the main process from the others.
    """
    ranks_of_script.update(variables)
    kind: Any = type(os.environ)

    class RankEnvironment(kind):  # type: ignore[misc]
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

    os.environ.__class__ = RankEnvironment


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
