"""Checks that this machine has enough memory, file descriptors and GPUs for its workers."""

import warnings

from decent.config import Config
from decent.errors import ConfigError, InputWarning
from decent.system import cards, resources, torch_build

TRAINING_MB = 50
COMMUNICATOR_MB = 25
"""the memory of a worker's two processes without its model and data, if many workers share torch"""
FILES = 64
FILES_PER_PEER = 8
FILES_PER_WORKER = 4
"""the open files of a worker, those for each of its neighbours, and those of the launcher for each
worker"""
START_EACH_S = 5.0
"""how long a processor that is busy with other work may need to start one worker"""


def memory_mb(workers: int, apart: bool = False) -> int:
    """Return the minimum memory in MB that this many workers need.

    Workers that train `apart`, without communication, need less.
    """
    return workers * (TRAINING_MB + (0 if apart else COMMUNICATOR_MB))


def open_files(workers: int, neighbours: int) -> int:
    """Return the maximum number of file descriptors that one process of a run needs."""
    return FILES + max(FILES_PER_PEER * neighbours, FILES_PER_WORKER * workers)


def startup_time_s(workers: int) -> float:
    """Return the maximum delay between the first and the last local worker becoming ready.

    Other workers have to wait this long in addition to `runtime.start_s`.
    """
    return START_EACH_S * (workers - 1) / resources.cores()


def workers_for_gpus(gpus_per_worker: int = 1) -> int:
    """Return how many workers of a script this machine runs by default."""
    return max(1, len(cards.visible_gpus()) // gpus_per_worker)


def warn_of_shared_gpus(workers: int, gpus_per_worker: int) -> None:
    """Warn if this machine has too few GPUs, so that workers have to share them."""
    count = len(cards.visible_gpus())
    if 0 < count < workers * gpus_per_worker and workers > 1:
        warnings.warn(
            f"{workers} workers share {count} {'GPU' if count == 1 else 'GPUs'} on this machine. "
            "If the script trains there, each loads the model, and the run is hardly faster. Then "
            f"use -n {workers_for_gpus(gpus_per_worker)}, and --invite for other machines",
            InputWarning,
            stacklevel=2,
        )


def gpus_of_worker(config: Config) -> int:
    """Return how many GPUs each worker may use. Of a script, decent cannot know if it will."""
    may_use_gpu = config.script.is_set or config.runtime.device != "cpu"
    return config.runtime.gpus_per_worker if may_use_gpu else 0


def check_gpus(config: Config) -> None:
    """Raise ConfigError if the run may use a GPU on which torch fails.

    A build for other devices only gets a warning: the GPU may be a laptop's, and meant to be idle.
    """
    problem = torch_build.try_gpus().problem if gpus_of_worker(config) else ""
    if torch_build.FOR_OTHER_DEVICES.search(problem):
        warnings.warn(f"training on the CPU, because {problem}", InputWarning, stacklevel=2)
    elif problem:
        remedy = f"or set {cards.VISIBLE} to the GPUs that work, or to -1 for the CPU"
        raise ConfigError(problem, remedy=remedy)


def check_capacity(workers: int, neighbours: int, apart: bool = False) -> None:
    """Raise ConfigError if this machine lacks the memory or file descriptors for the workers."""
    needed_mb = memory_mb(workers, apart)
    free_mb = resources.free_mb()
    if 0 < free_mb < needed_mb:  # 0: unknown
        raise ConfigError(
            f"{workers} workers need at least {needed_mb / 1000:.1f} GB of memory, but "
            f"{free_mb / 1000:.1f} GB are free on this machine",
            remedy="start fewer workers here, or try more of them with decent simulate",
        )
    allowed, _ = resources.open_file_limits()
    needed = open_files(workers, neighbours)
    if 0 <= allowed < needed:  # -1: no limit
        raise ConfigError(
            f"{workers} workers need up to {needed} open files in one process, but {allowed} are "
            "allowed",
            remedy=f"run `ulimit -n {needed}`, or start fewer workers",
        )
