"""Let only one worker do a script's one-time work, such as preparing data and uploading.

The first worker of each machine is its *main process*. It prepares the data before the others look
for them, and they can wait for it later. Only worker 0 uploads, and logs to a tracker's server.

A script sees the rank 0 only in the main process. The number of processes stays 1, so nothing is
scaled. But it may also choose a GPU, a seed or its data by its rank. If it then fails, differs from
the main process, or expects a message from rank 0, its worker starts again and gives it 0.
"""

import json
import math
import os
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

from decent.files.run_folder import RunFolder
from decent.files.worker_log import say
from decent.files.writing import write_json
from decent.runtime.shared.endpoints import SLOW_START, Endpoint, Endpoints
from decent.runtime.shared.imports import after_import
from decent.runtime.shared.waiting import Reminder
from decent.runtime.training_process import preparing
from decent.runtime.world import here
from decent.user_scripts import limits

PREPARED = "prepared"
ARRIVED = "first step"
DECIDED = "decided"
"""names of moments in `prepared.json`. At the last, the main process has chosen who begins"""
PATIENCE_S = 10.0
"""Most workers wait so long for the first step of the rest, or as long as their own has taken."""
POLL_S = 0.01
TRACKERS_OFF = {"WANDB_MODE": "disabled", "COMET_START_ONLINE": "0", "CLEARML_OFFLINE_MODE": "1"}
"""environment variables that keep trackers from their servers"""
UPLOADS = ("create_commit", "upload_folder", "upload_large_folder", "create_tag", "create_branch")
"""methods of Hugging Face's HfApi"""
AS_FIRST = (
    "the script needs the rank 0 at every worker, so all of them do what it does at that rank. "
    "Files are still written once"
)
_is_shown = False  # whether the script has seen a rank above 0


def first_local_worker() -> int:
    """Return the lowest worker id on this machine. In a trial, each worker is a machine."""
    world = here()
    return world.me if world.is_trial else min(world.here, default=0)


def is_main() -> bool:
    """Return whether this worker is the main process of its machine."""
    return here().me == first_local_worker()


def has_main_died() -> bool:
    """Return whether the main process of this machine has failed, or has left the run."""
    folder = here().folder
    return folder is not None and bool(Endpoints(folder).find(first_local_worker()).gone)


def shown_rank() -> int:
    """Return the rank for the script."""
    global _is_shown
    if is_main() or here().limits.get("needs_rank_zero"):
        return 0
    _is_shown = True
    return here().me


def note_question() -> None:
    """Note that the script itself has asked for its rank, so it may seed by it."""
    if not here().asked_for_rank:
        here().asked_for_rank.append("rank")


def restart_as_first(unless_main_has: Any = None) -> None:
    """Start again with the rank 0, if the script has seen another and the main process can train.

    Go on if that has announced the same `unless_main_has` with `compare_with_main`.
    """
    if _is_shown:
        first = first_local_worker()
        preparing.wait_for_milestone(first, ARRIVED)
        is_same = preparing.has_reached(first, str(unless_main_has))
        if preparing.has_reached(first, ARRIVED) and not is_same:
            limits.restart(here(), {"needs_rank_zero": True}, AS_FIRST)


def compare_with_main(job: Any) -> None:
    """Before the first step, check that the rank has not changed the script's `job`."""
    if is_main():
        preparing.announce_milestone(str(job))
    restart_as_first(unless_main_has=job)


