"""Read an *item*, such as a state or a file, from a peer's script.

A request is a field of the worker's report. The peer answers it between two steps, with a window of
memos. The next request names the offset up to which these have arrived.
"""

import io
import struct
import time
from collections.abc import Callable
from typing import BinaryIO

from decent.runtime.training_process.session import PeerSession
from decent.worker import memos
from decent.worker.parts.chooser import PartChooser
from decent.worker.wire.messages import Tenure

REPEAT_S = 5.0
"""A request is given up after this time without an answer, once the peer has made another step."""
REQUESTS = 4
"""After so many requests for an item, a worker does without it."""
WINDOW = memos.ROOM // 2
"""the bytes in one answer"""
HEADER = struct.Struct("<QQ")
"""begins each memo: its offset, and the size of the item, which is 0 if the peer has none"""
FIRST_NAME = 0x5747 << 48
"""The number of a request is added to this, to name the memos of its answer."""


class Download:
    """Reads `item` from the worker `source` into `target`, unless it has more than `max_bytes`."""

    def __init__(
        self,
        session: PeerSession,
        chooser: PartChooser,
        source: int,
        item: str,
        target: BinaryIO,
        max_bytes: int,
    ) -> None:
        self.is_complete = False
        self.is_refused = False
        self._session = session
        self._chooser = chooser
        self._positions = chooser.positions
        self._source = source
        self._target = target
        self._max_bytes = max_bytes
        self._received = 0
        request = chooser.tenure.request + 1
        step = self._positions.step
        chooser.tenure = chooser.tenure._replace(request=request, source=source, at=step, item=item)
        self._ask()

    def _ask(self) -> None:
        self._chooser.tenure = self._chooser.tenure._replace(offset=self._received)
        self._asked_at = max(self._positions.step, self._positions.peers[self._source].step)
        self._until_s = time.perf_counter() + REPEAT_S

    def poll(self) -> bool:
        """Take what has arrived, and return whether more is to come."""
        tenure = self._chooser.tenure
        for sender, name, content in self._session.take_memos():
            is_answer = (sender, name) == (self._source, FIRST_NAME + tenure.request)
            if is_answer and len(content) >= HEADER.size:
                offset, size = HEADER.unpack_from(content)
                self.is_refused |= not 0 < size <= self._max_bytes
                if offset == self._received < size and not self.is_refused:
                    self._received += self._target.write(content[HEADER.size :])
                    self.is_complete = self._received == size
                    self._until_s = time.perf_counter() + REPEAT_S
        peer = self._positions.peers.get(self._source)
        if self.is_complete or self.is_refused or peer is None or peer.has_ended:
            return False
        is_overdue = time.perf_counter() > self._until_s and peer.step > self._asked_at + 1
        if is_overdue and self._received == tenure.offset:
            return False
        if is_overdue or self._received >= tenure.offset + WINDOW:
            self._ask()
        return True


class Uploads:
    """Answers the requests that peers make of the worker `me`. `open_item` finds their items."""

    def __init__(self, me: int, open_item: Callable[[Tenure], BinaryIO | None]) -> None:
        self._me = me
        self._open_item = open_item
        self._open: dict[int, tuple[Tenure, BinaryIO]] = {}  # each peer's latest request

    def answer(self, session: PeerSession, requests: dict[int, Tenure]) -> None:
        """Send a window for each of the peers' `requests` that is new."""
        requests = {worker: each for worker, each in requests.items() if each.source == self._me}
        for worker, (latest, item) in [*self._open.items()]:
            if worker not in requests or requests[worker].request != latest.request:
                item.close()
                del self._open[worker]
        for worker, request in requests.items():
            if worker not in self._open:
                item = self._open_item(request) or io.BytesIO()
            elif self._open[worker][0].offset != request.offset:
                item = self._open[worker][1]
            else:
                continue
            self._open[worker] = request, item
            size = item.seek(0, io.SEEK_END)
            room = min(memos.MOST_BYTES, 2 * session.limits.chunk) - HEADER.size
            for offset in range(request.offset, min(size + 1, request.offset + WINDOW), room):
                item.seek(offset)
                content = HEADER.pack(offset, size) + item.read(room)
                session.send_memo([worker], FIRST_NAME + request.request, content)
