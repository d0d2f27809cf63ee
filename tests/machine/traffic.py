"""Counts the bytes that launchers send, in virtual time, for docs/measurements.md.

    python tests/machine/traffic.py [MACHINES ...]

Mirrors, connections, encryption and the servers' answers are the real ones. Threads, sockets and
workers are stand-ins. The count includes the headers of ZeroMQ, TCP, IP and Ethernet.
"""

import heapq
import math
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec

from decent import config as configs
from decent.files.machines import MembershipRecord, ParticipationSpan
from decent.files.run_folder import RunFolder
from decent.files.writing import write_stored
from decent.launcher import mirror, servers
from decent.launcher.agreement import LaunchSettings
from decent.launcher.machine.own import MOST_VISITS, OwnMachine
from decent.launcher.machine.roster import MOST_LOSSES, Roster
from decent.transport import rendezvous_server, versions
from decent.transport.rendezvous_server import RendezvousRequest, RendezvousServer, Response
from decent.transport.tcp import SEGMENT_BYTES

HEADER_BYTES = 66
FRAME_BYTES = 17
TOKEN = "token"
RUN = "0123456789abcdef"
PORT = 29400
Work = Callable[[], float | None]


class Server(RendezvousServer):
    """Answers without a socket. One that `is_old` knows only the fields of release 0.5.0."""

    def __init__(self, id: str, is_old: bool = False) -> None:
        self.id = id
        self.is_old = is_old
        self._token = TOKEN
        self._runs = {}

    def reply(self, request: bytes) -> bytes:
        if self.is_old:
            return _first_fields(self._answer(_first_fields(request, 9)), 7)
        return self._answer(request)


def _first_fields(message: bytes, fields: int) -> bytes:
    return msgspec.msgpack.encode(msgspec.msgpack.decode(message)[:fields])


def _record(number: int, is_late: bool) -> MembershipRecord:
    record = MembershipRecord(name=f"machine-{number}", id=f"{number:012x}", workers=[number])
    if is_late:
        record.step = 10**7
        record.own_steps = 10**7
        record.visits = [ParticipationSpan(10**6, 10**7, "stopped")] * MOST_VISITS
        record.losses = [(step * 10**5, 1.2345) for step in range(MOST_LOSSES)]
    return record


class Host:
    """A machine with a server, whose one worker makes four steps a second while it trains."""

    def __init__(self, network: Network, number: int, first: int = 0) -> None:
        """`first` is the number of the host that it is told to meet the others at."""
        self.network = network
        self.number = number
        self.is_on = True
        self.state = "training"
        self.server = Server(f"{number:08x}")
        self.clients = 0
        """how many connections to servers it has open"""
        self._steps = 0
        self.own = OwnMachine(_record(number, network.is_late))
        self.member = self.own.member
        self.member.run = RUN
        self.member.stored_run = RUN
        self.member.server = self.server.id
        self.member.addresses = [f"host-{number}:{PORT}"] if number else []
        former = [_record(100 + each, True) for each in range(4 if network.is_late else 0)]
        for each in former:
            each.state = "left"
        self.roster = Roster(network.now_s, former)
        self.folder = RunFolder(network.folder / str(number))
        with patch.object(mirror, "machine_and_folder_id", lambda _: f"{number:60}"):
            self.mirror = mirror.RunFolderMirror(
                "run", TOKEN, self.folder.path, self.own, self.roster
            )
        self.servers = self.mirror.servers
        self.servers.run = RUN
        self.servers.start_sync_thread = self._connect
        self._begin()
        network.repeat(self, self._work)
        self._connect((f"host-{first}", PORT))
        self._connect((f"host-{number}", PORT))

    def _begin(self) -> None:
        self._take_place(self.number)

    def _take_place(self, worker: int) -> None:
        self.servers.workers = (worker,)
        write_stored(self.folder.worker(worker).terms, self.network.terms)

    def view_of(self, other: Host) -> MembershipRecord | None:
        return next((each for each in self.roster.others if each.id == other.member.id), None)

    def _work(self) -> float:
        self._steps += 1
        status: Any = {"worker": self.member.workers[0], "pid": 1, "state": self.state}
        if self.state == "training":
            loss = self.network.random.random()
            status |= {"step": self.member.step + 1, "own_steps": self._steps, "loss": loss}
        self.own.update([status], self.network.now_s)
        self.member.trained = self.member.step
        self.mirror.publish()
        self.mirror._connect_to_peer_servers()
        return servers.SYNC_S

    def _connect(self, place: servers.Place, rank: int = -1) -> None:
        if place not in self.servers._threads:
            self.servers._threads[place] = None
            link = self.servers.link_to(place)
            link.rank = rank
            self.network.repeat(self, partial(self.servers._sync_once, link))

    def open_client(self, name: str) -> SimpleNamespace:
        self.clients += 1
        return SimpleNamespace(ask=partial(self._ask, name), close=self._close_client)

    def _close_client(self) -> None:
        self.clients -= 1

    def _ask(self, name: str, request: RendezvousRequest) -> Response | None:
        other = self.network.find(name)
        if other is None:
            return None
        request = msgspec.structs.replace(request, version=versions.OWN).signed(TOKEN)
        asked = msgspec.msgpack.encode(request)
        answer = other.server.reply(asked)
        if other is not self:
            self.network.count(self, other, asked)
            self.network.count(other, self, answer)
            self.network.sent[self] += HEADER_BYTES  # acknowledges the end of the answer
        return msgspec.msgpack.decode(answer, type=Response)


