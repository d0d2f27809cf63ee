"""The training process's part of checkpoints.

It contains the optimizers, buffers and frozen parameters, the states of the random generators, and
all objects given to `Gossip.keep`. It is copied between two local steps, and written in a thread
while training continues.

A checkpoint also describes what it belongs to. One of another worker, run or model is refused, with
a message that names the difference.
"""

import math
import statistics
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import zip_longest
from operator import itemgetter
from typing import Any, NotRequired, Protocol, TypedDict

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent import compat
from decent.errors import ConfigError, DamagedFile, ModelError, UnfitCheckpoint
from decent.files import copies, digests
from decent.files.journal import Journal
from decent.files.run_folder import RunFolder
from decent.files.worker_log import say
from decent.model.frozen import is_name_under
from decent.model.inventory import ParameterInventory
from decent.model.modules import without_wrapper_prefix
from decent.runtime.shared.checkpoint_files import (
    ALL_BYTES,
    UNREADABLE,
    BackgroundWriter,
    Checkpoints,
)
from decent.runtime.training_process.session import Session
from decent.runtime.training_process.storable import (
    CONTAINERS,
    FACTORIES,
    copy_for_checkpoint,
    random_states,
    restore_random_states,
)
from decent.runtime.world import World
from decent.worker import CheckpointSpan

SAME_SCRIPT = "resume with the script that the run was started with"
KEYS = "steps", "optimizers", "model", "kept", "random", "whose"
"""what every file contains"""
BYTES_PER_S = 2e6
"""the most that checkpoints by time write, on average"""


class TrainingState(TypedDict):
    """The training process's state, as it is stored in a checkpoint."""

    steps: int
    optimizers: list[dict[str, Any]]
    model: dict[str, Any]
    """without the learnable parameters, if the communicator's part has them, and without large
    frozen ones"""
    frozen: NotRequired[dict[str, str]]
    """the digests of the large frozen parameters, by name"""
    kept: dict[str, Any]
    """the states of the objects that were given to `Gossip.keep`, by name"""
    random: dict[str, Any]
    """the states of the random generators"""
    whose: dict[str, list[Any]]
    """the run, worker, parameters and optimizers to which it belongs"""
    written: NotRequired[int]
    """the length of metrics.jsonl"""
    measured: NotRequired[dict[str, float]]
    """the metrics for the summary"""
    read: NotRequired[list[Any]]
    """where training was in its data (see `readers`)"""
    progress: NotRequired[dict[str, Any]]
    """the run's step, and the division of the data (see `progress`)"""


class Stateful(Protocol):
    """An object whose state can be saved, such as torch's optimizers, schedulers and modules."""

    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any) -> Any: ...


