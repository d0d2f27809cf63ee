"""Pass the whole common model to a worker that cannot get it from updates.

The source takes a snapshot, and the reader asks for it run by run. The reader begins with zeros and
the updates that follow the snapshot, and *adds* each run when it arrives. So nothing has to pause,
however long the transfer takes.
"""

from functools import partial

import numpy as np

from decent.worker.codes.common import CommonModel
from decent.worker.context import Context
from decent.worker.continuous.history import UpdateHistory
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.wire import messages as m

Run = tuple[int, slice]
"""a piece, and the span of it that fits into one message"""


def runs_of(common: CommonModel, payload_bytes: int) -> list[Run]:
    """Split the common model into runs that each fit into one message."""
    step = payload_bytes // np.dtype(np.int64).itemsize
    return [
        (piece, slice(start, min(start + step, common.size(piece))))
        for piece in range(len(common.spans))
        for start in range(0, common.size(piece), step)
    ]


class ModelSnapshot:
    """The common model at one moment, for peers that read it."""

    def __init__(self, common: CommonModel, history: UpdateHistory, runs: list[Run]) -> None:
        self.mark = history.model_version
        self._pieces = common.read()
        self._runs = runs

    def can_recover_from(self, history: UpdateHistory) -> bool:
        """Return whether `history` still has all updates since this snapshot."""
        pairs = zip(history.evicted_counts, self.mark.counts, strict=True)
        return history.root == self.mark.root and all(lost <= had for lost, had in pairs)

    def answer(self, context: Context, read: m.Read) -> None:
        if read.chunk < len(self._runs):
            piece, run = self._runs[read.chunk]
            if piece >= len(self._pieces):  # the store has yet to deliver it
                context.jobs.after(partial(self.answer, context, read))
                return
            payload = self._pieces[piece][run].view(np.uint8)
            fields = {"chunk": read.chunk, "asked_s": read.asked_s, "mark": self.mark}
            context.send(read.src, m.Values, payload, **fields)


class ModelDownload:
    """A download of the common model from the peer `source`."""

    def __init__(self, context: Context, source: Peer, runs: list[Run]) -> None:
        self.source = source
        self.mark: m.Mark | None = None  # of the snapshot, once a run has arrived
        self._context = context
        self._runs = runs
        self._stream = source.stream(context, range(len(runs)))

    @property
    def complete(self) -> bool:
        return not self._stream.queue and not self._stream.in_flight

    def poll(self) -> None:
        for chunk in self._stream.chunks_to_send():
            self._context.send(
                self.source.id,
                m.Read,
                chunk=chunk,
                asked_s=self._context.now_s,
                begins=self.mark is None,
            )

    def next_s(self) -> float:
        return self._stream.next_s()

    def receive(self, values: m.Values, payload: Array, common: CommonModel) -> None:
        """Add a received run to `common`, unless it is a duplicate or has the wrong size."""
        if values.chunk >= len(self._runs):
            return
        piece, run = self._runs[values.chunk]
        size = run.stop - run.start
        kind = {4 * size: np.int32, 8 * size: np.int64}.get(payload.nbytes)
        if kind is not None and self._stream.on_reply(values.chunk, values.asked_s) is not None:
            common.add_at_offset(piece, run.start, payload.view(kind).copy())
