"""Syncs small files, such as workers' addresses and results, between the machines' run folders.

A worker publishes small files in its own folder: its address and key (`endpoints`), the shape
of its model (`common_start`), and its result (`learning.result`). A `RunFolderMirror` sends these
files to the other machines, and writes theirs. It also writes which machines and relays there are.
"""

import hashlib
import socket
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import msgspec

from decent.errors import describe_exception
from decent.files.machines import ACTIVE, MembershipRecord, write_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import warn_on_os_error, write_atomic, write_secret
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import FEW_MACHINES, Roster
from decent.launcher.other_versions import Files
from decent.launcher.servers import (
    MachineMessage,
    Place,
    RendezvousConnections,
    ServerConnection,
    parse_valid_addresses,
)
from decent.launcher.sites.private import result_for_others
from decent.runtime.shared.endpoints import Relays
from decent.system.resources import machine_tag
from decent.transport.rendezvous_server import Leaving

CANDIDATES = 16
"""the most machines whose servers are tried"""
REPORTERS = 2
"""so many machines report at once that another has gone; the rest do with their next files"""


def machine_and_folder_id(folder: Path) -> str:
    """Return the string that identifies this machine and run folder at a rendezvous server.

    Host names need not be unique, and paths may be private, so a digest follows after a `#`.
    """
    digest = hashlib.sha256(f"{folder.resolve()!r} {machine_tag()}".encode()).hexdigest()
    return f"{socket.gethostname()}#{digest[:16]}"


@dataclass
class Received:
    """The latest messages of another machine."""

    with_files: MachineMessage | None = None
    whole_status: MachineMessage | None = None
    status_version: int | None = None
    """of its latest new status"""
    is_heard_in_run: bool = False
    """whether it has been present in this generation, so that its files are written"""


