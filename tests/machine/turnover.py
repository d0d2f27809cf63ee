"""Replaces the machines of a run again and again, in virtual time, and counts what grows.

    PYTHONPATH=tests python -m machine.turnover [MACHINES]

The launchers are those of `traffic`. A newcomer also has the real state machine of an invited run.
It meets the others at one of them, or at a server that stays, as a relay does.
"""

import shutil
import sys
from collections.abc import Iterator
from statistics import fmean
from typing import NamedTuple

import msgspec

from decent.config import PLACES
from decent.launcher.machine.actions import ClaimWorkers, StartWorkers
from decent.launcher.machine.decisions import MachineLifecycle
from decent.launcher.machine.roster import STATUS_S
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.stored import StoredCheckpoints
from decent.launcher.servers import SYNC_S
from decent.runtime.shared.endpoints import Endpoints

from .traffic import RUN, Host, Network, training

LIVING = 2
BETWEEN_S = 10.0
"""the time between two arrivals"""
SETUP = MachineSetup(2, RUN, is_assigned=False, places=range(1, PLACES), numbers=PLACES)


class Newcomer(Host):
    """A host that has to find the run and a place in it before it trains."""

    def _begin(self) -> None:
        self.member.workers = []
        self.joined_s: float | None = None
        stored = StoredCheckpoints()
        self._life = MachineLifecycle(SETUP, self.own, self.roster, stored, self.network.now_s)

    def _work(self) -> float:
        if self.joined_s is not None:
            super()._work()
            return STATUS_S  # less often than in `traffic`, to save time
        for action in self._life.advance(self.network.now_s):
            if isinstance(action, ClaimWorkers):
                self._life.on_claim(action.workers, self.servers.claim_workers(action.workers))
            elif isinstance(action, StartWorkers):
                self.joined_s = self.network.now_s
                self.member.run = action.run
                self.member.step = max(each.step for each in self.roster.present)
                self._take_place(self.member.workers[0])
        self.mirror.publish()
        self.mirror._connect_to_peer_servers()
        return SYNC_S


class Costs(NamedTuple):
    """What one replacement takes. The counts are the highest of any machine."""

    join_s: float
    sent_kb: float
    """by all machines, from one arrival to the next"""
    message_kb: float
    """a machine's message with its files, before compression"""
    machines_listed: float
    records_kept: float
    texts_at_server: float
    relays: float
    connections: float
    threads: float
    worker_folders: float


def replacements(network: Network, first_stays: bool) -> Iterator[Costs]:
    """Replace one machine after the other. Every second one leaves without notice."""
    number = len(network.hosts)
    while True:
        network.sent.clear()
        began_s = network.now_s
        old = network.hosts[1 if first_stays else 0]
        new = Newcomer(network, number, network.hosts[0 if first_stays else -1].number)
        network.hosts.append(new)
        network.pass_time(BETWEEN_S - 1)
        assert new.joined_s is not None, f"machine {number} has not joined"
        if number % 2:
            network.working = old
            old.mirror.close("free")
        network.hosts.remove(old)
        shutil.rmtree(old.folder.path)
        network.pass_time(1)
        counts = map(max, zip(*map(_counts, network.hosts), strict=True))
        yield Costs(new.joined_s - began_s, sum(network.sent.values()) / 1000, *counts)
        number += 1


def _counts(host: Host) -> tuple[float, ...]:
    links = host.servers._links.values()
    return (
        len(msgspec.json.encode(host.servers.files)) / 1000,
        len(host.mirror.machines),
        len(host.mirror._received) + max(len(link.their_bases) for link in links),
        max(len(run._texts) for run in host.server._runs.values()),
        len(Endpoints(host.folder.path).find_relays().places),
        host.clients,
        host.network.threads_of(host),
        len(host.folder.existing_workers()),
    )


def measure(machines: int, first_stays: bool) -> list[Costs]:
    """Return the costs of each replacement, until so many machines have come and gone."""
    with training(LIVING) as network:
        costs = replacements(network, first_stays)
        return [next(costs) for _ in range(machines)]


def mean(costs: list[Costs]) -> Costs:
    return Costs(*map(fmean, zip(*costs, strict=True)))


if __name__ == "__main__":
    machines = int(sys.argv[1]) if sys.argv[1:] else 5000
    found = measure(machines, first_stays=True)
    print("machines gone", *Costs._fields, sep=" | ")
    for end in sorted({min(each, machines) for each in (10, 60, 200, 1000, machines)}):
        print(end, *(f"{each:.1f}" for each in mean(found[end - 10 : end])), sep=" | ")
