"""Join hosts by a switch in this process, for kernels that have TUN devices but not netem.

The switch is a thread. Each host has a TUN device whose other end is a file in this process, and
every packet passes through the `OneWayLink` from its sender to its receiver. While Python code runs
in this process, packets wait for it.

TCP hands over up to 64 KiB at once, as to a network card that makes the packets itself. A host with
a link that loses packets hands them over one by one, so that they are also lost one by one.
"""

import fcntl
import heapq
import os
import select
import struct
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from io import FileIO
from itertools import count, islice
from pathlib import Path

from decent.errors import ConfigError
from decent.schedule import stream
from decent.topology import Edge, Link
from experiments.tools.testbed.hosts import CONTAINER, FIRST_ADDRESS, run_tool, set_address
from experiments.tools.testbed.links import OneWayLink

TUN = Path("/dev/net/tun")
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
HEADER = 10
"""bytes of a struct virtio_net_hdr, which precedes each packet"""
MAX_BYTES = HEADER + 2**16
BATCH = 32
"""packets that are taken from one host at a time"""
MAX_WAIT_S = 0.1


class Switch(threading.Thread):
    """A thread that forwards packets between the TUN devices of `hosts`, over emulated links.

    Call `set_links` with a link for each pair, in each direction.
    """

    def __init__(self, hosts: Sequence[str]) -> None:
        super().__init__(name="testbed", daemon=True)
        try:
            self._devices = [FileIO(TUN, "r+") for _ in hosts]
        except OSError as error:
            message = f"the kernel has no netem, and {TUN} cannot be opened ({error.strerror})"
            raise ConfigError(message, remedy=CONTAINER) from None
        self._links: dict[Edge, OneWayLink] = {}  # by sender and receiver
        self._waiting: list[tuple[float, int, int, bytes]] = []  # arrival, order, receiver, packet
        self._order = count()
        self._stopped = False
        for worker, (device, host) in enumerate(zip(self._devices, hosts, strict=True)):
            os.set_blocking(device.fileno(), False)
            flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
            created = fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"decent%d", flags))
            name = created.partition(b"\0")[0].decode()
            run_tool(f"ip link set {name} netns {host} name eth0")
            set_address(worker, host)
        self.start()

    def set_links(self, links: Mapping[Edge, Link]) -> None:
        """Set the latency, bandwidth and loss of these links, given by (sender, receiver)."""
        for ends, link in links.items():
            if ends not in self._links:
                self._links[ends] = OneWayLink(link, stream(0, "testbed", *ends))
            self._links[ends].link = link
        for worker, device in enumerate(self._devices):
            own = [each.link for ends, each in self._links.items() if worker in ends]
            offload = TUN_F_CSUM
            if not any(0 < link.loss < 1 for link in own):
                offload |= TUN_F_TSO4
            fcntl.ioctl(device, TUNSETOFFLOAD, offload)

    def stats(self) -> dict[Edge, tuple[int, int]]:
        """Return how many packets were carried and dropped, by (sender, receiver)."""
        return {ends: (link.carried, link.dropped) for ends, link in self._links.items()}

    def close(self) -> None:
        self._stopped = True
        self.join()
        for device in self._devices:
            device.close()

    def run(self) -> None:
        """Carry packets until the switch is closed."""
        with suppress(OSError):  # it runs before other processes, so that latencies are right
            os.sched_setscheduler(threading.get_native_id(), os.SCHED_RR, os.sched_param(1))
        while not self._stopped:
            wait_s = self._waiting[0][0] - time.perf_counter() if self._waiting else MAX_WAIT_S
            wait_s = min(max(wait_s, 0.0), MAX_WAIT_S)
            for device in select.select(self._devices, [], [], wait_s)[0]:
                self._receive(device)
            now_s = time.perf_counter()
            while self._waiting and self._waiting[0][0] <= now_s:
                _, _, receiver, packet = heapq.heappop(self._waiting)
                with suppress(OSError):  # the host has turned its device off
                    self._devices[receiver].write(packet)

    def _receive(self, device: FileIO) -> None:
        """Read packets from a host's TUN device, and queue them until their arrival time."""
        sender = self._devices.index(device)
        for packet in islice(iter(partial(device.read, MAX_BYTES), None), BATCH):
            receiver = int.from_bytes(packet[HEADER + 16 : HEADER + 20]) - int(FIRST_ADDRESS)
            link = self._links.get((sender, receiver))
            if link is None:  # IPv6, or an address that no host has
                continue
            arrival_s = link.send(len(packet) - HEADER, time.perf_counter())
            if arrival_s is not None:
                heapq.heappush(self._waiting, (arrival_s, next(self._order), receiver, packet))