class Checkpointer:
    """Saves and restores the training process of one worker.

    `workers` is the number of workers that exchange with each other. Without a run folder nothing
    is saved.

    `found` is the content of the checkpoint from which this process resumes, or None. `journal`,
    which takes the metrics, and `measured`, the metrics for the summary, are restored with it.
    """

    def __init__(
        self, world: World, workers: int, inventory: ParameterInventory, optimizers: list[Optimizer]
    ) -> None:
        self._world = world
        self._model = inventory.model
        self._optimizers = optimizers
        self._objects: dict[str, Stateful] = {}
        self._progress: Callable[[], dict[str, Any]] = dict
        self._every = world.config.runtime.checkpoint_every
        self._every_s = world.config.runtime.checkpoint_s or math.inf
        self._taken_s = 0.0
        """when the latest checkpoint was taken, or training began"""
        self._writer = BackgroundWriter()
        self._pauses_s: list[float] = []
        self._span = world.span or CheckpointSpan(0, 0)
        self._owner = _owner(world, inventory, optimizers)
        self._frozen = inventory.stored_once
        self._session: Session | None = None
        """None before training begins, and while a checkpoint is taken"""

        self._files: Checkpoints | None = None
        metrics = None
        if world.folder is not None:
            self._files = Checkpoints(world.folder, world.me, workers)
            metrics = RunFolder(world.folder).worker(world.me).metrics
        self.found: TrainingState | None = None
        self.unused: dict[str, Any] = {}
        """the kept states of the newest checkpoint, if this process takes a peer's model instead"""
        if self._files and world.span is not None:
            self.found = _read_checkpoint(self._files, world.span)
            self._check_owner(self._files, self.found["whose"])
            self._files.discard(self._span.cut)
        elif self._files and world.rejoins and world.is_attached and (span := self._files.newest()):
            with suppress(DamagedFile):
                self.unused = _read_checkpoint(self._files, span)["kept"]

        self.steps = 0
        """local steps at the latest checkpoint"""
        self.measured: dict[str, float] = {}
        written = ALL_BYTES if world.rejoins else 0
        if self.found is not None:
            self.steps = self.found["steps"]
            self.measured = self.found.get("measured", {})
            written = self.found.get("written", 0)
        self.journal = Journal(metrics, written)

    def _check_owner(self, files: Checkpoints, theirs: dict[str, list[Any]]) -> None:
        """Raise UnfitCheckpoint if the checkpoint was written for another run, worker or model."""
        ours = self._owner | {"checkpoint": [*self._span]}
        for what, values in ours.items():
            for now, then in zip_longest(values, theirs.get(what, values)):
                if now == then:
                    continue
                if then is None:
                    difference = f"without {what} {now}"
                elif now is None:
                    difference = f"with {what} {then}, which is missing now"
                else:
                    difference = f"for {what} {then}; it is now {now}"
                raise UnfitCheckpoint(
                    f"{files.path(self._span, 'training')} was written {difference}",
                    remedy="undo what was changed since then, or start a new run",
                )

    def restore(self) -> None:
        """Restore the model and its optimizers, if this process resumes."""
        if not self.found:
            return
        for optimizer, state in zip(self._optimizers, self.found["optimizers"], strict=True):
            with _explaining_load_errors("the optimizer"):
                optimizer.load_state_dict(state)
        with _explaining_load_errors("the model"):
            self._model.load_state_dict(self.found["model"], strict=False)
        frozen = self._frozen.digests()
        # Those of an earlier training are now its merged ones, which differ a little.
        for name, digest in self.found.get("frozen", {}).items() if self._world.phase == 1 else ():
            if frozen.get(name) != digest:
                raise ModelError(
                    f"{name} is frozen, but its values differ from those at the start of the run",
                    remedy="load the same file and revision, or build it from the same seed",
                )

    def register_objects(self, objects: dict[str, Stateful]) -> None:
        """Include these objects in checkpoints; restore them if this process resumes."""
        for name, each in objects.items():
            if name in self._objects:
                raise ConfigError(
                    f"keep({name}=…) was called a second time", remedy="give each object a new name"
                )
            if self.found:
                kept = self.found["kept"]
                if name not in kept:
                    raise ConfigError(
                        f"keep({name}=…): the checkpoint has no object of this name (it has "
                        f"{', '.join(kept) or 'none'})",
                        remedy=SAME_SCRIPT,
                    )
                with _explaining_load_errors(f"keep({name}=…)"):
                    each.load_state_dict(kept[name])
            elif self._files and self._every:
                copy_for_checkpoint(each.state_dict(), name)  # fails now, not at a checkpoint
            self._objects[name] = each

    def begin(self, session: Session, progress: Callable[[], dict[str, Any]] = dict) -> None:
        """Enable checkpoints, and restore the random generators if this process resumes.

        `progress` returns the state of the run's progress for each checkpoint.
        """
        self._progress = progress
        if self.found:
            world = self._world
            has_peers_at_site = world.is_site and world.n > 1  # who must not see noise twice
            if not (has_peers_at_site or world.is_attached):  # such a script begins at step 0
                restore_random_states(self.found["random"])
        elif self._files and self._world.rejoins:  # only now that a newer model has arrived
            self._files.discard(0)
        self._taken_s = time.perf_counter()
        if self._files and self._world.can_resume:
            self._session = session

    def check(self, steps: int) -> None:
        """Take a checkpoint if one is due. May be called while one is taken."""
        if self._session and steps >= self._session.checkpoint_step(self.steps, self._every):
            self._take_checkpoint(steps)

    def checkpoint_if_due(self, steps: int, leaves: bool = False) -> None:
        """Take a time-based checkpoint, if enabled, when it is due or this worker `leaves`."""
        if self._session is None or self._files is None or self._every_s == math.inf:
            return
        passed_s = time.perf_counter() - self._taken_s
        if not leaves and (
            passed_s < self._every_s or passed_s < self._files.size(self._span) / BYTES_PER_S
        ):
            return
        try:
            if not self._pauses_s:  # a failure in the real one would end the training
                self._copy_state(steps, self._session.joined)
        except ModelError as error:
            say(f"no checkpoints are taken: {error}")
            self._every_s = math.inf
            return
        self._take_checkpoint(steps)

    def take(self, steps: int) -> bool:
        """Take a checkpoint now and wait until it is written; return False if there is none."""
        before = self._span
        self._take_checkpoint(steps)
        self._writer.wait()
        return self._span != before

    def _take_checkpoint(self, steps: int) -> None:
        """Snapshot the training state together with the communicator, and write it in a thread."""
        session = self._session
        if session is None or self._files is None:
            return
        self._session = None
        try:
            start_s = time.perf_counter()
            copy = partial(self._copy_state, steps, session.joined)
            state, agreed = session.checkpoint(copy, self._span)
        finally:
            self._session = session
        self.steps = steps
        self._taken_s = time.perf_counter()
        if agreed is not None:
            self._span = agreed
            state["whose"] = self._owner | {"checkpoint": [*agreed]}
            self._pauses_s.append(time.perf_counter() - start_s)
            self._writer.put(partial(_write_checkpoint, self._files, agreed, state))

    def _copy_state(self, steps: int, joined: bool) -> TrainingState:
        """Return a snapshot of the model, optimizers and other training state for a checkpoint.

        If the worker is `joined` to others, the communicator's part has the learnable parameters.
        """
        frozen = self._frozen.digests()
        state = {
            name: value
            for name, value in self._model.state_dict(keep_vars=True).items()
            if not (joined and isinstance(value, Tensor) and value.requires_grad)
            and not is_name_under(without_wrapper_prefix(self._model, name), frozen)
        }
        optimizers = [each.state_dict() for each in self._optimizers]
        return {
            "steps": steps,
            "optimizers": copy_for_checkpoint(optimizers, "the optimizer's state"),
            "model": copy_for_checkpoint(state, "the model's state"),
            "frozen": frozen,
            "kept": {
                name: copy_for_checkpoint(e.state_dict(), name) for name, e in self._objects.items()
            },
            "random": random_states(),
            "whose": self._owner,
            "written": self.journal.length(),
            "measured": dict(self.measured),
            "read": self._world.readers.positions(),
            "progress": self._progress(),
        }

    def disable(self) -> None:
        """Take no further checkpoint, not even at a stop signal."""
        self._session = None

    def close(self) -> None:
        """Wait until the latest checkpoint is written."""
        self._writer.wait()

    def report(self) -> dict[str, float] | None:
        """Return how many checkpoints were taken, and for how many ms they stopped training."""
        if not self._pauses_s:
            return None
        return {
            "taken": len(self._pauses_s),
            "median_ms": 1e3 * statistics.median(self._pauses_s),
            "max_ms": 1e3 * max(self._pauses_s),
        }


