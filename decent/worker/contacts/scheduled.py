"""Makes the contacts that a worker's schedule asks for, with the neighbours that it has now."""

from dataclasses import dataclass, replace

from decent.schedule import (
    EVERYONE,
    Agenda,
    Continuous,
    Never,
    Poisson,
    Schedule,
    View,
    is_own,
    stream,
)
from decent.topology import Topology
from decent.worker.context import Context
from decent.worker.methods.base import AveragingMethod
from decent.worker.peers.peer import Peers
from decent.worker.setup import RunSettings


def make_agenda(
    context: Context, schedule: Schedule, topology: Topology, settings: RunSettings, founder: int
) -> Agenda:
    """Return the contacts of `schedule`, at the rates of the worker `founder`."""
    view = View.of(topology, founder, settings.seed, settings.steps)
    if context.me != founder:
        view = replace(view, rng=stream(settings.seed, "schedule", context.me))
    if context.limits.keeps_ratio and type(schedule) is Poisson:
        view = view.with_one_starter()
    if is_own(schedule):
        view = replace(view, worker=context.me)
    contacts = Never() if isinstance(schedule, Continuous) else schedule
    return Agenda(contacts, view, means=True, waits=settings.awaits_plan)


@dataclass
class ScheduledContacts:
    """Hands the contacts of the `agenda` to the `method`. `progress` is a share of the training."""

    context: Context
    agenda: Agenda
    peers: Peers
    method: AveragingMethod
    first_neighbours: list[int]
    """those that the schedule knows"""
    heals: bool
    joined_at: float = -1.0  # the local time at which this worker has taken a peer's model
    _turn: int = 0

    def skip_earlier(self, progress: float | None) -> None:
        """Drop the contacts that were due before this worker came."""
        for _ in self.agenda.due(self.joined_at, progress):
            pass

    def start_due(self, progress: float | None) -> None:
        """Start the pairwise exchanges and averaging rounds that are due."""
        context = self.context
        if context.history and self.agenda.next_time <= context.time:
            context.deferred.run("look", context.history.look, context.now_s)
        unusable = self.peers.suspended | self._cut_edges()
        for peer in self.agenda.due(context.time, progress, unusable):
            if not self.method.meetings.is_open:
                self._contact(peer)

    def _cut_edges(self) -> set[int]:
        """Return the living peers whose link is broken, if the graph is the user's own.

        Such an edge rests, because exchanges on a detour would hide what a broken link does.
        """
        if self.heals:
            return set()
        return {k for k, peer in self.peers.items() if peer.state == "alive" and not peer.has_link}

    def _contact(self, peer: int) -> None:
        """Contact `peer`. If the schedule lacks the present neighbours, these take turns."""
        neighbours = self.peers.neighbours
        is_informed = bool(self.agenda.moment.readings.met)
        is_meant = peer in neighbours and (is_informed or neighbours == self.first_neighbours)
        if peer in self._cut_edges():
            self.context.stats.skipped["peer silent"] += 1
            self.context.note_contact(peer, "skipped")
        elif peer == EVERYONE or is_meant:
            self.method.contact(peer)
        elif neighbours:
            self._turn += 1
            self.method.contact(neighbours[self._turn % len(neighbours)])
        else:
            self.context.stats.skipped["peer dead"] += 1