class Network:
    """Hosts that meet at the first one. If it `is_late`, they have a long history."""

    def __init__(self, folder: Path, is_late: bool) -> None:
        self.folder = folder
        self.is_late = is_late
        self.terms = msgspec.to_builtins(LaunchSettings.of(configs.load(None, []), [0]))
        self.now_s = 1.0
        self.hosts: list[Host] = []
        self.working: Host
        self.sent: Counter[Host] = Counter()
        self.random = random.Random(0)
        self._events: list[tuple[float, int, Host, Work]] = []
        self._order = count()

    def add_host(self) -> Host:
        self.hosts.append(Host(self, len(self.hosts)))
        return self.hosts[-1]

    def find(self, name: str) -> Host | None:
        """Return the host with this name, if it is on."""
        found = (each for each in self.hosts if each.is_on and name == f"host-{each.number}")
        return next(found, None)

    def threads_of(self, host: Host) -> int:
        return sum(owner is host for _, _, owner, _ in self._events)

    def repeat(self, host: Host, work: Work, wait_s: float = 0.0) -> None:
        """Call `work` again and again, as a thread would. It returns its pause, or None to end."""
        at_s = self.now_s + wait_s + self.random.uniform(0, 0.01)
        heapq.heappush(self._events, (at_s, next(self._order), host, work))

    def count(self, sender: Host, receiver: Host, message: bytes) -> None:
        size = len(message) + FRAME_BYTES
        packets = math.ceil(size / SEGMENT_BYTES)
        self.sent[sender] += size + packets * HEADER_BYTES
        self.sent[receiver] += packets // 2 * HEADER_BYTES

    def pass_time(self, seconds: float) -> None:
        end_s = self.now_s + seconds
        while self._events[0][0] < end_s:
            self.now_s, _, host, work = heapq.heappop(self._events)
            if host not in self.hosts:
                continue
            self.working = host
            wait_s = work() if host.is_on else 1.0
            if wait_s is not None:
                self.repeat(host, work, wait_s)
        self.now_s = end_s

    def busiest_mbps(self, seconds: float) -> float:
        """Return the highest rate at which a host sends during the next `seconds`."""
        self.sent.clear()
        self.pass_time(seconds)
        return max(self.sent.values()) * 8e-6 / seconds

    def seconds_until_seen(self, host: Host, state: str) -> float:
        """Return the time until all other hosts see `host` in this state."""
        began_s = self.now_s
        for other in self.hosts:
            while other.is_on and other is not host:
                view = other.view_of(host)
                if view is not None and view.state == state:
                    break
                assert self.now_s < began_s + 100, f"{other.member.name} sees {view}"
                self.pass_time(0.05)
        return self.now_s - began_s

    def take_checkpoints(self) -> None:
        for host in self.hosts:
            write_stored(host.folder.worker(host.number).checkpoint_list, {"spans": [[0, 1]]})


@contextmanager
def training(machines: int, is_late: bool = False) -> Iterator[Network]:
    """Yield a network in which so many machines train, and know each other."""
    with ExitStack() as stack:
        network = Network(Path(stack.enter_context(tempfile.TemporaryDirectory())), is_late)
        clock = SimpleNamespace(perf_counter=lambda: network.now_s)
        for module in (mirror, servers, rendezvous_server):
            stack.enter_context(patch.object(module, "time", clock))
        stack.enter_context(patch.object(versions, "perf_counter", clock.perf_counter))
        stand_ins = {
            "accepts_connections": lambda place: network.find(place[0]) is not None,
            "RendezvousClient": lambda name, *_: network.working.open_client(name),
        }
        stack.enter_context(patch.multiple(servers, **stand_ins))
        for _ in range(machines):
            network.add_host()
            network.pass_time(1 / machines)
        network.pass_time(5 + machines / 8)
        yield network


def measure(machines: int) -> list[float]:
    """Return one row of the table."""
    with training(machines, is_late=True) as network:
        late = network.busiest_mbps(16)
    with training(machines) as network:
        early = network.busiest_mbps(16)
        network.take_checkpoints()
        checkpoint = (network.busiest_mbps(8) - early) * 8
        last = network.hosts[-1]
        last.state = "merging"
        news_s = network.seconds_until_seen(last, "merging")
        last.is_on = False
        return [early, late, checkpoint, news_s, network.seconds_until_seen(last, "silent")]


if __name__ == "__main__":
    print("machines", "Mbit/s", "late in a run", "Mbit per checkpoint", sep=" | ", end=" | ")
    print("s until all see a new state", "s until all see silence", sep=" | ")
    for machines in map(int, sys.argv[1:] or [2, 8, 16, 64]):
        print(machines, *(f"{each:.3f}" for each in measure(machines)), sep=" | ", flush=True)
