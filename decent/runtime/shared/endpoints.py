"""Where the workers of a run listen, and which public key belongs to which worker.

The topology may list addresses and keys. Otherwise each worker publishes its own in an `Endpoint`,
the file `workers/<id>/endpoint.json` of the run folder. No process serves these files, so none can
fail. A worker that restarts writes its file again. If there is a proxy between the workers,
`via.json` has the address that all connect to instead.
"""

from functools import cache
from pathlib import Path
from typing import Annotated

import msgspec

from decent.files.run_folder import RunFolder
from decent.files.writing import write_stored
from decent.topology import Topology
from decent.transport.shared import ArenaLocation

MAX_BYTES = 1 << 16
"""how much of a file is read; ours are shorter"""
NOT_STARTED = "it was not started"
SLOW_START = "its first step took too long"
REMOVED = "its machine was removed from the run"
LEFT_EARLY = "it left before the merge"
"""reasons why a worker is gone which need not be faults"""


class Endpoint(msgspec.Struct, frozen=True, omit_defaults=True):
    """The address, public key and status that a worker publishes; empty until it has done so."""

    address: Annotated[str, msgspec.Meta(pattern="^((tcp|ipc)://.*)?$")] = ""
    outside: Annotated[str, msgspec.Meta(pattern="^(tcp://.*)?$")] = ""
    """the address at which other networks may reach it, if it differs"""
    key: str | None = None
    """its public key, if the run encrypts"""
    arena: ArenaLocation | None = None
    """its shared memory"""
    epoch: Annotated[int, msgspec.Meta(ge=0, lt=2**62)] = 0
    """increases with each restart"""
    phase: Annotated[int, msgspec.Meta(ge=1)] = 1
    """which training of its script it has reached (see `phases`)"""
    gone: str | None = None
    """why it will not take part any more, as its supervisor has found out"""
    removed: bool = False
    """whether its machine was removed from the run; then its messages are ignored"""
    pid: Annotated[int, msgspec.Meta(ge=0, lt=2**31)] = 0
    """of its communicator, for peers on the same machine"""


class Relays(msgspec.Struct, frozen=True):
    """Hosts and ports of a run's relays, and the secret that they ask for."""

    places: tuple[tuple[str, int], ...] = ()
    token: str = ""
    owners: tuple[tuple[int, ...], ...] = ()
    """for each place, the workers of the machine that has the relay"""


class Endpoints:
    """Publishes and looks up workers' addresses and public keys, through the run folder.

    Addresses and keys in `topology` take precedence. Workers in another `phase` have neither.
    """

    def __init__(self, run: Path, topology: Topology | None = None, phase: int = 1) -> None:
        self._phase = phase
        self._files = RunFolder(run)
        self._folder_of = cache(self._files.worker)
        self._topology = topology
        self._owners: dict[str | None, int] = {}  # workers by public key

    def publish(self, worker: int, endpoint: Endpoint) -> None:
        """Write the endpoint of a worker."""
        write_stored(self._folder_of(worker).endpoint, msgspec.to_builtins(endpoint))

    def publish_proxy(self, address: str) -> None:
        """Let all workers connect to `address`, a proxy, instead of each other."""
        write_stored(self._files.proxy, {"address": address})

    def find(self, worker: int) -> Endpoint:
        """Return a worker's address, public key and status, as far as they are known."""
        endpoint = _read_endpoint(self._folder_of(worker).endpoint)
        if endpoint.phase != self._phase:
            return Endpoint(
                epoch=endpoint.epoch,
                phase=endpoint.phase,
                gone=endpoint.gone,
                removed=endpoint.removed,
            )
        address = endpoint.address
        key = endpoint.key
        if self._topology and self._topology.addresses:
            address = self._topology.addresses[worker] or address
        if self._topology and self._topology.keys:
            key = self._topology.keys[worker]
        return msgspec.structs.replace(endpoint, address=address, key=key)

    def workers(self) -> list[int]:
        """Return the workers that may have published an endpoint."""
        return [each.me for each in self._files.existing_workers()]

    def find_to_dial(self, worker: int) -> Endpoint:
        """Return a worker's endpoint, with the address of the proxy if the run has one."""
        endpoint = self.find(worker)
        if endpoint.phase != self._phase:
            return endpoint
        return msgspec.structs.replace(endpoint, address=self.find_proxy() or endpoint.address)

    def find_proxy(self) -> str:
        """Return the address of the proxy between the workers; empty if there is none."""
        return _read_endpoint(self._files.proxy).address

    def find_relays(self) -> Relays:
        """Return the relays of the run. Runs on one machine have none."""
        try:
            return msgspec.json.decode(self._files.relays.read_bytes(), type=Relays)
        except OSError, ValueError:
            return Relays()

    def owner_of(self, key: str) -> int | None:
        """Return the worker that owns a public key, or None. If no worker owned it so far, all
        endpoints are read again."""
        assert self._topology is not None
        worker = self._owners.get(key)
        if worker is None or self.find(worker).key != key:  # it may have restarted with another
            workers = sorted({*range(self._topology.n), *self.workers()}, reverse=True)
            self._owners = {self.find(each).key: each for each in workers}
        return self._owners.get(key)


def _read_endpoint(path: Path) -> Endpoint:
    """Return the endpoint in a file; an empty one if the file is missing or invalid."""
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(MAX_BYTES), type=Endpoint)
    except OSError, ValueError, RecursionError:
        return Endpoint()