def _write_checkpoint(files: Checkpoints, span: CheckpointSpan, state: TrainingState) -> None:
    own = RunFolder(files.run).worker(files.me)
    copies.save_logs(own, own.log, own.metrics, own.written)
    path = files.path(span, "training")
    with digests.writing_in_place(path) as file:
        torch.save(compat.add_format_number(state), file)
    files.prune()


def _read_checkpoint(files: Checkpoints, span: CheckpointSpan) -> TrainingState:
    path = files.path(span, "training")
    digests.check_digest(path)
    allowed = torch.serialization.safe_globals([*CONTAINERS, *FACTORIES])
    with DamagedFile.about(path, remedy=UNREADABLE), allowed:
        found = torch.load(path, map_location="cpu", weights_only=True)
    state: TrainingState = compat.upgrade_data("training", found, path)
    with DamagedFile.about(path, remedy=UNREADABLE):
        itemgetter(*KEYS)(state)  # raises KeyError if one is missing
    return state


def _explaining_load_errors(what: str) -> AbstractContextManager[None]:
    """Raise ModelError for anything that goes wrong while a state is restored."""
    return ModelError.about(f"{what} cannot be restored from the checkpoint", remedy=SAME_SCRIPT)


def _owner(
    world: World, inventory: ParameterInventory, optimizers: list[Optimizer]
) -> dict[str, list[Any]]:
    """Return what a checkpoint belongs to: run, worker, parameters and optimizers."""
    parameters = [
        f"{name} of shape {list(each.shape)}, {str(each.dtype).removeprefix('torch.')}"
        for name, each in inventory.learnable.items()
    ]
    return {
        "run": [world.run.partition("/")[0].partition("+")[0]],
        "training": [world.phase],
        "worker": [world.me],
        "parameter": parameters,
        "optimizer": [type(each).__name__ for each in optimizers],
    }
