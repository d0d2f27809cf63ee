"""Begin the next training of a script that trains several models in turn.

Each training is a phase, counted from 1, with a `Gossip` of its own. A worker that is ahead waits
for the others as long as they are alive, so no process of the phase before exchanges messages any
more when the next one begins. The files of the phase before move to `phases/<number>/`, and the run
folder has those of the last one.
"""

import shutil
import threading
import time
from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from pathlib import Path

from decent.files import digests
from decent.files.run_folder import PRETRAINED, RunFolder
from decent.files.writing import folder_lock, warn_on_os_error
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.shared.waiting import Reminder, name_workers
from decent.runtime.world import World

POLL_S = 0.1
ALIVE_S = 5.0
"""how often a worker shows other machines that it is alive"""


def begin(world: World, number: int, workers: int) -> World:
    """Wait until all workers reach the script's training `number`, and return its `World`.

    `workers` is the number of workers that exchange with each other. Nothing changes in the first
    phase, and in a script that was not launched.
    """
    folder = world.folder
    if number == 1 or folder is None:
        return world
    world = replace(world, run=f"{world.run}/{number}", phase=number)
    if number == world.first_phase:
        return world
    returns = world.returns and world.is_attached
    world = replace(world, span=None, rejoins=world.me >= world.n, returns=returns)
    world.report({"phase": number, "state": "starting", "step": 0})
    _move_own_files(folder, world.me, number - 1)
    if workers > 1:
        with Reminder(world.me, world.report) as reminder:
            _wait_for_others(world, folder, reminder)
    if not world.config.apart:
        _move_merged_model(folder, number - 1)
    return world


def start_heartbeats(world: World) -> None:
    """Show the other machines, from now until the next phase begins, that this worker is alive.

    Its communicator has ended, and its script may do other work for hours.
    """
    if world.folder is not None and 0 < len(world.here) < world.n:
        path = RunFolder(world.folder).worker(world.me).alive
        threading.Thread(target=_write_heartbeats, args=(world, path), daemon=True).start()


def _write_heartbeats(world: World, path: Path) -> None:
    phase = world.phases[-1]
    for number in count(1):
        with warn_on_os_error(f"write {path}"):
            path.write_text(str(number), "utf-8")
        time.sleep(ALIVE_S)
        if world.phases[-1] is not phase:
            return


def _move_own_files(folder: Path, me: int, before: int) -> None:
    """Archive this worker's files in the folder of the finished training phase `before`.

    Its checkpoints are removed, because only the latest phase can be resumed.
    """
    files = RunFolder(folder).worker(me)
    home = RunFolder(folder).phase(before).worker(me).path
    for path in files.of_training:
        with warn_on_os_error(f"move {path}"):
            digests.move_with_digest(path, home)
    Checkpoints(folder, me, 1).discard(0)
    files.checkpoint_list.unlink(missing_ok=True)


def _wait_for_others(world: World, folder: Path, reminder: Reminder) -> None:
    """Wait until the other workers have reached this phase or have ended.

    If a worker ends, the supervisor of its machine publishes that. If the whole machine is lost,
    the worker has shown no sign of life for `start_s`.
    """
    endpoints = Endpoints(folder, phase=world.phase)
    endpoints.publish(world.me, Endpoint(phase=world.phase))
    signs = dict[int, str]()
    heard_s = dict.fromkeys(range(world.n), time.perf_counter())
    while True:
        now_s = time.perf_counter()
        missing = list[int]()
        for worker in range(world.n):
            endpoint = endpoints.find(worker)
            if endpoint.phase >= world.phase or endpoint.gone:
                continue
            sign = _read_heartbeat(folder, worker)
            if sign != signs.get(worker):
                signs[worker] = sign
                heard_s[worker] = now_s
            is_here = not world.here or worker in world.here
            if is_here or now_s < heard_s[worker] + world.config.runtime.start_s:
                missing.append(worker)
        if not missing:
            return
        reminder.remind(f"waiting for {name_workers(missing)} to train again")
        world.stop.save_and_stop_if_signalled(_save_nothing, _save_nothing)
        world.report({})  # raises RuntimeFault if the launcher has ended
        time.sleep(POLL_S)


def _read_heartbeat(folder: Path, worker: int) -> str:
    """Return the content of a worker's heartbeat file; empty if it has none."""
    try:
        return RunFolder(folder).worker(worker).alive.read_text("utf-8")
    except OSError:
        return ""


def _save_nothing() -> None:
    """Do nothing: a worker that is stopped between two training phases has no state to save."""


def _move_merged_model(folder: Path, before: int) -> None:
    """Move the merged model to the folder of the phase `before`, unless another worker has."""
    files = RunFolder(folder)
    home = files.phase(before).path
    lock = folder_lock(files.workers, wait=True) if files.workers.is_dir() else nullcontext()
    with lock:
        if (folder / PRETRAINED).is_dir() and not (home / PRETRAINED).exists():
            home.mkdir(parents=True, exist_ok=True)
            shutil.move(folder / PRETRAINED, home)
        for path in (files.initial, *folder.glob("merged*.safetensors")):
            if not (home / path.name).exists():
                digests.move_with_digest(path, home)
