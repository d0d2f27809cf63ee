"""Connects a machine to the others in a run that is joined by invitation.

It publishes the offer, keeps the invitation up to date, and finds the rendezvous servers.
"""

import secrets
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from decent.config import Config
from decent.files.copies import live_folder
from decent.files.machines import MembershipRecord, read_machines
from decent.files.records import Outcome
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, write_secret, write_stored
from decent.launcher import driver, supervisor
from decent.launcher.agreement import SettingsMatchCheck
from decent.launcher.assigned import with_reachable_host
from decent.launcher.friends import folders, successors
from decent.launcher.friends.entrance import ReachableRendezvous
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.friends.join import OFFER
from decent.launcher.friends.nearby import JoinRequestHandler, announced_servers
from decent.launcher.friends.offering import OfferedRunBuilder
from decent.launcher.friends.removal import MachineRemovals
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import Roster
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.rendezvous import outer_address
from decent.launcher.servers import Place, parse_valid_addresses
from decent.system.sockets import LOOPBACK
from decent.transport.configured import split_announced
from decent.transport.keyring import Keyring
from decent.transport.local_network import LocalNetwork

MOST_ADDRESSES = 10
"""the most addresses in an invitation code"""


@dataclass(frozen=True)
class Participant:
    """This machine as a member of a run started with --invite: the inviter, or a guest.

    The script has the `arguments` on all machines, and further ones on some. Training from scratch
    begins when `wait_for` other machines are ready.
    """

    code: InvitationCode
    keys: Keyring
    offer: OfferedRun
    entrance: ReachableRendezvous
    network: LocalNetwork
    arguments: Sequence[str] = ()
    invites: bool = False
    wait_for: int = 0
    interface: str | None = None
    machines: Sequence[MembershipRecord] = ()
    servers: Sequence[Place] = ()
    """machines and servers that have been found already"""
    earlier: Path | None = None
    """another folder in which this machine took part before"""
    offering: OfferedRunBuilder | None = None
    """completes the offer, on the machine that invites"""
    workers: int = 1
    """how many workers a guest runs if the run has room for them"""

    @property
    def invitation_code(self) -> InvitationCode:
        """The invitation code with which others join through this machine."""
        code = replace(self.code, key=self.keys.key)
        if self.offer.has_relay:
            return code
        others = () if self.invites else self.code.addresses
        addresses = [*dict.fromkeys([*self.entrance.addresses, *others])]
        return replace(code, addresses=tuple(addresses[:MOST_ADDRESSES]))

    def launch(
        self, config: Config, out: Path, *, on_status: supervisor.OnStatus = lambda statuses: None
    ) -> Outcome:
        """Take part in the run, in the folder `out`. Return the outcome of all machines.

        Raises ConfigError if there is no place or no model to begin with, or the run has ended;
        RuntimeFault if this machine is removed from it.
        """
        out.mkdir(parents=True, exist_ok=True)
        with folder_lock(out), ExitStack() as stack:
            if self.earlier is not None:
                folders.copy_checkpoints(self.earlier, out)
            stack.enter_context(live_folder(out))
            own = driver.own_machine(config, out)
            if self.invites:
                own.member.workers = [*range(self.offer.workers)]
            stored = driver.read_models(config, out, own.member.workers)
            own.mark_waiting(stored, may_start_over=self.invites)
            driver.remove_published_files(out, own.member.workers)

            reception = stack.enter_context(closing(JoinRequestHandler(self.network, out)))
            connection = _InvitedConnection(self, config, out, own, reception)
            stack.callback(connection.mirror.close, "free")
            if self.offering is not None:
                stack.callback(self.offering.close)
                self.offering.open(self.code, self.keys, out)
            connection.open()
            return driver.MachineDriver(
                self._make_machine_setup(config), config, out, stored, connection, on_status
            ).run()

    def _make_machine_setup(self, config: Config) -> MachineSetup:
        workers = config.make_topology().n
        places = config.places if self.offer.is_open else workers
        return MachineSetup(
            workers,
            secrets.token_hex(8),
            is_assigned=False,
            places=range(0) if self.invites else range(self.offer.workers, places),
            may_start_over=self.invites,
            least=min(config.runtime.min_workers or workers, workers),
            wait_for=self.wait_for,
            start_s=config.runtime.start_s,
            apart=config.apart,
            numbers=places,
            wanted_places=self.workers,
            expected_guests=self.offer.wait_for,
        )


