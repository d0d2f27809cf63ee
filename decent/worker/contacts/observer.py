"""Answers the questions of a schedule from what its worker knows (see `schedule.View`)."""

from dataclasses import dataclass
from typing import Any

from decent.schedule.readings import Neighbour, Reading
from decent.topology.healing import HealingGraph
from decent.worker.contacts.history import ContactHistory
from decent.worker.means.trees import Graph
from decent.worker.peers.peer import Peers
from decent.worker.progress import ProgressTracker


@dataclass(frozen=True)
class Observer:
    me: int
    graph: Graph
    peers: Peers
    progress: ProgressTracker
    history: ContactHistory

    def read(self, name: Reading) -> dict[Any, Any]:
        match name:
            case "values":
                return self.progress.values
            case "neighbours":
                return self._neighbours()
            case "graph":
                return self._living_graph()
            case "losses":
                return self._losses()

    def _neighbours(self) -> dict[int, Neighbour]:
        peers = (self.peers[each] for each in self.peers.neighbours)
        return {
            peer.id: self.history.describe(peer.id, peer.round_trip.mean_s or 0.0)
            for peer in peers
            if peer.state in ("alive", "expected")
        }

    def _living_graph(self) -> dict[int, list[int]]:
        graph = self.graph
        if members := self.peers.members:
            absent = members.absent | members.joining
        else:
            absent = {*filter(self.peers.is_dead, self.peers)}
        absent.discard(self.me)
        living = sorted({*range(graph.n)} - absent)
        if isinstance(graph, HealingGraph):
            return {each: sorted(graph.neighbours(each, absent)) for each in living}
        return {each: sorted(graph.neighbours(each).keys() - absent) for each in living}

    def _losses(self) -> dict[int, float]:
        reports = dict(self.progress.live_peer_reports()) | {self.me: self.progress.report()}
        return {
            worker: each.loss for worker, each in sorted(reports.items()) if each.loss is not None
        }
