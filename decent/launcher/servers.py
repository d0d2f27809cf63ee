"""One machine's connections to the rendezvous servers of a run.

A run has several servers: one on each machine, and perhaps a relay. Any of them may be lost, or out
of reach for some machines. So a machine sends its two messages, one with its files and one with its
status, to several servers, and reads those of other machines from all of these. Most statuses
are sent in a short form (see `short_status`).

Large texts that rarely change are *documents*. They are stored under their digest, and only read on
request.

Messages and documents are encrypted with the run's token, because a relay belongs to anybody, and
with the key of `keyring`. Each message says its protocol. Of one with another protocol, the owner
gets only the sender's terms.
"""

import base64
import hashlib
import os
import socket
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from decent.files.machines import MembershipRecord
from decent.launcher import short_status
from decent.launcher.other_versions import (
    TERMS,
    CommonHeader,
    VersionHeader,
    read_common_header,
    read_terms,
)
from decent.system import terminal
from decent.transport.keyring import Handover, Keyring
from decent.transport.rendezvous_server import (
    ANSWER_S,
    STATUS,
    Leaving,
    RendezvousClient,
    RendezvousRequest,
    Response,
    is_loopback,
)
from decent.transport.sealing import seal, seal_short, unseal, unseal_short
from decent.transport.versions import OWN, RecentVersions, Version

Place = tuple[str, int]
"""a host and a port"""
SYNC_S = 0.25
"""the time between two requests to the first server that answers"""
QUICK_SYNC_S = 0.04
HURRY_S = 2.0
"""For this time after `hurry`, QUICK_SYNC_S replaces SYNC_S."""
BACKUP_S = 1.0
"""the time between two requests to each other server"""
MOST_SERVERS = 5
"""the most servers in use at the same time, including this machine's own"""
SEARCH_S, LONG_SEARCH_S = 1.0, 15.0
"""the retry interval for an address, and the longer one for an address that has never answered"""
ATTEMPTS = 30
"""the number of failed attempts after which LONG_SEARCH_S applies"""
NEW_S = 10.0
"""after a longer pause, as when this process was suspended, a server's texts may be old"""
ALL_KNOWN = 1 << 62
"""the count of a client that wants no texts"""
TOLD_S = 10.0
"""the absence after which a machine with another protocol is reported again"""


class MachineMessage(msgspec.Struct, omit_defaults=True):
    """A message from one machine to all others: its status, and optionally its workers' files."""

    sender: MembershipRecord
    files: dict[int, dict[str, str]] | None = None
    """the published files of its workers, by worker and name"""
    absent: list[MembershipRecord] = []
    """machines that have taken part before"""
    changing_files: dict[int, dict[str, str]] | None = None
    """in a whole status: the small files that change often, which are not among the `files`"""


@dataclass(eq=False)
class ServerConnection:
    """The connection to one rendezvous server, and what has been sent to it and read from it."""

    place: Place
    rank: int = -1
    """servers with a lower one are preferred, so that all machines choose the same"""
    client: RendezvousClient | None = None
    server: str = ""
    """the id of the server, once it has answered"""
    answers: bool = False
    """whether it has answered the latest request"""
    failures: int = 0
    """the failed attempts since it last answered"""
    is_used: bool = False
    """whether it carries messages; another link may lead to the same server"""
    refused: bool = False
    """whether the run has another token there, or a key that this machine lacks"""
    handover: int = 0
    """the number of the `Handover` with which this machine's messages were sent there"""
    occupied_s: float = 0.0
    """since when another machine has one of our workers there; 0 if none has"""
    run: str = ""
    count: int = 0
    read_s: float = 0.0
    """the run and the count of the latest response, and when it came"""
    files: MachineMessage | None = None
    status: MachineMessage | None = None
    documents: set[str] = field(default_factory=set)
    """`files`, `status` and these digests are what the server has of this machine"""
    base: MachineMessage | None = None
    base_count: int = 0
    """our last whole status there, if short ones may follow it, and its `status_count`"""
    their_bases: dict[bytes, MembershipRecord] = field(default_factory=dict)
    """the last whole status of each other machine there, by `short_status.key_of`"""
    lock: threading.Lock = field(default_factory=threading.Lock)

    def reset_sync_state(self) -> None:
        """Reset the sync state after the server has lost its data, so that all is sent again."""
        self.count = 0
        self.files = None
        self.status = None
        self.base = None
        self.documents.clear()

    def disconnect(self) -> None:
        """Close the client's sockets and threads. The next request opens them again."""
        if self.client is not None:
            with self.lock:
                if self.client is not None:
                    self.client.close()
                    self.client = None


