"""Finds the run that an invitation leads to, and reads its settings and source files."""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import ip_address

from decent.errors import RuntimeFault
from decent.files.machines import MembershipRecord
from decent.files.text_files import make_printable
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends import successors
from decent.launcher.friends.entrance import FIREWALL, nat_advice
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.friends.nearby import announced_servers
from decent.launcher.machine import succession
from decent.launcher.machine.roster import Roster
from decent.launcher.other_versions import read_terms
from decent.launcher.servers import (
    MachineMessage,
    Place,
    RendezvousConnections,
    parse_valid_addresses,
)
from decent.transport.keyring import Keyring
from decent.transport.local_network import LocalNetwork
from decent.transport.versions import PROTOCOL

OFFER = "offer"
"""the name of the document with the source files"""
SEARCH_S = 5.0
"""how long to look for a server, and then for a machine"""


class NobodyThere(RuntimeFault):
    """No machine of a run can be reached. `advice` has further lines for the user."""

    advice = ""


@dataclass(frozen=True)
class FoundRun:
    """A run that can be joined: its settings, source files, machines and reachable servers."""

    terms: LaunchSettings
    offer: OfferedRun
    machines: Sequence[MembershipRecord] = ()
    servers: Sequence[Place] = ()


class HasSuccessor(Exception):
    """The run was replaced by a newer one, which has the invitation `code`."""

    def __init__(self, code: InvitationCode) -> None:
        self.code = code


def find_run(
    code: InvitationCode,
    keys: Keyring,
    network: LocalNetwork,
    known: Sequence[MembershipRecord] = (),
    tell: Callable[[str], None] = lambda text: None,
) -> FoundRun:
    """Locate the run of an invitation `code`, and fetch its settings and source files.

    It tries the code's addresses, the local `network`, and the machines that are `known` from an
    earlier join. The callback `tell` shows the progress. The `keys` get the run's newest key.
    Raises NobodyThere; HasSuccessor; RuntimeFault if the run has ended or the invitation is no
    longer valid; ConfigError if it has another version of decent.
    """
    search = _RunSearch(code, network, known)
    search.servers.keys = keys
    with closing(search.servers):
        return search.run(tell)


class _RunSearch:
    """Reads a run's description from its rendezvous servers, before this machine joins."""

    def __init__(
        self, code: InvitationCode, network: LocalNetwork, known: Sequence[MembershipRecord]
    ) -> None:
        self.servers = RendezvousConnections(code.name, code.token, "", self._on_message)
        self.servers.run = code.name
        self._code = code
        self._network = network
        self._roster = Roster(time.perf_counter(), known)
        self._lock = threading.Lock()  # of the roster
        self._terms: dict[str, LaunchSettings] = {}  # by machine
        self._other_terms: dict[str, LaunchSettings] = {}  # of the machines with another protocol
        self._asked: set[Place] = set()  # for a successor
        self._senders: dict[str, str] = {}  # names by id, of the machines that send now

    def _on_message(self, message: MachineMessage | None, is_new: bool) -> None:
        if message is None:
            return
        if is_new:
            self._senders[message.sender.id] = message.sender.name
        with self._lock:
            for member in (*message.absent, message.sender):
                self._roster.record_status(
                    member, is_new and member is message.sender, time.perf_counter()
                )
        for terms in read_terms(message.files, LaunchSettings).values():
            known = self._terms if terms.protocol == PROTOCOL else self._other_terms
            known[message.sender.id] = terms

    def run(self, tell: Callable[[str], None]) -> FoundRun:
        end_s = time.perf_counter() + SEARCH_S
        has_server = False
        while time.perf_counter() < end_s:
            with self._lock:
                self._roster.advance(time.perf_counter())
            others = self._roster.others
            addresses = [*self._code.addresses, *(a for each in others for a in each.addresses)]
            for place in (
                *parse_valid_addresses(addresses),
                *announced_servers(self._network, self._code),
            ):
                self.servers.start_sync_thread(place)
            if self.servers.active_links and not has_server:
                has_server = True
                end_s = time.perf_counter() + SEARCH_S
            if self.servers.keys.is_shut_out:
                raise RuntimeFault(
                    "this invitation is no longer valid, because a machine was removed from the "
                    "run. Ask for a new one, which `decent invite` prints"
                )
            self._check_for_successor()
            starting = self._starting_inviter()
            found = None if starting else self._read_run()
            if found is not None:
                return found
            if starting is not None:
                tell(f"waiting until the script has started at {starting.name}")
                end_s = time.perf_counter() + SEARCH_S
            time.sleep(0.1)
        self._check_versions()
        self._check_not_ended()
        raise self._not_found_error(has_server)

    def _check_for_successor(self) -> None:
        for link in self.servers.active_links:
            if link.place not in self._asked:
                self._asked.add(link.place)
                code = successors.follow_redirects(self._code, link.place)
                if code != self._code:
                    raise HasSuccessor(code)

    def _starting_inviter(self) -> MembershipRecord | None:
        """Return the inviting machine if it is online but has not published its files yet."""
        present = [each for each in self._roster.present if each.id not in self._other_terms]
        inviters = [each for each in present if 0 in each.workers]
        return next(
            (e for e in inviters if OFFER not in e.documents or e.id not in self._terms), None
        )

    def _read_run(self) -> FoundRun | None:
        """Fetch the run's settings and source files from an online machine, or return None.

        The inviting machine is asked first, because it has the latest source files.
        """
        for machine in sorted(self._roster.present, key=lambda each: each.workers):
            if machine.id not in self._terms or OFFER not in machine.documents:
                continue
            self._check_not_ended()
            offer = self.servers.fetch_document(machine.documents[OFFER])
            if offer is None:
                continue
            places = [link.place for link in self.servers.active_links]
            terms = self._terms[machine.id]
            return FoundRun(terms, OfferedRun.unpack(offer), self._roster.others, places)
        return None

    def _check_versions(self) -> None:
        """Raise ConfigError if an online machine has another protocol. Old messages are ignored."""
        for id, name in self._senders.copy().items():
            if id in self._other_terms:
                self._other_terms[id].check_version(name)

    def _check_not_ended(self) -> None:
        reason = succession.why_too_late_to_join(self._roster.others, self._roster.present)
        if reason:
            raise RuntimeFault(f"{reason}. It is too late to join: ask for a copy of the model")

    def _not_found_error(self, has_server: bool) -> Exception:
        if has_server:
            newest = max(self._roster.others, key=lambda each: each.step, default=None)
            text = "no machine of this run trains at the moment"
            if newest is not None:
                text += f", and {newest.name} has its newest model (step {newest.step})"
            return NobodyThere(f"{text}. Try again when one has returned")
        addresses = make_printable(" or ".join(self._code.addresses))
        places = parse_valid_addresses(self._code.addresses)
        error = NobodyThere(
            f"no answer from {addresses}: the run has ended, or this machine cannot reach it. If "
            "the machine that invited you is off, anybody who still trains can print an invitation "
            f"with `decent invite`. {FIREWALL} there"
        )
        if places and not any(_is_public_host(host) for host, _ in places):
            host, port = places[0]
            error.advice = (
                "This invitation only works in the network of the person who has invited you.\n"
                + nat_advice(port, make_printable(host))
            )
        return error


def _is_public_host(host: str) -> bool:
    """Return whether `host` is a public IPv4 address or a host name.

    IPv6 does not count, because routers usually block it.
    """
    with suppress(ValueError):
        address = ip_address(host.strip("[]"))
        return address.version == 4 and address.is_global
    return True  # a name
