"""Let all workers of a script begin with the same parameters, but with different random numbers.

Before a script starts, the random generators have the same seed at all workers, so a model that is
built without a seed is the same everywhere. (With `init = "own"` each worker has its own seed.)
When `Gossip` is created, each worker gets new seeds, which depend on its number and on what the
generators would have returned next. So a run can be repeated, and yet every worker shuffles, drops
and augments in its own way. When the `Gossip` is closed, the common numbers continue, so that all
workers split the data of a further training alike.

With private data, the first seeds follow from the site's secret, and the system gives those of the
steps. So no peer knows the noise of a step, and a resumed run does not repeat it.

A script may prevent both. If it sets different seeds before it builds the model, the model of
worker 0 counts (see `common_start`). If its data loader returns the same batches at all workers,
the user is warned at the end of the run; for that, each worker reports a digest of its first batch
(see `first_batch`).
"""

import random
from typing import Any

import numpy as np
import torch

from decent.files.run_folder import RunFolder
from decent.files.worker_log import say
from decent.model.inventory import ParameterInventory
from decent.model.model_file import save_run_model
from decent.runtime.shared.imports import after_import
from decent.runtime.training_process import unseeded
from decent.runtime.world import World
from decent.schedule import stream

States = tuple[Any, Any, torch.Tensor]


def seed_script(world: World) -> None:
    """Seed the global generators before a script starts, and those that it creates without a seed.

    They are alike at all workers, unless `init` is "own" or the site has a secret.
    """
    own = [world.me] if world.config.init == "own" else []
    numbers = stream(world.config.seed, "script", *own)
    if world.secret:
        numbers = stream(0, world.secret, *own)
    seed = int(numbers.integers(2**32))
    set_seeds(seed, seed, seed)
    if world.secret:  # the initial weights, which peers get, must not betray these
        random.seed(numbers.bytes(16))
        np.random.seed(numbers.integers(2**32, size=4))
        seed = int.from_bytes(numbers.bytes(16))
    else:
        after_import(["opacus"], unseeded.keep_secret)
    if world.secret or not world.is_site:
        unseeded.install(seed)
        world.on_own_gossip.append(unseeded.keep_secret)


def seed_worker(world: World, planned: int | None = None, begun: int = 0) -> States | None:
    """Give this worker its own random seeds. Return the generator states that all workers shared.

    Return None, and change nothing, for a single worker or a run without a script.

    `planned` is the script's number of steps, which may differ from the configuration's. `begun` is
    the number of steps done before, whose random numbers must not be repeated.
    """
    if planned and world.steps and planned != world.steps:
        say(
            f"the script plans {planned} steps and the configuration {world.steps}: {planned} are "
            "used"
        )
    if world.n == 1 or (world.folder is not None and not world.config.script.is_set):
        return None
    if world.span is None and not world.rejoins and not world.rank:
        shared = world.config.init == "common"
        parameters = "the same parameters as all workers" if shared else "its own parameters"
        say(
            f"worker {world.me} of {world.n} starts with {parameters} "
            f'(init = "{world.config.init}"); '
            "torch, NumPy and random now return different numbers at each worker"
        )
    names: list[str | int] = ["worker", world.me]
    if world.rank:
        names += [world.rank, begun]
    drawn = (
        random.getrandbits(32),
        int(np.random.randint(2**32, dtype=np.int64)),
        int(torch.randint(2**32, (), device="cpu")),
    )
    common = cpu_states()
    set_seeds(*(int(stream(each, *names).integers(2**32)) for each in drawn))
    if world.is_site:
        unseeded.seed_globals_from_system()
    return common


def cpu_states() -> States:
    """Return the states of the generators of Python, NumPy and torch on the CPU."""
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def set_cpu_states(states: States) -> None:
    """Restore the states of the random generators of Python, NumPy and torch on the CPU."""
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])


def set_seeds(for_python: int, for_numpy: int, for_torch: int) -> None:
    """Seed the generators, also those of GPUs."""
    random.seed(for_python)
    np.random.seed(for_numpy)
    torch.manual_seed(for_torch)


def save_initial_model(world: World, inventory: ParameterInventory, steps: int) -> None:
    """Save the initial model if the merge needs it; `steps` local steps were done so far."""
    if world.config.merge.base and world.folder and world.me == 0 and not steps:
        frozen = inventory.stored_once.unchanged()
        save_run_model(RunFolder(world.folder).initial, inventory.model, without=frozen)
