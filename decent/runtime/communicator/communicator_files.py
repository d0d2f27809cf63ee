"""The files that a communicator writes: trace, ledger, recording and its part of checkpoints."""

import time
from functools import partial
from pathlib import Path

from decent.errors import RuntimeFault
from decent.files import copies
from decent.files.journal import Journal
from decent.files.run_folder import RunFolder
from decent.runtime.shared.checkpoint_files import ALL_BYTES, BackgroundWriter, Checkpoints, write
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.shared_state import SharedState
from decent.worker import CheckpointSpan, Ledger, Tree

TRACE_BYTES = 64 << 20
"""the size at which a trace is rotated"""


class CommunicatorFiles:
    """The files of the worker that `spec` describes.

    `found` is the checkpoint from which the worker resumes, or None. The trace and the ledger are
    then cut to the length that they had when the checkpoint was taken. A worker that rejoins the
    others appends to the files of its former process.
    """

    def __init__(self, spec: CommunicatorSpec, shared: SharedState) -> None:
        run = Path(spec.folder)
        self._own = files = RunFolder(run).worker(spec.me)
        self._checkpoints = Checkpoints(run, spec.me, spec.topology.n)
        self._rejoins = spec.rejoins
        self.found: Tree | None = None
        if spec.span is not None:
            self.found = self._read_checkpoint(spec.span, shared.steps)

        lengths = {"trace": 0, "books": 0}
        if spec.rejoins:
            lengths = {"trace": ALL_BYTES, "books": ALL_BYTES}
        elif self.found is not None:
            lengths = self.found["files"]

        measured = spec.audited_chunks
        self.trace = Journal(files.trace if spec.trace else None, lengths["trace"], TRACE_BYTES)
        self.books = Journal(None if measured is None else files.ledger, lengths["books"])
        self.tape = Journal(files.tape if spec.record else None)
        self._journals = [self.trace, self.books, self.tape]
        self.ledger: Ledger | None = None
        if measured is not None:
            anew = self.found is None and not (spec.rejoins or spec.adopts)
            self.ledger = Ledger(self.books, spec.settings.seed, measured, resumed=not anew)
        self._writer = BackgroundWriter()

    def epoch(self, former: int) -> int:
        """Return this process's incarnation number, given that of the worker's `former` process.

        A worker that resumes together with all others keeps the epoch in its checkpoint. Otherwise
        the epoch is new, and higher than the former one even if the clock was set back.
        """
        if self.found is None or self._rejoins:
            return max(time.time_ns() // 1_000_000, former + 1)
        return int(self.found["epoch"])

    def write_checkpoint(self, tree: Tree) -> None:
        """Write the communicator's part of a checkpoint in a thread."""
        tree["files"] = {"trace": self.trace.length(), "books": self.books.length()}
        path = self._checkpoints.path(CheckpointSpan(tree["since"], tree["cut"]), "gossip")
        self._writer.put(partial(self._write, path, tree))

    def _write(self, path: Path, tree: Tree) -> None:
        copies.save_logs(self._own, self._own.trace, self._own.older_trace, self._own.ledger)
        write(path, tree)

    def flush(self) -> None:
        """Write all lines that are still in memory."""
        for journal in self._journals:
            journal.flush()

    def close(self) -> None:
        """Close the journals, and wait until the latest checkpoint is written."""
        for journal in self._journals:
            journal.close()
        self._writer.wait()

    def _read_checkpoint(self, span: CheckpointSpan, steps: int) -> Tree:
        """Load the communicator's checkpoint, and check that it was taken at local step `steps`."""
        tree = self._checkpoints.load_communicator_state(span)
        taken_at = tree["clock"]["steps"]
        if taken_at != steps:
            path = self._checkpoints.find(span, "gossip")
            raise RuntimeFault(
                f"{path} was taken at step {taken_at}, but the training process resumes at step "
                f"{steps}"
            )
        return tree
