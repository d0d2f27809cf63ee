"""Joins a run by an invitation: asks its rendezvous server for settings and script, and takes the
first free place."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from decent.config import Config
from decent.errors import ConfigError, DamagedFile, RuntimeFault
from decent.files.records import Outcome, Status
from decent.files.run_folder import WorkerFolder
from decent.launcher.agreement import Terms
from decent.launcher.invitation import Code, Offer
from decent.launcher.rendezvous import RendezvousAddress, location_of, read_message
from decent.launcher.share import Share
from decent.transport.rendezvous_server import RendezvousClient, Request

FILES = WorkerFolder(Path(), 0)
"""the names of the files that a worker publishes"""
STARTING_S = 5.0
"""how long a server may run before worker 0 has published anything"""


@dataclass(frozen=True)
class FoundRun:
    """A run that can be joined at any of `addresses`, with what its first machine has published."""

    addresses: tuple[RendezvousAddress, ...]
    """the servers of all machines, that of the first machine first"""
    token: str
    terms: Terms
    offer: Offer
    interface: str | None = None
    """the address or network interface at which others reach this machine, if it is not found out
    """

    def take_place(
        self,
        config: Config,
        out: Path,
        *,
        on_status: Callable[[list[Status]], object] = lambda statuses: None,
    ) -> Outcome:
        """Run a worker in the first free place, in the folder `out`. Return the outcome of the run.

        Raises ConfigError if no place is free, RuntimeFault if no machine answers.
        """
        places = [me for me in range(config.make_topology().n) if me not in self.terms.workers]
        for address in self.addresses:
            worker = _first_free(address, places, out)
            if worker is not None:
                share = Share((worker,), address, self.token, self.interface, joins=True)
                return share.launch(config, out, on_status=on_status)
        raise _no_answer(self.addresses)


def _first_free(address: RendezvousAddress, places: Sequence[int], out: Path) -> int | None:
    """Return the first place that a server gives to this machine and folder; None if it does not
    answer. Raises ConfigError if all are taken."""
    client = RendezvousClient(address.host, address.port)
    answers = False
    try:
        for worker in places:
            response = client.ask(Request(address.name, (worker,), location_of(out)))
            if response is not None and not response.occupied_by:
                return worker
            answers = answers or response is not None
    finally:
        client.close()
    if not answers:
        return None
    raise ConfigError(
        "all places for other machines are taken",
        remedy="try again when someone has left, or ask for a run with more places",
    )


def _no_answer(addresses: Iterable[RendezvousAddress]) -> RuntimeFault:
    places = " or ".join(f"{address.host}:{address.port}" for address in addresses)
    return RuntimeFault(
        f"no answer from {places}: the run has ended, or this machine cannot reach it. Ask the "
        "person who has invited you whether it still runs, and whether others can reach that port"
    )


def find_run(code: Code, interface: str | None = None) -> FoundRun:
    """Return the run that a code leads to.

    Raises RuntimeFault if it cannot be reached or has ended, ConfigError if it has another version
    of decent.
    """
    addresses = [RendezvousAddress.parse(f"{place}/{code.name}") for place in code.addresses]
    for address in addresses:
        published = _published_files(address, code.token)
        if published is not None:
            found = _read_offered_run(published, address, code.token)
            return replace(found, interface=interface)
    raise _no_answer(addresses)


def _published_files(address: RendezvousAddress, token: str) -> dict[int, dict[str, str]] | None:
    """Return what the workers have published at a server; None if the server does not answer."""
    try:
        client = RendezvousClient(address.host, address.port)
    except OSError:  # an unknown host
        return None
    end_s = time.perf_counter() + STARTING_S
    try:
        while True:
            response = client.ask(Request(address.name, (), location=""))
            if response is None:
                return None
            files: dict[int, dict[str, str]] = {}
            for text in response.texts:  # a later one replaces an earlier one
                for worker, found in (read_message(text, token, address.name) or {}).items():
                    files[worker] = files.get(worker, {}) | found
            if files.get(0) or time.perf_counter() > end_s:
                return files
            time.sleep(0.2)
    finally:
        client.close()


def _read_offered_run(
    published: Mapping[int, Mapping[str, str]], address: RendezvousAddress, token: str
) -> FoundRun:
    """Return the run that its workers have described in these files."""
    files = published.get(0, {})
    if FILES.result.name in files or FILES.offer.name not in files:
        raise RuntimeFault("this run has ended. Ask for an invitation to a new one")
    with DamagedFile.about("the description of the run"):
        terms = msgspec.json.decode(files[FILES.terms.name], type=Terms)
        offer = msgspec.json.decode(files[FILES.offer.name], type=Offer)
        servers = [
            msgspec.json.decode(each[FILES.server.name], type=tuple[str, int])
            for each in published.values()
            if FILES.server.name in each
        ]
    terms.check_version("the machine of the person who has invited you")
    others = (RendezvousAddress(host, port, address.name) for host, port in servers)
    return FoundRun((address, *others), token, terms, offer)
