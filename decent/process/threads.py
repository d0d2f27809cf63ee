"""Give a worker its threads: those of torch, of numpy's BLAS, and of the processes that it starts.

A script gets what it has alone, divided among the workers that share its cores. `runtime.threads`
overrides that, and so do the variables of the libraries and `torch.set_num_threads`. A task has one
thread by default, so that its sums do not depend on the number of cores.

The libraries were loaded with one thread before the worker began (see `system.fork_server`), so
this module does what they would have done with the variables.
"""

import os
from contextlib import suppress

import msgspec
import torch

from decent.errors import DamagedFile
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.runtime.world import World
from decent.system import resources
from decent.system.fork_server import THREADS
from decent.system.tuning import set_blas_threads

OF_TORCH = "MKL_NUM_THREADS", THREADS
OF_BLAS = "OPENBLAS_NUM_THREADS", THREADS
"""the variables that each library reads; the first one that is set counts"""


class _Terms(msgspec.Struct):
    """The part of `launcher.agreement.LaunchSettings` that says where workers run."""

    workers: list[int]
    cores: str = ""


class WorkerThreads:
    """Sets the threads of this process when it is created, and again when more is known."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._exported: str | None = None  # the value of THREADS, if that is our share
        self._blas = 0
        runtime = world.config.runtime
        if runtime.threads != "auto" or not world.config.script.is_set:
            for name in {THREADS} | (os.environ.keys() & {*OF_TORCH, *OF_BLAS}):
                os.environ[name] = str(runtime.fixed_threads)
        self._apply()

    def update(self) -> None:
        """Follow new variables and new workers, unless the script has set torch's threads."""
        if torch.get_num_threads() == self._torch:
            self._apply()

    def _apply(self) -> None:
        alone = resources.physical_cores()
        if not _threads_in((THREADS,)) or os.environ[THREADS] == self._exported:
            processes = workers_on_these_cores(self._world) * self._world.ranks
            if processes > 1:
                self._exported = str(max(1, alone // processes))
                os.environ[THREADS] = self._exported
                self._world.shared_devices.add("cpu")
        torch.set_num_threads(_threads_in(OF_TORCH) or alone)
        self._torch = torch.get_num_threads()
        blas = _threads_in(OF_BLAS) or resources.cores()
        if blas != self._blas:  # otherwise a limit that the script has set stays
            self._blas = blas
            set_blas_threads(blas)


def _threads_in(variables: tuple[str, ...]) -> int:
    """Return the first valid number of threads in these variables, or 0."""
    for name in variables:
        outermost = os.environ.get(name, "").partition(",")[0].strip()
        if outermost.isdecimal() and int(outermost):
            return int(outermost)
    return 0


def workers_on_these_cores(world: World) -> int:
    """Count the workers of this command, and of the run's other commands on the same cores."""
    if not world.here or world.folder is None:
        return len(world.here) or world.n
    workers = {*world.here}
    others = {each.me for each in RunFolder(world.folder).existing_workers()} - workers
    cores = resources.identity_of_cores()
    for other in others:
        with suppress(OSError, DamagedFile):
            terms = read_json(RunFolder(world.folder).worker(other).terms, _Terms)
            if terms.cores == cores:
                workers |= others.intersection(terms.workers)
    return len(workers)
