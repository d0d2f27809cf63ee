"""Checkpoints as files of a run's folder, and the ones from which all workers resume.

    workers/<id>/checkpoints/<since>-<cut>.gossip.npz     written by the communicator
    workers/<id>/checkpoints/<since>-<cut>.training.pt    written by training (see `checkpointer`)

`since` and `cut` are described in `worker.checkpoint`. A checkpoint is complete when both files and
their digests exist. A worker without a communicator writes the second file only.

The communicator's file contains the arrays of a tree and, under the name `tree`, all other values
as MessagePack (see `worker.checkpoint`). `decent.compat` reads the files of older versions.
"""

import re
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np

from decent import compat
from decent.compat import gossip, training
from decent.errors import DamagedFile
from decent.files import digests
from decent.files.run_folder import RunFolder
from decent.files.worker_log import say
from decent.files.writing import read_stored, write_stored
from decent.worker import CheckpointSpan, Tree, consistent_cut
from decent.worker import checkpoint as trees

TREE = "tree"
FileKind = Literal["gossip", "training"]
SUFFIX: dict[FileKind, str] = {"gossip": "gossip.npz", "training": "training.pt"}
MIN_KEPT = 2
"""so many of a worker's newest checkpoints are always kept"""
MAX_KEPT = 6
"""so many are kept if other workers have not taken theirs yet"""
WRITE_S = 30.0
"""how long a process that ends waits until its checkpoint is written"""
ALL_BYTES = 2**62
"""more than any journal has: keeps everything that was written to it"""
UNREADABLE = "remove the file: an older checkpoint will be used"


@dataclass(frozen=True)
class Checkpoints:
    """The checkpoints of worker `me` in the folder `run`.

    `workers` is the number of workers that exchange with each other: 1 for a worker that trains
    without peers.
    """

    run: Path
    me: int
    workers: int

    @property
    def worker_folder(self) -> Path:
        return RunFolder(self.run).worker(self.me).checkpoints

    @property
    def listing_path(self) -> Path:
        return RunFolder(self.run).worker(self.me).checkpoint_list

    @property
    def file_kinds(self) -> list[FileKind]:
        """The kinds of files that make up a checkpoint: "training", and "gossip" with peers."""
        if self.workers > 1:
            return ["gossip", "training"]
        return ["training"]

    def path(self, span: CheckpointSpan, kind: FileKind) -> Path:
        """Return the path of the training or the gossip file of the checkpoint `span`."""
        return self.worker_folder / f"{span.since:08d}-{span.cut:08d}.{SUFFIX[kind]}"

    def find(self, span: CheckpointSpan, kind: FileKind) -> Path | None:
        """Return the path of one file of checkpoint `span`; None if missing or incomplete.

        Files in older formats are found too.
        """
        path = self.path(span, kind)
        if path.exists() and digests.digest_path(path).exists():
            return path
        if kind == "gossip":
            path = gossip.in_format_1(path)
            return path if path.exists() else None
        return path if training.is_format_1(path) else None

    def spans(self, told: bool = False) -> list[CheckpointSpan]:
        """Return the complete checkpoints, oldest first.

        With `told`, a worker whose folder is on another machine counts too: the result is then the
        list that it has published with `publish_listing`.
        """
        if told and not self.worker_folder.is_dir():
            if not self.listing_path.exists():
                return []
            return [
                CheckpointSpan(*each)
                for each in read_stored(self.listing_path, "checkpoints")["spans"]
            ]
        found = {_checkpoint_of_file(path.name) for path in self.worker_folder.glob("*-*.*")}
        return sorted(
            span
            for span in found
            if span and all(self.find(span, kind) for kind in self.file_kinds)
        )

    def size(self, span: CheckpointSpan) -> int:
        """Return the bytes in the files of a checkpoint."""
        paths = [self.path(span, kind) for kind in self.file_kinds]
        return sum(path.stat().st_size for path in paths if path.exists())

    def publish_listing(self, spans: list[CheckpointSpan]) -> None:
        """Publish the list of checkpoints for machines that cannot read this folder."""
        write_stored(self.listing_path, {"spans": spans})

    def describe_damage(self, span: CheckpointSpan) -> str:
        """Return what is wrong with the files of a complete checkpoint, as a sentence.

        The result is empty if nothing is wrong, or if the files are on another machine.
        """
        if not self.worker_folder.is_dir():
            return ""
        try:
            for kind in self.file_kinds:
                path = self.find(span, kind)
                if path is not None and not digests.check_digest(path) and kind == "training":
                    training.check(path)
            if self.workers == 1:
                return ""
            tree = self.load_communicator_state(span, whole=False)
        except DamagedFile as error:
            return error.message
        if (tree["me"], tree["since"], tree["cut"]) == (self.me, *span):
            return ""
        return (
            f"{self.find(span, 'gossip')} contains another checkpoint: {tree['since']}-"
            f"{tree['cut']} of worker {tree['me']}"
        )

    def load_communicator_state(self, span: CheckpointSpan, whole: bool = True) -> Tree:
        """Load the communicator's state from the checkpoint `span` (see `read`)."""
        return read(self.find(span, "gossip") or self.path(span, "gossip"), whole)

    def newest(self) -> CheckpointSpan | None:
        """Return the newest checkpoint that is not damaged."""
        return next(
            (span for span in reversed(self.spans()) if not self.describe_damage(span)), None
        )

    def discard(self, after: int) -> None:
        """Remove the checkpoints with a higher number than `after`, and temporary files."""
        for path in [*self.worker_folder.glob("*-*.*"), *self.worker_folder.glob(".*")]:
            span = _checkpoint_of_file(path.name)
            if span is None or span.cut > after:
                path.unlink(missing_ok=True)

    def prune(self) -> None:
        """Remove checkpoints that are older than the newest one which all workers have.

        Only one process of a worker calls this, because the other one may still be writing its file
        of the newest checkpoint.
        """
        own = self.spans()
        peers = {*range(self.workers if self.workers > 1 else 0), self.me}
        common = consistent_cut(
            {me: Checkpoints(self.run, me, self.workers).spans(True) for me in peers}
        )
        oldest = common.get(self.me, own[0] if own else None)
        needed = [span for span in own if oldest is None or span.cut >= oldest.cut]
        kept = {*needed[-MAX_KEPT:], *own[-MIN_KEPT:]}
        self._remove(set(own) - kept)
        self.publish_listing(self.spans())

    def keep_only_newest(self) -> None:
        self._remove(self.spans()[:-1])

    def _remove(self, spans: Iterable[CheckpointSpan]) -> None:
        for span in spans:
            for kind in SUFFIX:
                digests.remove_with_digest(self.path(span, kind))
            gossip.in_format_1(self.path(span, "gossip")).unlink(missing_ok=True)


