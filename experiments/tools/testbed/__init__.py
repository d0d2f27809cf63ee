"""Emulate the hosts and links of a topology on this machine.

Each worker has a host, which is a network namespace, and the links between hosts have the
properties that the topology gives. So real processes use a real network stack over emulated links.
This needs root.

::

    with Testbed(load("wan8")) as bed:
        server = bed.start(0, ["python", "-m", "http.server", "--bind", "{address}"])
        bed.cut(0, 1)
"""

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from decent.errors import ConfigError, RuntimeFault, did_you_mean
from decent.launcher.hosts import relay_output
from decent.topology import Edge, Link, Topology
from decent.topology.links import DEFAULT_LINK, update_link
from experiments.tools.testbed import hosts
from experiments.tools.testbed.links import all_links
from experiments.tools.testbed.netem import Netem
from experiments.tools.testbed.switch import Switch

__all__ = ["COMMANDS", "DEFAULT_LINK", "Testbed", "update_link"]
GRACE_S = 10.0
"""After Ctrl-C, commands are killed once they print nothing for this many seconds."""
COMMANDS = ("cut A B", "heal A B", "set A B latency=120ms", "stats")
"""what `Testbed.execute` understands"""


class Testbed:
    """A context manager that emulates a network, with a network namespace for each worker.

    At its end the hosts are removed, and the processes on them killed. `default` has the properties
    of links that the topology does not give.
    """

    __test__ = False  # not a test class of pytest

    def __init__(self, topology: Topology, default: Link = DEFAULT_LINK) -> None:
        self.topology = topology
        self.links = all_links(topology, default)
        self.addresses = [str(hosts.FIRST_ADDRESS + worker) for worker in range(topology.n)]
        self.names: list[str] = []
        """the network namespace of each host"""
        self._cut: set[Edge] = set()
        self._processes: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Testbed:
        self._number, self._lock = hosts.create_testbed()
        self._network: Switch | Netem | None = None
        try:
            self.names = [f"decent-{self._number}-{i}" for i in range(self.topology.n)]
            bridge = f"decent-{self._number}-net"
            for name in (*self.names[1:], bridge):
                hosts.run_tool(f"ip netns add {name}")
            self._connect(bridge)
        except BaseException:
            self.__exit__()
            raise
        return self

    def _connect(self, bridge: str) -> None:
        """Join the hosts by their links. `bridge` is a namespace for devices between them."""
        try:
            self._network = Netem(self.names, bridge)
        except RuntimeFault:
            self._network = Switch(self.names)
        self._update_links(*self.links)

    def __exit__(self, *_: object) -> None:
        removing = threading.Thread(target=self._close)  # which Ctrl-C does not interrupt
        removing.start()
        removing.join()

    def _close(self) -> None:
        self._signal_all(signal.SIGKILL)
        for process in self._processes:
            process.wait()
        if self._network is not None:
            self._network.close()
        hosts.remove_testbed(self._number, self._lock)

    def _signal_all(self, number: signal.Signals) -> None:
        """Send a signal to all processes that were started here and have not ended."""
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, number)

    # processes on the hosts

    def start(self, worker: int, command: Sequence[str], **options: Any) -> subprocess.Popen[str]:
        """Start a command on the host of a worker. `options` are those of `subprocess.Popen`.

        In the command, {me} stands for the worker's number, {n} for the number of workers,
        {address} for its address, and {first} for the address of worker 0.
        """
        values = {
            "me": worker,
            "n": self.topology.n,
            "address": self.addresses[worker],
            "first": self.addresses[0],
        }
        words = list(command)
        for key, value in values.items():
            words = [word.replace(f"{{{key}}}", str(value)) for word in words]
        options = {"stdin": subprocess.DEVNULL, "text": True} | options
        full_command = hosts.command_on_host(self.names[worker], words)
        process = subprocess.Popen(full_command, start_new_session=True, **options)
        self._processes.append(process)
        return process

    def run(self, command: Sequence[str], print_line: Callable[[str], None]) -> tuple[int, bool]:
        """Run a command on all hosts at once, and print each line after the name of its worker.

        Return the highest exit code, and whether Ctrl-C was pressed. The processes get Ctrl-C too.
        They are killed if it is pressed again, or if they print nothing for ten seconds after it.
        """
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}
        processes = {
            self.topology.name(worker): self.start(worker, command, **pipes)
            for worker in range(self.topology.n)
        }

        def stop(again: bool) -> None:
            self._signal_all(signal.SIGKILL if again else signal.SIGINT)

        return relay_output(processes, print_line, stop, GRACE_S)

    # links between two workers, given by number or name

    def cut(self, a: int | str, b: int | str) -> None:
        """Drop all packets between a and b from now on; those already on the way still arrive."""
        pair = self._worker_pair(a, b)
        self._cut.add(pair)
        self._update_links(pair)

    def heal(self, a: int | str, b: int | str) -> None:
        """Restore the link between workers a and b after a `cut`."""
        pair = self._worker_pair(a, b)
        self._cut.discard(pair)
        self._update_links(pair)

    def set(self, a: int | str, b: int | str, *settings: str) -> None:
        """Change the link between a and b, as in ``set(0, 1, "latency=120ms", "loss=0.01")``."""
        pair = self._worker_pair(a, b)
        self.links[pair] = update_link(self.links[pair], settings)
        self._update_links(pair)

    def stats(self) -> dict[Edge, tuple[int, int]]:
        """Return how many packets were carried and dropped, by (sender, receiver)."""
        return self._network.stats() if self._network else {}

    def execute(self, command: str) -> str:
        """Execute a command such as "cut A B" or "stats", and return its output."""
        match command.split():
            case ["cut", a, b]:
                self.cut(a, b)
            case ["heal", a, b]:
                self.heal(a, b)
            case ["set", a, b, setting, *more]:
                self.set(a, b, setting, *more)
            case ["stats"]:
                return self._describe_stats()
            case _:
                message = f"there is no command {command.strip()!r}"
                raise ConfigError(message, remedy=f"type one of: {', '.join(COMMANDS)}")
        return "done"

    def _describe_stats(self) -> str:
        """Return a line for each direction in which packets were sent."""
        lines = []
        for (sender, receiver), (carried, dropped) in self.stats().items():
            if carried or dropped:
                ends = f"{self.topology.name(sender)} → {self.topology.name(receiver)}"
                lines.append(f"{ends}: {carried} packets, {dropped} dropped")
        return "\n".join(lines)

    def _worker_pair(self, *ends: int | str) -> Edge:
        """Return the numbers of two workers, the lower one first."""
        numbers = {str(i): i for i in range(self.topology.n)}
        numbers |= {self.topology.name(i): i for i in range(self.topology.n)}
        for end in ends:
            if str(end) not in numbers:
                remedy = did_you_mean(str(end), numbers, "give the name or number of a worker")
                raise ConfigError(f"there is no worker {end!r}", remedy=remedy)
        a, b = sorted(numbers[str(end)] for end in ends)
        if a == b:
            message = f"worker {ends[0]} has no link to itself"
            raise ConfigError(message, remedy="give two different workers")
        return a, b

    def _update_links(self, *pairs: Edge) -> None:
        """Apply the current settings of these links to the emulated network, in both directions."""
        links = {}
        for a, b in pairs:
            link = self.links[a, b]
            if (a, b) in self._cut:
                link = replace(link, loss=1.0)
            links[a, b] = links[b, a] = link
        assert self._network is not None
        self._network.set_links(links)
