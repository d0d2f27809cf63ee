"""Trains the networks of an ensemble (experts, router, student), a limited number in parallel.

Each network is a run of its own with one worker, in `DIR/training/NAME`. That folder is removed
when the network is stored, so a folder that is still there belongs to an interrupted training,
which continues at its checkpoint. If one training fails, the others continue. At Ctrl-C each
training saves a checkpoint.

The status of a training has name, state, device, step, steps and loss, and `what` if it has failed.
The states are waiting, training, done and failed.
"""

import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any, cast

from decent.errors import InputError
from decent.experts.folder.preview_page import remove_previews
from decent.experts.launch.training_settings import budget_at_start, check_unchanged, settings_file
from decent.experts.model.records import BASELINES, is_trained
from decent.experts.task import training_config
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.launcher.resume import RunRecord, read_run_file
from decent.launcher.supervisor import REFRESH_S, launch
from decent.launcher.worker_process import STARTING
from decent.model.devices import find_devices
from decent.runtime.shared.checkpoint_files import Checkpoints

COPIED = ("state", "pid", "step", "steps", "loss")
"""what the status of a training takes from the status of its worker"""


def run_folder(folder: Path, name: str) -> Path:
    """Return the run folder of a network whose training has not finished."""
    return folder / "training" / name


def needs_training(folder: Path, name: str) -> bool:
    """Return whether the network `name` is not trained, or its latest training was interrupted."""
    return run_folder(folder, name).exists() or not is_trained(folder, name)


def train(
    folder: Path,
    names: Sequence[str],
    parallel: int = 1,
    again: bool = False,
    on_status: Callable[[list[WorkerStatus]], object] = lambda statuses: None,
    device: str = "cpu",
    **options: Any,
) -> list[WorkerStatus]:
    """Train the networks `names` of the ensemble in `folder`, `parallel` at a time.

    Skips networks that are trained, unless `again` is set. If `device` lists several devices, the
    trainings are spread over them. `options` go to `training_config`. Returns the final statuses.

    Raises InputError if a device does not exist, before anything starts; and if a training could
    not begin because of its input, after all others have ended.
    """
    devices = find_devices(device)
    free_devices: SimpleQueue[str] = SimpleQueue()
    for k in range(parallel):
        free_devices.put(devices[k % len(devices)])
    trainings = []
    for name in names:
        if again:
            _remove_unfinished(folder, name)
        if again or needs_training(folder, name):
            trainings.append(_Training(folder, name, options))
    threads = ThreadPoolExecutor(parallel)
    futures = [threads.submit(training.run, free_devices) for training in trainings]
    try:
        while not all(future.done() for future in futures):
            wait(futures, REFRESH_S)
            # The view gets copies, because other threads change the statuses while it reads.
            on_status([each.status.copy() for each in trainings])
    except BaseException:
        for _ in range(2):  # a second Ctrl-C is passed on as well
            for training, future in zip(trainings, futures, strict=True):
                training.interrupted = not future.cancel()
            with suppress(KeyboardInterrupt):
                wait(futures)
                break
        raise
    for future in futures:
        future.result()  # raises the error of a training that could not begin
    return [training.status for training in trainings]


def _remove_unfinished(folder: Path, name: str) -> None:
    shutil.rmtree(run_folder(folder, name), ignore_errors=True)
    settings_file(folder, name).unlink(missing_ok=True)


class _Training:
    """The training of one network, in a thread. `options` are passed to `training_config`."""

    def __init__(self, folder: Path, name: str, options: dict[str, Any]) -> None:
        self._folder = folder
        self._name = name
        self._options = {key: value for key, value in options.items() if value is not None}
        if name in BASELINES and Checkpoints(run_folder(folder, name), 0, 1).newest() is not None:
            # The ensemble's cost, which a baseline follows, may have changed since it began.
            self._options = budget_at_start(folder, name) | self._options
        steps = training_config(folder, name, **self._options).steps
        self._options["steps"] = steps
        self.status: WorkerStatus = {"name": name, "state": "waiting", "step": 0, "steps": steps}
        self.interrupted = False
        """set by another thread to stop this training"""

    def run(self, free_devices: SimpleQueue[str]) -> None:
        """Train on the next free device."""
        out = run_folder(self._folder, self._name)
        device = free_devices.get()
        self.status |= {"state": "training", "device": device}
        try:
            config = training_config(self._folder, self._name, device=device, **self._options)
            run = self._new_or_resumed_run(out)
            check_unchanged(self._folder, self._name, config, resumes=bool(run.spans))
            if not run.spans:
                remove_previews(self._folder, self._name)
            outcome = launch(config, out, on_status=self._on_status, resume=run)
        except InputError as error:
            self.status |= {"state": "failed", "what": str(error)}
            raise
        finally:
            free_devices.put(device)
        if outcome["faults"]:
            self.status |= {"state": "failed", "what": outcome["faults"][0]["what"]}
        elif not outcome["interrupted"]:
            self.status |= {"state": "done", "step": self.status.get("steps") or 0}
            _remove_unfinished(self._folder, self._name)

    def _new_or_resumed_run(self, out: Path) -> RunRecord:
        """Return the run in `out`, which resumes at its newest checkpoint if there is one."""
        newest = Checkpoints(out, 0, 1).newest()
        if newest is None:
            return RunRecord(self._name, 1, apart=True)
        began = RunFolder(out).identity.is_file()
        return RunRecord(
            id=read_run_file(out).id if began else self._name,  # checkpoints belong to this id
            workers=1,
            apart=True,
            spans={0: newest},
        )

    def _on_status(self, statuses: list[WorkerStatus]) -> None:
        if self.interrupted:
            self.interrupted = False
            raise KeyboardInterrupt  # in `launch`, which then stops its worker
        status = statuses[0]
        if status["state"] not in (*STARTING, "dead"):
            known = {key: value for key, value in status.items() if key in COPIED and value}
            self.status |= cast(WorkerStatus, known)