def _checkpoint_of_file(name: str) -> CheckpointSpan | None:
    found = re.match(r"(\d+)-(\d+)\.", name)
    return CheckpointSpan(int(found[1]), int(found[2])) if found else None


def resume_points(
    run: Path, workers: int, together: int | None = None, damaged: list[str] | None = None
) -> dict[int, CheckpointSpan]:
    """Return the checkpoint from which each worker resumes, by worker.

    They form a consistent cut; a worker that has no checkpoint in it is missing from the result. If
    fewer than all `workers` train `together`, each resumes from its newest checkpoint instead.

    If the list `damaged` is given, the files are read: damaged checkpoints are not used, and what
    is wrong with them is added to the list.
    """
    if together is None:
        together = workers
    files = {me: Checkpoints(run, me, together) for me in range(workers)}
    available = {me: each.spans() for me, each in files.items()}
    while True:
        if together > 1:
            found = consistent_cut(available)
        else:
            found = {me: spans[-1] for me, spans in available.items() if spans}
        if damaged is None:
            return found
        wrong = {
            me: what for me, span in found.items() if (what := files[me].describe_damage(span))
        }
        if not wrong:
            return found
        damaged += wrong.values()
        for me in wrong:
            available[me].remove(found[me])


# the communicator's file


def write(path: Path, tree: Tree) -> None:
    """Write the communicator's state with its format version, without copying the arrays."""
    values, arrays = trees.pack(compat.add_format_number(tree))
    with digests.writing_in_place(path) as file:
        np.savez(file, **{TREE: np.frombuffer(values, np.uint8)}, **arrays)  # type: ignore[arg-type]


def read(path: Path, whole: bool = True) -> Tree:
    """Load the communicator's state from a checkpoint file. Raises DamagedFile if it is invalid.

    Without `whole` the arrays may be missing, and the digest is not checked. The tree still has
    `me`, `since` and `cut`; `s`, the time of the checkpoint in seconds of the trace; and `files`,
    the lengths of the journals at that time in bytes.
    """
    if whole:
        digests.check_digest(path)
    with DamagedFile.about(path, remedy=UNREADABLE):
        if path.name.endswith(gossip.SUFFIX):
            tree = gossip.read_format_1(path)
        else:
            with np.load(path) as file:
                tree = trees.unpack(file[TREE].tobytes(), file if whole else None)
    found: Tree = compat.upgrade_data("gossip", tree, path)
    return found


class BackgroundWriter:
    """Writes checkpoints in a thread, one at a time.

    One that waits behind another is dropped when a newer one arrives. The first in line is always
    written, even if the thread has not begun yet: it may be the only one that the peers have too.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1)
        self._writes: list[Future[None]] = []

    def put(self, write: Callable[[], None]) -> None:
        """Call `write` in the thread. If it fails, that is printed and training continues."""
        self._writes = [each for each in self._writes if not each.done()]
        for waiting in self._writes[1:]:
            waiting.cancel()
        try:
            self._writes.append(self._thread.submit(_write_or_report, write))
        except RuntimeError:  # the process ends, and its threads have ended
            _write_or_report(write)

    def wait(self) -> None:
        """Wait until everything is written, for at most WRITE_S."""
        wait(self._writes[-1:], WRITE_S)


def _write_or_report(write: Callable[[], None]) -> None:
    try:
        write()
    except Exception as error:
        say(f"a checkpoint could not be written: {error}")
