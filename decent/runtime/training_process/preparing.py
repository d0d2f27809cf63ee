"""`decent.first`: one worker of a machine prepares what all workers there need.

Before training, the first worker of each machine goes first, and the others wait for it. Each
worker writes to `prepared.json` which of its calls have ended, and how. If the first worker fails
or dies, the next one takes its place. Once `Gossip` exists, workers are at different steps and must
not wait for each other to arrive, so they only take turns. A call within another one does nothing.

Libraries have functions of their own for this purpose. They would do nothing in a worker, which
they take for a single process, so they are replaced when their modules are imported.
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import count
from multiprocessing import current_process
from pathlib import Path
from types import ModuleType
from typing import Any

from decent.errors import DamagedFile
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json, write_stored
from decent.inputs.script import IN_WORKER
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.imports import after_import
from decent.runtime.shared.waiting import Reminder
from decent.runtime.world import World, here
from decent.system.files import NO_LINKS
from decent.system.locks import PathLock

POLL_S = 0.03
TURN = "turn.lock"
"""the file that a worker locks while it is its turn, next to the workers' folders"""
REPLACED = {
    "accelerate.state": ("PartialState", "main_process_first", "local_main_process_first"),
    "transformers.training_args": ("TrainingArguments", "main_process_first"),
    "lightning.fabric.fabric": ("Fabric", "rank_zero_first"),
    "lightning_fabric.fabric": ("Fabric", "rank_zero_first"),
}
"""methods of other libraries that do the same as `first`: module → class and methods"""

END = "end"
"""stands for a call in `prepared.json` once the script has ended"""

_calls = count()
"""numbers the calls of this process"""
_outcomes: dict[str, bool] = {}
"""whether each call of this process has succeeded, by its number"""
is_in_block = False
"""also for the threads and child processes of the block, because the block may wait for them"""
_turn: PathLock | None = None
"""the lock, while it is this worker's turn"""


@contextmanager
def first() -> Iterator[None]:
    """Let one worker of each machine run the block before the others, which wait.

        with decent.first():
            if not path.exists():
                download(path)

    All workers run the block, so it has to check whether the work is done. If the first worker
    fails, the next one goes first. A script that runs alone does not wait. Blocks may be nested.
    """
    global is_in_block
    # multiprocessing sets this while a child repeats the top level of the script.
    if is_in_block or getattr(current_process(), "_inheriting", False):
        yield
        return
    with _choose_order(here()):
        is_in_block = True
        try:
            yield
        finally:
            is_in_block = False


def _choose_order(world: World) -> AbstractContextManager[None]:
    folder = _run_folder(world)
    if folder is None:
        return _first_of_process_group()
    if world.phases:
        return _one_worker_at_a_time(folder, world)
    return _first_worker_first(folder, world)


def _run_folder(world: World) -> Path | None:
    if world.rank:  # rank 0 of the worker has the folder
        return Path(os.environ[IN_WORKER])
    return world.folder


@contextmanager
def _first_worker_first(folder: Path, world: World) -> Iterator[None]:
    """Let the first worker run the block before the others."""
    call = str(next(_calls))
    workers = world.here or range(world.n)
    earlier = [each for each in workers if each < world.me or (each == world.me and world.rank)]
    _wait_for_any_worker(folder, world, earlier, call)
    succeeded = False
    try:
        yield
        succeeded = True
    finally:
        if not world.rank:
            _publish_outcome(folder, world.me, call, succeeded)


def announce_milestone(moment: str) -> None:
    """Tell the other workers of this machine that the script has reached the point `moment`."""
    world = here()
    if world.folder is not None:
        _publish_outcome(world.folder, world.me, moment, moment != END)


def wait_for_milestone(worker: int, moment: str) -> None:
    """Wait until another worker of this machine has reached the point `moment`, or has ended."""
    world = here()
    if world.folder is not None:
        _wait_for_any_worker(world.folder, world, [worker], moment)


def has_reached(worker: int, moment: str) -> bool | None:
    """Return whether a worker of this machine has reached `moment`; None if it may yet do so."""
    world = here()
    assert world.folder is not None
    return _has_succeeded(world.folder, worker, moment, len(world.phases))