class RendezvousConnections:
    """Sends and receives this machine's messages through all rendezvous servers of a run.

    `on_message(message, is_new)` is called for each message of another machine, in any thread. The
    message is None if it has another token. It `is_new` if it was sent a moment ago. The owner sets
    the attributes that say what is sent.
    """

    def __init__(
        self,
        name: str,
        token: str,
        location: str,
        on_message: Callable[[MachineMessage | None, bool], None],
    ) -> None:
        self.workers: tuple[int, ...] = ()
        """the worker numbers that this machine claims"""
        self.run = ""
        """see `RendezvousRequest`"""
        self.files: MachineMessage | None = None
        self.status: MachineMessage | None = None
        self.documents: dict[str, str] = {}
        """the documents to upload, by digest"""
        self.is_calm = False
        """whether to ask the first server as rarely as the others, unless there is news for it"""
        self.keys = Keyring()
        self._name = name
        self._token = token
        sealed = seal_short(os.fsencode(location), name, token) if location else b""
        self._location = base64.b64encode(sealed).decode()  # it names a machine and a folder
        self._on_message = on_message
        self._links: dict[Place, ServerConnection] = {}
        self._threads: dict[Place, threading.Thread] = {}
        self._told = RecentVersions(TOLD_S)
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._hurries_until_s = 0.0

    @property
    def sync_s(self) -> float:
        """The present time between two requests to the first server."""
        return QUICK_SYNC_S if time.perf_counter() < self._hurries_until_s else SYNC_S

    def hurry(self) -> None:
        """Sync more often for a moment, because this machine is likely to await a reply."""
        self._hurries_until_s = time.perf_counter() + HURRY_S

    @property
    def active_links(self) -> list[ServerConnection]:
        """The links that carry messages now, in the order in which they were added."""
        return [link for link in self._links.copy().values() if link.is_used]

    def link_to(self, place: Place) -> ServerConnection:
        """Return the connection to the server at this host and port; create it if necessary."""
        return self._links.setdefault(place, ServerConnection(place))

    def start_sync_thread(self, place: Place, rank: int = -1) -> None:
        """Start a thread that syncs messages with the rendezvous server at the address `place`.

        See `ServerConnection` for the `rank`.
        """
        with self._lock:
            if place not in self._threads and not self._closing.is_set():
                link = self.link_to(place)
                link.rank = rank
                thread = threading.Thread(target=self._sync_loop, args=[link], daemon=True)
                self._threads[place] = thread
                thread.start()

    def drop_links_except(self, places: Collection[Place]) -> None:
        """Stop trying other machines' servers that are not in use, unless they are at `places`."""
        with self._lock:
            for place, link in self._links.copy().items():
                if link.rank >= 0 and not link.is_used and place not in places:
                    del self._links[place]
                    self._threads.pop(place, None)

    def drop_statuses_except(self, machines: Collection[str]) -> None:
        """Forget the whole statuses of all machines but those with these ids."""
        for link in self._links.copy().values():
            for key, base in link.their_bases.copy().items():
                if base.id not in machines:
                    link.their_bases.pop(key, None)

    def close(self, leaving: Leaving = "") -> None:
        """Disconnect from all rendezvous servers.

        If `leaving` is set (see `RendezvousRequest`), sync once more first.
        """
        self._closing.set()
        for link in self.active_links if leaving else []:
            self.exchange(link, leaving)
        for link in self._links.copy().values():
            link.disconnect()

    def _sync_loop(self, link: ServerConnection) -> None:
        wait_s: float | None = 0.0
        while wait_s is not None and not self._closing.wait(wait_s):
            wait_s = self._sync_once(link)

    def _sync_once(self, link: ServerConnection) -> float | None:
        """Sync with a server if it is needed; return the time until the next call, if any."""
        if self._links.get(link.place) is not link:
            link.disconnect()
            return None
        if not (link.is_used or self._should_use_link(link)):
            return BACKUP_S
        if self._may_skip(link):
            return SYNC_S
        if (link.answers or accepts_connections(link.place)) and self.exchange(link):
            link.failures = 0
            return self.sync_s if link in self.active_links[:1] else BACKUP_S
        link.failures += 1
        if link.failures == ATTEMPTS:
            link.disconnect()
        return SEARCH_S if link.server or link.failures < ATTEMPTS else LONG_SEARCH_S

    def _may_skip(self, link: ServerConnection) -> bool:
        has_all = link.files is self.files and link.status is self.status
        is_recent = time.perf_counter() < link.read_s + BACKUP_S
        return self.is_calm and has_all and is_recent and not is_loopback(link.place[0])

    def _should_use_link(self, link: ServerConnection) -> bool:
        """Return whether to use a connection: its server is no duplicate, and within the limit."""
        others = [each for each in self.active_links if each is not link]
        if link.server and any(each.server == link.server for each in others):
            return False
        return link.rank < 0 or sum(each.rank <= link.rank for each in others) < MOST_SERVERS

    # one exchange

    def exchange(self, link: ServerConnection, leaving: Leaving = "") -> Response | None:
        """Send a server what has changed, and handle the new messages of others. Returns None if it
        does not answer."""
        with link.lock:
            if self._closing.is_set() and not leaving:
                return None
            response = self._exchange_texts(link, leaving)
            link.answers = response is not None
            with self._lock:
                link.is_used = link.answers and not link.refused and self._should_use_link(link)
            return response

    def _exchange_texts(self, link: ServerConnection, leaving: Leaving) -> Response | None:
        files = self.files
        status = self.status
        handover = self.keys.handover
        if link.handover != handover.number:
            link.handover = handover.number
            link.reset_sync_state()
        text = "" if files is link.files else self._encrypt_message(files)
        if text and handover.number:  # readable without the key
            text = f"{seal(msgspec.json.encode(handover).decode(), self._name, self._token)} {text}"
        request = RendezvousRequest(
            self._name, self.workers, self._location, self.run, text, link.count, leaving
        )
        if status is not link.status:
            request.short_status = self._shorten(link.base, status)
        response = self._send_request(link, request)
        if response is None:
            return None
        link.refused = response.refused or self.keys.is_shut_out
        link.occupied_s = (link.occupied_s or time.perf_counter()) if response.occupied_by else 0.0
        if link.refused or response.occupied_by:
            return response
        is_replaced = (link.server, link.run) != (response.server, response.run)
        if link.count > response.count or (link.count and is_replaced):
            link.reset_sync_state()
            return response
        now_s = time.perf_counter()
        are_new = link.count > 0 and link.answers and now_s < link.read_s + NEW_S
        link.read_s = now_s
        self._receive(link, response, are_new)
        for version in response.versions:
            self._warn_of_version(version)
        link.server = response.server
        link.run = response.run
        link.count = response.count
        link.files = files
        self._store_documents(link)
        # A machine of another version learns of the difference only from new, whole statuses.
        has_other_version = any(each.protocol != OWN.protocol for each in response.versions)
        if has_other_version or response.status_count != link.base_count:
            link.base = None
        if request.short_status and link.base is not None:
            link.status = status
        elif status is not link.status:
            self._store_whole_status(link, status)
        return response

    def _store_whole_status(self, link: ServerConnection, status: MachineMessage | None) -> None:
        text = self._encrypt_message(status)
        request = RendezvousRequest(
            self._name, (), self._location + STATUS, self.run, text, ALL_KNOWN
        )
        response = self._send_request(link, request)
        if response is not None:
            link.status = status
            link.base = status if response.status_count else None
            link.base_count = response.status_count

    def _send_request(self, link: ServerConnection, request: RendezvousRequest) -> Response | None:
        try:
            link.client = link.client or RendezvousClient(*link.place, self._token)
        except OSError:  # an unknown host
            return None
        return link.client.ask(request)

    def read_location(self, sealed: str) -> str:
        """Decrypt the location of another machine, such as a response's `occupied_by`."""
        with suppress(ValueError):
            return os.fsdecode(
                unseal_short(base64.b64decode(sealed), self._name, self._token) or b""
            )
        return ""

    def claim_workers(self, workers: Sequence[int]) -> bool:
        """Reserve worker numbers at all servers; return False if one of them is taken."""
        self.workers = tuple(workers)
        links = sorted(self.active_links, key=lambda link: link.server)  # alike at all machines
        for position, link in enumerate(links):
            response = self.exchange(link)
            if response is not None and response.occupied_by:
                for claimed in links[:position]:
                    self.exchange(claimed, "free")
                self.workers = ()
                link.occupied_s = 0.0
                return False
        return True

    # documents

    def add_document(self, text: str) -> str:
        """Queue `text` for upload to the rendezvous servers; return the hash to fetch it by."""
        digest = self._document_digest(text)
        self.documents[digest] = text
        return digest

    def fetch_document(self, digest: str) -> str | None:
        """Download the text with the hash `digest` from a rendezvous server; None if missing."""
        for link in self.active_links:
            with link.lock:
                response = self._send_request(
                    link, RendezvousRequest(self._document_name(digest), (), "")
                )
            for sealed in response.texts if response else []:
                text = self._decrypt(sealed)
                if text is not None and self._document_digest(text) == digest:
                    return text
        return None

    def _store_documents(self, link: ServerConnection) -> None:
        """Send a server the documents that it lacks."""
        for digest, text in self.documents.copy().items():
            if digest in link.documents:
                continue
            request = RendezvousRequest(
                self._document_name(digest), (), "document", since=ALL_KNOWN
            )
            response = self._send_request(link, request)
            if response is not None and not response.count:
                request.text = self._encrypt(text)
                response = self._send_request(link, request)
            if response is not None:
                link.documents.add(digest)

    def _document_name(self, digest: str) -> str:
        return f"{self._name}/{digest}.{self.keys.number}"

    def _document_digest(self, text: str) -> str:
        return hashlib.sha256(f"{self._token}\n{text}".encode()).hexdigest()[:32]

    # encryption and versions

    def _encrypt_message(self, message: MachineMessage | None) -> str:
        if message is None:
            return ""
        fields = {**msgspec.to_builtins(message), "protocol": OWN.protocol}
        return self._encrypt(msgspec.json.encode(fields).decode())

    def _shorten(self, base: MachineMessage | None, status: MachineMessage | None) -> bytes:
        """Return the encrypted short form of `status`; nothing if it has to be sent whole."""
        if base is None or status is None or base.changing_files != status.changing_files:
            return b""
        packed = short_status.pack(base.sender, status.sender)
        return b"" if packed is None else seal_short(packed, self._name, self._secret)

    def _receive(self, link: ServerConnection, response: Response, are_new: bool) -> None:
        """Pass the messages in a response to `on_message`."""
        for text in response.texts:
            message = self._decode(text, are_new)
            self._on_message(message, are_new)
            if message is not None and message.files is None:
                base = message.sender
                bases = link.their_bases.copy()
                kept = {key: each for key, each in bases.items() if each.id != base.id}
                link.their_bases = kept | {short_status.key_of(base): base}
        for sealed in response.short_statuses:
            packed = unseal_short(sealed, self._name, self._secret) or b""
            status = short_status.unpack(link.their_bases, packed)
            if status is not None:
                self._on_message(MachineMessage(status), are_new)

    def _decode(self, sealed: str, is_new: bool) -> MachineMessage | None:
        """Decrypt and decode another machine's message."""
        handover, _, sealed = sealed.rpartition(" ")
        if copies := unseal(handover, self._name, self._token):
            with suppress(msgspec.DecodeError):
                self.keys.receive(msgspec.json.decode(copies, type=Handover))
        text = self._decrypt(sealed) or ""
        heading = read_common_header(text)
        message = None
        if heading is not None and heading.protocol != OWN.protocol:
            message = self._version_only_message(heading, is_new)
        elif heading is not None:
            with suppress(msgspec.DecodeError):
                message = msgspec.json.decode(text, type=MachineMessage)
        return message

    def _version_only_message(self, heading: CommonHeader, is_new: bool) -> MachineMessage:
        """Convert a message of another protocol version into one that has only the sender's version
        information, and marks the sender as failed."""
        terms = read_terms(heading.files, VersionHeader)
        sender = MembershipRecord(name=heading.sender.name, id=heading.sender.id, state="failed")
        if is_new:
            for each in terms.values():
                self._warn_of_version(each.version)
        files = {
            worker: {TERMS: msgspec.json.encode(each).decode()} for worker, each in terms.items()
        }
        return MachineMessage(sender, files or None)

    def _warn_of_version(self, version: Version) -> None:
        """Warn that a machine with another protocol version tries to join. If we are the joining
        machine, we get an error elsewhere instead."""
        status = self.status
        if status is None or status.sender.state == "failed":
            return
        is_coming = status.sender.state == "waiting" and 0 not in self.workers
        if version.protocol == OWN.protocol or is_coming or self._closing.is_set():
            return
        with self._lock:
            is_new = self._told.add(version)
        if is_new:
            text = f"a machine with {version} cannot train with this one, which has {OWN}"
            remedy = "Install the same version on all machines"
            terminal.print_notice(f"warning: {text}. {remedy}")

    @property
    def _secret(self) -> str:
        return self._token + self.keys.key

    def _encrypt(self, text: str) -> str:
        return seal(text, self._name, self._secret)

    def _decrypt(self, sealed: str) -> str | None:
        return unseal(sealed, self._name, self._secret)


def accepts_connections(place: Place) -> bool:
    """Return whether a TCP connection to the host and port `place` succeeds.

    A ZeroMQ socket cannot tell, because it retries forever.
    """
    try:
        socket.create_connection((place[0].strip("[]"), place[1]), ANSWER_S).close()
    except OSError, UnicodeError:
        return False
    return True


def parse_valid_addresses(addresses: Sequence[str]) -> list[Place]:
    parts = (address.rpartition(":") for address in addresses)
    return [
        (host, int(port)) for host, _, port in parts if port.isdecimal() and 0 < int(port) < 1 << 16
    ]
