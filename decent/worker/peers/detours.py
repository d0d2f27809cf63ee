"""Sends messages through other workers while the link to a peer is broken.

A link is broken if either end does not hear the other on it. That says nothing about the peer,
which is alive for as long as its messages arrive by any path. So no method has to know of links.

Heartbeats and greetings go on trying the link, and a copy of each looks for a path. A worker that
lacks a link to the addressee passes that copy on towards it. The addressee answers on the path by
which the copy has come, and all other messages follow.
"""

import math
from itertools import pairwise

from msgspec.structs import replace

from decent.worker.context import Context
from decent.worker.peers.peer import Peers
from decent.worker.wire import messages as m

Path = tuple[int, ...]


class Detours:
    """Routes what one worker sends to its `peers`, and passes on the messages of others."""

    def __init__(self, context: Context, peers: Peers) -> None:
        self._context = context
        self._peers = peers

    def route(self, packet: m.Packet) -> list[m.Packet]:
        """Return what to send in the place of `packet`."""
        peer = self._peers.get(packet.message.dst)
        if peer is None or peer.has_link or peer.gone:
            return [packet]
        is_search = isinstance(packet.message, m.Beat | m.Hello)
        path = self._path_to(peer.id)
        if path is None and is_search and (path := self._first_hops(peer.id, ())):
            path += (peer.id,)
        if path is None:
            return [packet]
        message = replace(packet.message, dst=path[0], path=(self._context.me, *path))
        detoured = packet._replace(message=message)
        return [packet, detoured] if is_search else [detoured]

    def receive(self, packet: m.Packet) -> m.Packet | None:
        """Return the packet as its author has sent it; None if this worker is not to handle it."""
        message = packet.message
        sender = self._peers.get(message.src) if message.dst == self._context.me else None
        if sender is not None:
            sender.on_direct_message(self._context.now_s)
        if message.path:
            is_on_path = len(message.path) > 2 and (message.src, message.dst) in pairwise(
                message.path
            )
            if sender is None or not is_on_path or packet.damaged or isinstance(message, m.Look):
                return None
            sender.carried_s = self._context.now_s
            return self._on_detoured(packet)
        if sender is None:
            return packet
        now_s = self._context.now_s
        if isinstance(message, m.Beat | m.Hello):
            sender.missed_us_s = min(sender.missed_us_s, now_s) if message.misses else math.inf
        is_one_way = now_s > sender.missed_us_s + self._context.limits.silent_s
        return None if is_one_way else packet  # which is no sign of life

    def _on_detoured(self, packet: m.Packet) -> m.Packet | None:
        message = packet.message
        me = self._context.me
        author, *between, addressee = message.path
        if me in between:
            self._pass_on(packet)
        peer = self._peers.get(author)
        if me != addressee or me == author:
            return None
        if peer is not None:
            peer.is_missed |= peer.state == "expected"
            if peer.has_link:  # no worker can speak for one that is heard directly
                return None
            if not peer.detour:
                self._context.trace("fault", what="link broken", peer=author, through=between)
            peer.detour = (*between[::-1], author)
        return packet._replace(message=replace(message, src=author, path=()))

    def _pass_on(self, packet: m.Packet) -> None:
        path = packet.message.path
        position = path.index(self._context.me)
        passed = path[: position + 1]
        following, *rest = path[position + 1 :]
        ahead = self._path_to(following)
        if ahead is None and not rest and following not in self._peers:
            ahead = self._first_hops(following, passed)
            rest = [following]
        if ahead is None:
            return
        path = (*passed, *ahead, *rest)
        if len({*path}) == len(path) <= m.MAX_REPORTS:
            message = replace(packet.message, src=self._context.me, dst=ahead[0], path=path)
            payload = None if packet.payload is None else packet.payload.copy()
            self._context.post(m.Packet(message, payload))

    def _path_to(self, worker: int) -> Path | None:
        """Return the hops that lead to a living peer, which is the last of them."""
        peer = self._peers.get(worker)
        if peer is None or peer.state != "alive":
            return None
        return (worker,) if peer.has_link else peer.detour or None

    def _first_hops(self, worker: int, passed: Path) -> Path | None:
        """Return the path to a peer that may reach `worker`.

        The list of members knows which peer has brought its record. Otherwise peers take turns.
        """
        source = self._peers.towards(worker)
        if source is not None and source not in (worker, *passed):
            return self._path_to(source)
        able = [
            each
            for each in self._peers.values()
            if each.is_connected and each.has_link and each.id not in passed
        ]
        turn = int(self._context.now_s / self._context.limits.beat_s)
        return (able[turn % len(able)].id,) if able else None