def has_worker_ended(worker: int) -> bool:
    """Return whether the script of another worker of this machine has ended."""
    world = here()
    assert world.folder is not None
    return _has_succeeded(world.folder, worker, END, len(world.phases) or 1) is not None


def _publish_outcome(folder: Path, me: int, call: str, succeeded: bool) -> None:
    _outcomes[call] = succeeded
    write_stored(RunFolder(folder).worker(me).prepared, {"calls": _outcomes})


def _wait_for_any_worker(folder: Path, world: World, workers: Sequence[int], call: str) -> None:
    """Wait until one of `workers` has finished the preparation block `call`, or all have failed."""
    with Reminder(world.me, world.report) as reminder:
        while True:
            outcomes = [_has_succeeded(folder, each, call, len(world.phases)) for each in workers]
            if True in outcomes or None not in outcomes:
                return
            reminder.remind(f"waiting for worker {workers[outcomes.index(None)]} to prepare")
            world.report({})  # raises RuntimeFault if the launcher has ended
            time.sleep(POLL_S)


def _has_succeeded(folder: Path, worker: int, call: str, trainings: int) -> bool | None:
    """Return whether `worker` succeeded in the preparation block `call`; None while pending.

    `trainings` is the number of trainings that the script has begun before that block.
    """
    files = RunFolder(folder).worker(worker)
    try:
        outcomes: dict[str, bool] = read_json(files.prepared)["calls"]
    except OSError, DamagedFile:
        outcomes = {}
    endpoint = Endpoints(folder).find(worker)
    is_past = END in outcomes or endpoint.phase > max(1, trainings)
    is_past |= not trainings and files.result.exists()
    return outcomes.get(call, False if endpoint.gone or is_past else None)


@contextmanager
def _one_worker_at_a_time(folder: Path, world: World) -> Iterator[None]:
    """Let one worker at a time run the block."""
    try:
        _take_turn(folder, world)
        yield
    finally:
        _end_turn()


@contextmanager
def outside_turn() -> Iterator[None]:
    """Give up this worker's turn during a block that waits for the others, if it has the turn."""
    if _turn is None:
        yield
        return
    _end_turn()
    yield
    world = here()
    folder = _run_folder(world)
    assert folder is not None
    _take_turn(folder, world)


def _take_turn(folder: Path, world: World) -> None:
    global _turn
    path = RunFolder(folder).live / TURN
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT | NO_LINKS, 0o666))
    _turn = PathLock(path)
    with Reminder(world.me, world.report) as reminder:
        while not _turn.acquire(wait=False):
            reminder.remind("waiting for another worker to leave main_process_first or first()")
            world.report({})  # raises RuntimeFault if the launcher has ended
            time.sleep(POLL_S)


def _end_turn() -> None:
    global _turn
    if _turn is not None:
        _turn.close()
        _turn = None


@contextmanager
def _first_of_process_group() -> Iterator[None]:
    """Let local rank 0 run the block first, if torch.distributed is initialised."""
    distributed: Any = sys.modules.get("torch.distributed")
    if distributed is None or not (distributed.is_available() and distributed.is_initialized()):
        yield
        return
    goes_first = os.environ.get("LOCAL_RANK", str(distributed.get_rank())) == "0"
    if not goes_first:
        distributed.barrier()
    try:
        yield
    finally:
        if goes_first:
            distributed.barrier()


# the same functions of other libraries


def replace_in_libraries() -> None:
    """Patch other libraries' `main_process_first` and similar methods to use `decent.first`."""
    after_import(REPLACED, lambda module: _replace_methods(module, *REPLACED[module.__name__]))


def _replace_methods(module: ModuleType, class_name: str, *methods: str) -> None:
    kind = getattr(module, class_name, None)
    for name in methods:
        if hasattr(kind, name):
            setattr(kind, name, _first_as_method)


def _first_as_method(self: object, *_: Any, **__: Any) -> AbstractContextManager[None]:
    return first()
