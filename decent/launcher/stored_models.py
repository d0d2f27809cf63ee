"""Finds the checkpoints that a machine can resume from, and backs up those that get replaced."""

import os
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from decent.compat.run import step_at_checkpoint
from decent.files import digests
from decent.files.run_folder import RunFolder
from decent.launcher.machine.stored import StoredCheckpoints
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.system.files import replace
from decent.worker import CheckpointSpan

SAME_TIME_S = 5.0
"""A worker may resume from an earlier checkpoint than its newest, to be consistent with others, if
that loses no more training than this."""
MOST_KEPT = 3
"""copies of replaced models"""


def read_stored(
    out: Path, run: str, workers: Iterable[int], group_size: int, damaged: list[str]
) -> StoredCheckpoints:
    """Return the recent intact checkpoints of `workers` in the run folder `out`.

    Error messages about damaged checkpoints are appended to `damaged`.
    """
    spans = {}
    step = 0
    for worker in workers:
        recent, last_step = _recent_checkpoints(Checkpoints(out, worker, group_size), damaged)
        if recent:
            spans[worker] = recent
            step = max(step, last_step)
    phase = min(map(RunFolder(out).first_phase, spans), default=1)
    return StoredCheckpoints(run, spans, step, phase)


def _recent_checkpoints(files: Checkpoints, damaged: list[str]) -> tuple[list[CheckpointSpan], int]:
    """Return a worker's recent intact checkpoints, and the run's step at the newest."""
    recent: list[CheckpointSpan] = []
    newest = None
    for span in reversed(files.spans()):
        damage = files.describe_damage(span)
        if damage:
            damaged.append(damage)
            continue
        if files.workers == 1:  # it has no peers to be consistent with
            return [span], 0
        tree = files.load_communicator_state(span, whole=False)
        newest = newest or tree
        if tree["s"] < newest["s"] - SAME_TIME_S:
            break
        recent.insert(0, span)
    if newest is None:
        return [], 0
    return recent, step_at_checkpoint(newest)


def back_up_models(
    out: Path, workers: Iterable[int], stored: StoredCheckpoints, group_size: int
) -> Path | None:
    """Back up the workers' newest checkpoints and saved models, and return the backup folder.

    Return None if there is nothing to back up. Only the latest MOST_KEPT backups remain.
    """
    files = RunFolder(out)
    models = [files.worker(worker).model for worker in workers]
    for worker, spans in stored.spans.items():
        checkpoints = Checkpoints(out, worker, group_size)
        found = (
            checkpoints.find(CheckpointSpan(*spans[-1]), kind) for kind in checkpoints.file_kinds
        )
        models += filter(None, found)
    if not any(path.is_file() for path in models):
        return None
    copy = files.earlier / (f"step-{stored.step}" if stored.spans else "unmerged")
    shutil.rmtree(copy, ignore_errors=True)
    for path in (*models, files.config, files.identity):
        for each in filter(Path.is_file, (path, digests.digest_path(path))):
            _link_or_copy(each, copy / each.relative_to(out))
    older = [each for each in files.earlier.glob("step-*") if each != copy]
    older.sort(key=lambda each: each.stat().st_mtime, reverse=True)
    for each in older[MOST_KEPT - 1 :]:
        shutil.rmtree(each, ignore_errors=True)
    return copy


def _link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a file, or else copy it. Linking is safe: these files never change in place."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def set_aside(out: Path, worker: int) -> None:
    """Archive the folder of a worker that another machine runs from now on."""
    files = RunFolder(out)
    if files.worker(worker).path.is_dir():
        files.earlier.mkdir(exist_ok=True)
        replace(files.worker(worker).path, files.earlier / f"{worker}-{int(time.time())}")
    shutil.rmtree(files.worker(worker).live, ignore_errors=True)