class RunFolderMirror:
    """Syncs workers' published files and machines' statuses, in a thread, from `start` to `close`.

    The files of machines in another generation are not written. With `only_present`, neither are
    those of a machine that has not been heard in this one, because servers also have those of
    earlier days. Files with a name in `unpublished` are not sent.
    """

    def __init__(
        self,
        name: str,
        token: str,
        folder: Path,
        own: OwnMachine,
        roster: Roster,
        only_present: bool = False,
        unpublished: Collection[str] = (),
    ) -> None:
        self.own = own
        self.roster = roster
        self.servers = RendezvousConnections(
            name, token, machine_and_folder_id(folder), self._on_message
        )
        self.heard_ours = False
        self.heard_others = False
        """whether messages with our token have come, and whether others have"""
        self._token = token
        self._folder = RunFolder(folder)
        self._folder_of = cache(self._folder.worker)
        self._only_present = only_present
        self._unpublished = unpublished
        self._received = defaultdict[str, Received](Received)  # by machine
        self._relays: dict[Place, ServerConnection] = {}  # servers that have answered
        self._written_relays = Relays()
        self._sent: object = None
        self._status_s = 0.0
        self.lock = threading.RLock()
        """held by any thread that changes `own` or `roster`"""
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._sync_loop, name="mirror", daemon=True)

    @property
    def machines(self) -> list[MembershipRecord]:
        """All known machines that have had a worker in this run, sorted by worker number."""
        found = [each for each in (self.own.member, *self.roster.others) if each.workers]
        return sorted(
            found, key=lambda each: (each.workers, each.visits[0].first if each.visits else 0)
        )

    def start(self) -> None:
        self.publish()
        self._thread.start()

    def stop(self) -> None:
        """Stop the sync thread and all writing of files, and queue this machine's final status."""
        if self._closing.is_set():
            return
        self._closing.set()
        with suppress(RuntimeError):  # usually the lock is not held
            self.lock.release()  # in Python 3.14, Ctrl-C can make `with lock` skip the release
        if self._thread.is_alive():
            self._thread.join()
        if self.own.member.state in ACTIVE:  # an exception has ended the run here
            error = sys.exception()
            why = describe_exception(error) if isinstance(error, Exception) else ""
            self.own.error_class = self.own.error_class or type(error).__name__
            self.own.end("failed" if why else "stopped", why)
        self.own.member.has_left = True
        self.publish_or_warn(now=True)

    def close(self, leaving: Leaving = "") -> None:
        """Stop syncing and disconnect from the rendezvous servers.

        If `leaving` is set (see `RendezvousRequest`), send our final status first.
        """
        self.stop()
        self.servers.close(leaving)

    @contextmanager
    def pausing_sync(self) -> Iterator[None]:
        """Pause syncing while the `with` block deletes outdated files and renames the run."""
        with self.lock:
            yield
            for received in self._received.values():
                received.is_heard_in_run = False
            for member in self.roster.others:
                self._write_files_of(member)
            self.publish(now=True)

    def remote_copies_of(self, path: Path) -> list[str]:
        """Return the other machines' worker files with the name of `path`, even outdated ones.

        They are those of all workers, because the last machine at one place may be forgotten.
        """
        messages = [each.with_files for each in self._received.copy().values() if each.with_files]
        found = [files.get(path.name) for each in messages for files in (each.files or {}).values()]
        return [text for text in found if text]

    # what this machine sends

    def _sync_loop(self) -> None:
        while not self._closing.wait(self.servers.sync_s):
            self.publish_or_warn()
            self._connect_to_peer_servers()

    def _connect_to_peer_servers(self) -> None:
        """Try to connect to the rendezvous servers that the run's other machines host.

        Absent machines may be tried too, as they may have returned. Forgotten ones are given up.
        """
        addresses = [address for each in self.roster.others for address in each.addresses]
        self.servers.drop_links_except(parse_valid_addresses(addresses))
        candidates = [*self.roster.present]
        if self._only_present:
            absent = [each for each in self.roster.others if each.state not in (*ACTIVE, "removed")]
            candidates += sorted(absent, key=lambda each: -each.step)
        for member in [each for each in candidates if each.workers][:CANDIDATES]:
            for place in parse_valid_addresses(member.addresses):
                self.servers.start_sync_thread(place, rank=member.workers[0])

    def publish_or_warn(self, now: bool = False) -> None:
        """Call `publish`, and continue if the run folder cannot be written."""
        with warn_on_os_error(f"update {self._folder.path}"):
            self.publish(now)

    def publish(self, now: bool = False) -> None:
        """Queue this machine's files and status for sending, if they changed or a status is due."""
        with self.lock:
            self.roster.advance(time.perf_counter())
            self._drop_forgotten_machines()
            member = self.own.member
            present = self.roster.present
            all_train = all(each.state == "training" for each in (member, *present))
            self.servers.is_calm = all_train and len(present) >= FEW_MACHINES
            files, changing = self._published_files()
            gone = self.roster.absent
            before_us = [each for each in present if each.workers and each.workers < member.workers]
            reported = gone if len(before_us) < REPORTERS else []
            content = member.run, files, [(each.id, each.version) for each in reported]
            has_new_files = content != self._sent
            if has_new_files:
                self._sent = content
                self.servers.files = MachineMessage(self.own.describe(), files, gone)
            sent = self.servers.status
            urgent = _urgent_status_fields(member)
            is_urgent = sent is None or _urgent_status_fields(sent.sender) != urgent
            if (has_new_files or is_urgent) and not all_train and len(present) < FEW_MACHINES:
                self.servers.hurry()  # the start and the end each take several round trips
            is_news = is_urgent or (sent is not None and sent.changing_files != changing)
            if now or is_news or time.perf_counter() >= self._status_s + self.roster.status_s:
                self._status_s = time.perf_counter()
                self.servers.status = MachineMessage(self.own.describe(), changing_files=changing)
                write_machines(self._folder.path, self.machines)
            self._list_relays()

    def _drop_forgotten_machines(self) -> None:
        known = {each.id for each in self.roster.others}
        self.servers.drop_statuses_except(known)
        for id in self._received.keys() - known:
            del self._received[id]

    def _published_files(self) -> tuple[Files, Files]:
        """Return our workers' files: those that rarely change, and those that often do."""
        lasting: Files = {worker: {} for worker in self.servers.workers}
        changing: Files = {worker: {} for worker in lasting}
        for worker in lasting:
            folder = self._folder_of(worker)
            for path in folder.published:
                found = changing if path in (folder.alive, folder.checkpoint_list) else lasting
                if path.name not in self._unpublished:
                    unwritten = suppress(FileNotFoundError, ValueError)
                    with warn_on_os_error(f"read {self._folder.path}"), unwritten:
                        text = path.read_text("utf-8")
                        if path == folder.result:
                            text = result_for_others(text, self.own.is_private)
                        found[worker][path.name] = text
        return lasting, changing

    def _list_relays(self) -> None:
        """Tell the workers of this machine of the relays: the servers that have answered.

        That of another machine is dropped a while after the last news of that machine.
        """
        roster = self.roster
        recent = {each.server for each in roster.others if roster.has_recent_news_of(each)}
        self._relays = {
            place: link
            for place, link in self._relays.items()
            if link.rank < 0 or link.server in recent
        }
        self._relays |= {link.place: link for link in self.servers.active_links}
        workers = {each.server: tuple(each.workers) for each in self.machines if each.server}
        owners = tuple(workers.get(link.server, ()) for link in self._relays.values())
        relays = Relays(tuple(self._relays), self._token, owners)
        if relays != self._written_relays:
            write_secret(self._folder.relays, msgspec.json.encode(relays))
            self._written_relays = relays

    # what it receives

    def _on_message(self, message: MachineMessage | None, is_new: bool) -> None:
        if message is None:
            self.heard_others = True
            return
        self.heard_ours = True
        sender = message.sender
        with self.lock:
            for member in (*message.absent, sender):
                if member.id != self.own.member.id:
                    self.roster.record_status(
                        member, is_new and member is sender, time.perf_counter()
                    )
                elif member.version > self.own.member.version:  # this folder is an old copy
                    self.own.raise_version_above(member.version)
            if sender.id == self.own.member.id:
                return
            received = self._received[sender.id]
            if message.changing_files is not None:
                received.whole_status = _later(received.whole_status, message)
            elif message.files is not None:
                received.with_files = _later(received.with_files, message)
            elif is_new:
                if received.status_version == sender.version:
                    return  # another server has delivered it already
                received.status_version = sender.version
            with warn_on_os_error(f"update {self._folder.path}"):  # each status is another attempt
                self._write_files_of(sender)

    def _write_files_of(self, sender: MembershipRecord) -> None:
        """Write the files received from `sender`, except for workers that another machine runs."""
        received = self._received[sender.id]
        message = received.with_files
        if message is None or message.files is None or sender.id in self.roster.removed:
            return
        present = self.roster.present
        is_present = any(each.id == sender.id for each in present)
        run = self.own.member.run
        if run and message.sender.run != run:
            return
        if self._only_present:
            if not run:
                return
            received.is_heard_in_run |= is_present
            if not received.is_heard_in_run:
                return
        taken = {worker for each in present if not is_present for worker in each.workers}
        status = received.whole_status or message
        changing = (status.changing_files or {}) if status.sender.run == message.sender.run else {}
        for worker, files in message.files.items():
            if worker not in taken:
                self._write_files(worker, files | changing.get(worker, {}))

    def _write_files(self, worker: int, files: dict[str, str]) -> None:
        """Write the received files of a worker into the run folder.

        Files of our own workers come from a machine that ran them before. They are written only
        before this one has started, and replace nothing.
        """
        is_own = worker in self.servers.workers
        if self._closing.is_set() or (is_own and (self._only_present or self._thread.is_alive())):
            return
        for path in self._folder_of(worker).published:
            data = files.get(path.name, "").encode()
            if data and not (path.exists() and (is_own or path.read_bytes() == data)):
                write_atomic(path, data)


def _later(before: MachineMessage | None, new: MachineMessage) -> MachineMessage:
    return new if before is None or new.sender.version > before.sender.version else before


def _urgent_status_fields(member: MembershipRecord) -> object:
    """Return the fields of a machine's status whose changes have to be sent at once."""
    return member.state, member.first_cut, member.results