class LocalBarriers:
    """Lets the workers of one machine wait for each other, through files in the run folder."""

    def __init__(self) -> None:
        self._said = set[str]()
        self._is_prepared = False
        self._calls = Counter[str]()

    def _announce_once(self, moment: str) -> None:
        if moment not in self._said:
            self._said.add(moment)
            preparing.announce_milestone(moment)

    def announce_data_prepared(self) -> None:
        """Tell the other workers of this machine that the script's data are prepared."""
        self._announce_once(PREPARED)

    def announce_script_ended(self) -> None:
        """Tell the others that the script has ended."""
        self._announce_once(preparing.END)

    def wait_until_prepared(self) -> None:
        """Wait until the main process has its data."""
        if not self._is_prepared and not is_main():
            self._is_prepared = True
            preparing.wait_for_milestone(first_local_worker(), PREPARED)

    def wait_for_all(self, own_step_s: float | None) -> bool:
        """Wait until the workers of this machine have made their first step, which took
        `own_step_s` here. None waits for all. Return whether they have begun without this one."""
        world = here()
        if ARRIVED in self._said:
            return False
        self.announce_data_prepared()
        self._announce_once(ARRIVED)
        if world.folder is None or world.rejoins or world.config.apart:
            self._announce_once(DECIDED)
            return False
        endpoints = Endpoints(world.folder)
        if is_main() and own_step_s is not None and not world.is_simulated:
            for worker in _wait_for_most(max(PATIENCE_S, own_step_s)):
                say(f"worker {worker} is slow in its first step, so the others begin without it")
                endpoints.publish(worker, Endpoint(gone=SLOW_START))
        self._announce_once(DECIDED)
        preparing.wait_for_milestone(first_local_worker(), DECIDED)
        for worker in world.here or range(world.n):
            preparing.wait_for_milestone(worker, ARRIVED)
        return endpoints.find(world.me).gone == SLOW_START

    def wait_for_main(self, name: str, is_worth_it: Callable[[int], bool]) -> None:
        """Wait until the machine's main process has reached the barrier `name`, or has ended.

        Give up as soon as `is_worth_it`, called with that worker's id, returns False.
        """
        world = here()
        if world.folder is None or len(world.here or range(world.n)) == 1:
            return
        self._calls[name] += 1
        first = first_local_worker()
        path = RunFolder(world.folder).worker(first).barrier
        if is_main():
            write_json(path, self._calls)
            return
        with Reminder(world.me, world.report) as reminder:
            while not preparing.has_worker_ended(first):
                with suppress(OSError, ValueError):
                    if json.loads(path.read_text("utf-8")).get(name, 0) >= self._calls[name]:
                        return
                if not is_worth_it(first):
                    return
                reminder.remind(f"waiting for worker {first} to reach {name}")
                world.report({})  # raises RuntimeFault if the launcher has ended
                time.sleep(POLL_S)


def _wait_for_most(patience_s: float) -> list[int]:
    """Wait for the first step of most workers, and `patience_s` more. Return those still in it."""
    world = here()
    least = max(world.n // 2 + 1, world.config.runtime.min_workers or 0)
    until_s = math.inf
    with Reminder(world.me, world.report) as reminder:
        while True:
            arrived = [preparing.has_reached(worker, ARRIVED) for worker in range(world.n)]
            missing = [worker for worker, each in enumerate(arrived) if each is None]
            if not missing or time.perf_counter() > until_s:
                return missing
            have_begun = all(preparing.has_reached(worker, PREPARED) for worker in missing)
            if have_begun and arrived.count(True) >= least:
                until_s = min(until_s, time.perf_counter() + patience_s)
            reminder.remind(f"waiting for worker {missing[0]} to prepare")
            world.report({})  # raises RuntimeFault if the launcher has ended
            time.sleep(preparing.POLL_S)


def disable_uploads() -> None:
    """Turn off the trackers and uploads of this worker."""
    os.environ.update(TRACKERS_OFF)
    after_import(["huggingface_hub.hf_api"], _turn_off_uploads)


def _turn_off_uploads(module: ModuleType) -> None:
    def create_repo(api: Any, repo_id: str, **_: Any) -> Any:
        return module.RepoUrl(f"{api.endpoint}/{repo_id}", api.endpoint)

    def do_nothing(*_: Any, **__: Any) -> None:
        pass

    for name, replacement in (
        dict.fromkeys(UPLOADS, do_nothing) | {"create_repo": create_repo}
    ).items():
        if hasattr(module.HfApi, name):
            setattr(module.HfApi, name, replacement)
            setattr(module, name, getattr(module.api, name))
