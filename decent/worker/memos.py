"""Memos: small named results that spare a peer some work. A lost one is not sent again."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from decent.worker.context import Context
from decent.worker.peers.peer import Peers
from decent.worker.wire import messages as m

MOST_BYTES = 1 << 17
"""in one memo"""
ROOM = 1 << 22
"""bytes that are kept of each peer, until training takes them"""
OVERHEAD = 256
"""bytes that each memo counts in addition"""
STATISTICS = 2**63 - 1
"""the name of the memos with the statistics of sites, which are kept and taken apart from others"""


class ReceivedMemo(NamedTuple):
    sender: int
    name: int
    content: bytes


class Inbox:
    """Memos that training has yet to take. `arrivals` counts all that were ever kept."""

    def __init__(self) -> None:
        self.arrivals = 0
        self._received: list[ReceivedMemo] = []
        self._stored_bytes = Counter[int]()

    def add(self, peer: int, memo: ReceivedMemo) -> None:
        """Keep a memo that `peer` has brought, if there is room."""
        self._stored_bytes[peer] += len(memo.content) + OVERHEAD
        if self._stored_bytes[peer] <= ROOM:
            self._received.append(memo)
            self.arrivals += 1

    def take(self) -> list[ReceivedMemo]:
        """Return the memos that have come since the last call."""
        received = self._received
        self._received = []
        self._stored_bytes.clear()
        return received


class Memos:
    """Sends and keeps the memos of one worker. Its messages carry at most `chunk_bytes`."""

    def __init__(self, context: Context, peers: Peers, chunk_bytes: int) -> None:
        self._context = context
        self._peers = peers
        self.chunk_bytes = chunk_bytes
        self._results = Inbox()
        self.statistics = Inbox()

    def send(self, receivers: Iterable[int], name: int, content: bytes) -> None:
        """Send a memo to those of the `receivers` that are alive, if it fits into a message."""
        me = self._context.me
        for worker in receivers if len(content) <= self.chunk_bytes else ():
            self._pass_on(me, worker, name, content, m.MAX_REPORTS)

    def _pass_on(self, sender: int, receiver: int, name: int, content: bytes, hops: int) -> None:
        peer = self._peers.towards(receiver)
        if peer is not None:
            payload = np.frombuffer(content, np.uint8)
            self._context.send(peer, m.Memo, payload, name=name, ends=(sender, receiver), hops=hops)

    def receive(self, memo: m.Memo, content: bytes) -> None:
        """Keep a memo if there is room, or pass it on if it is for another worker."""
        sender, receiver = memo.ends or (memo.src, memo.dst)
        if receiver != self._context.me:
            if memo.hops:
                self._pass_on(sender, receiver, memo.name, content, memo.hops - 1)
            return
        inbox = self.statistics if memo.name == STATISTICS else self._results
        inbox.add(memo.src, ReceivedMemo(sender, memo.name, content))

    def take(self) -> list[ReceivedMemo]:
        """Return the memos that have come since the last call, except the `statistics`."""
        return self._results.take()
