"""Asks the other workers before the final merge leaves out a neighbour that counts as dead.

A worker that returns reaches its neighbours one after another, and a merge never takes back a
worker that one of them has left out. So a worker begins the merge with the neighbours that it
misses, does not say yet that it is ready, and asks the common neighbours whom they miss. It leaves
one out when all of them miss it too, or after `dead_s` if only its own link to it stays cut.

Question and answer are `DeadWorkers` of two rounds that no mean has.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from decent.worker.context import Context
from decent.worker.means.reduction import Graph
from decent.worker.peers.peer import Peer
from decent.worker.wire import messages as m

QUESTION = (1 << 40) - 1
ANSWER = QUESTION - 1
"""the last two rounds before those of the means during the run"""


@dataclass
class MissedPeers:
    """Asks other workers whether the neighbours that seem dead here (`undecided`) are alive."""

    context: Context
    topology: Graph
    peers: Mapping[int, Peer]
    undecided: set[int] = field(default_factory=set)
    _answers: dict[int, tuple[int, ...]] = field(default_factory=dict)
    _ask_at_s: float = -math.inf
    _end_s: float = math.inf

    def begin(self) -> None:
        """Start to ask other peers whether they can reach the neighbours that seem dead here."""
        dead = [peer.id for peer in self.peers.values() if peer.state == "dead"]
        self.undecided = {worker for worker in dead if self._live_shared_neighbours(worker)}
        self._end_s = self.context.now_s + self.context.limits.dead_s

    def _live_shared_neighbours(self, worker: int) -> list[int]:
        """Return the living neighbours that have an edge to `worker`."""
        neighbours = self.topology.neighbours(worker)
        return [
            peer.id
            for peer in self.peers.values()
            if peer.state == "alive" and peer.id in neighbours
        ]

    def receive(self, message: m.ReduceMessage) -> None:
        """Answer a peer that asks which workers are unreachable from here, or store its answer."""
        if message.src not in self.peers:
            return
        if message.round == ANSWER:
            self._answers[message.src] = message.dead
        else:
            missed = sorted(peer.id for peer in self.peers.values() if peer.state != "alive")
            self.context.send(message.src, m.DeadWorkers, round=ANSWER, dead=tuple(missed))

    def peers_to_exclude(self) -> set[int]:
        """Return the suspected-dead neighbours that no other peer can reach either.

        After the timeout, return all suspects.
        """
        if self.context.now_s >= self._end_s:
            return set(self.undecided)
        return {
            worker
            for worker in self.undecided
            if all(
                worker in self._answers.get(each, ())
                for each in self._live_shared_neighbours(worker)
            )
        }

    def ask(self) -> None:
        """Ask other peers which workers they cannot reach, if the next query is due."""
        if self.context.now_s < self._ask_at_s:
            return
        self._ask_at_s = self.context.now_s + self.context.limits.retry_s
        for peer in sorted(
            {each for worker in self.undecided for each in self._live_shared_neighbours(worker)}
        ):
            self.context.send(peer, m.DeadWorkers, round=QUESTION, dead=())

    def next_s(self) -> float:
        """Return the time of the next query to the peers, or now if a worker can be excluded."""
        return self.context.now_s if self.peers_to_exclude() else self._ask_at_s