class _InvitedConnection:
    """Connects an inviting or invited machine to the other machines (`MachineConnection`)."""

    def __init__(
        self,
        participant: Participant,
        config: Config,
        out: Path,
        own: OwnMachine,
        reception: JoinRequestHandler,
    ) -> None:
        self._participant = participant
        self._config = config
        self._files = RunFolder(out)
        self._reception = reception
        self._line = ""  # as it is in the folder
        self._told: set[Place] = set()  # servers that know that this is the latest run of its line
        self._own = own.member
        self._own.server = participant.entrance.server.id
        now_s = time.perf_counter()
        roster = Roster(now_s, read_machines(out), config.runtime.dead_s)
        for member in participant.machines:
            if member.id == self._own.id:
                own.raise_version_above(member.version)
            else:
                roster.record_status(member, False, now_s)
        code = participant.code
        unpublished = [self._files.worker(0).checkpoint_list.name]  # each machine resumes alone
        self.mirror = RunFolderMirror(code.name, code.token, out, own, roster, True, unpublished)
        self.mirror.servers.keys = participant.keys
        self._removals = MachineRemovals(out, self._own, roster, participant.keys)

    def open(self) -> None:
        """Publish the run's source files, and start syncing with all known rendezvous servers."""
        participant = self._participant
        servers = self.mirror.servers
        servers.run = participant.code.name
        if participant.offering is None:
            self._publish_source_files(participant.offer)
        self.poll(is_starting=True)
        self.mirror.start()
        own = (LOOPBACK, participant.entrance.server.port)
        is_own_code = participant.invites and not participant.offer.has_relay
        others = [] if is_own_code else parse_valid_addresses(participant.code.addresses)
        servers.exchange(servers.link_to(own))
        for place in (own, *participant.servers, *others):
            servers.start_sync_thread(place)

    def _publish_source_files(self, offer: OfferedRun) -> None:
        write_stored(self._files.offer, msgspec.to_builtins(offer))
        self._own.documents[OFFER] = self.mirror.servers.add_document(offer.pack())

    def _publish_sources_when_ready(self, offering: OfferedRunBuilder) -> None:
        code = self._participant.code
        servers = [link.place for link in self.mirror.servers.active_links]
        for place in {*servers} - self._told if code.name != code.original_run_name else ():
            if successors.redirect_invitation(code, place):
                self._told.add(place)
        offer = offering.poll(self._own.state in ("ready", "training", "merging"), servers)
        if offer is not None:
            self._publish_source_files(offer)

    def poll(self, is_starting: bool) -> None:
        participant = self._participant
        with self.mirror.lock:
            self._removals.poll()
        self._own.addresses = participant.entrance.addresses
        self._own.forwards_port = participant.entrance.mapping is not None
        if str(participant.invitation_code) != self._line:  # the router's address may change
            self._line = str(participant.invitation_code)
            write_secret(self._files.invitation, f"{self._line}\n".encode())
        for place in announced_servers(participant.network, participant.code):
            self.mirror.servers.start_sync_thread(place)
        if participant.offering is not None:
            self._publish_sources_when_ready(participant.offering)
        self._reception.poll(participant.invitation_code)

    def on_workers_reserved(self) -> SettingsMatchCheck:
        participant = self._participant
        script = replace(self._config.script, arguments=tuple(participant.arguments))
        config = replace(self._config, script=script)
        agreement = SettingsMatchCheck(config, self._files.path, self._own.workers, is_invited=True)
        agreement.publish()
        self._reception.announce(participant.code, self._own, participant.entrance.server.port)
        return agreement

    def reachable(self, config: Config) -> Config:
        participant = self._participant
        links = self.mirror.servers.active_links
        reached = [link.place[0] for link in links if link.server != self._own.server]
        if participant.offer.has_relay:  # first, so that all choose alike, whichever server answers
            reached.insert(0, parse_valid_addresses(participant.code.addresses)[0][0])
        own = [outer_address(), *(each.host for each in participant.entrance.own)]
        hosts = [host for host in (*reached, *own) if host]
        other = min(hosts, key=lambda host: ":" in host, default=LOOPBACK)  # IPv4 if possible
        if participant.entrance.outer_port:  # the server has it, and relays for the workers
            config = config.with_runtime(announce=split_announced(config.runtime.announce)[0])
        return with_reachable_host(config, participant.interface, other)
