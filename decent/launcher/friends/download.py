"""Downloads the data of `--send` (see `upload`), and resumes after an interruption."""

import hashlib
import os
import shutil
import socket
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path

import msgspec

from decent.errors import ConfigError, DamagedFile, RuntimeFault
from decent.files import arrivals
from decent.files.writing import write_atomic
from decent.launcher.friends import data
from decent.launcher.friends.data import DataFile, SentPath, format_size
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.friends.upload import (
    CHANGED,
    DIGEST_BYTES,
    SILENT_S,
    FileRequest,
    relay_name,
)
from decent.launcher.servers import Place
from decent.runtime.shared.waiting import format_duration
from decent.transport import bulk, relay

BATCH = 4000
"""files in one request"""
PATIENCE_S = 600.0
"""for how long a lost connection is tried again"""
RETRY_S = 0.5
TELL_S = 0.25
SPARE_BYTES = 100e6
"""disk space that has to stay free"""
BLOCK_BYTES = 4096
"""disk space that a file may take beyond its size"""
LISTED_BYTES = 5000
"""the largest size of one entry in the file list"""


class DataDownload:
    """Downloads the data files that the inviting machine offers into `folder`.

    `digest` identifies the file list. Files with a name in `sources` are skipped. The list and
    incomplete files are kept in the folder `state`.
    """

    def __init__(
        self,
        shipments: Sequence[SentPath],
        digest: str,
        folder: Path,
        state: Path,
        sources: Collection[str] = (),
    ) -> None:
        self.size = sum(each.size for each in shipments)
        self.received = 0
        """the bytes of files that have come over the network"""
        self._shipments = shipments
        self._digest = digest
        self._folder = folder
        self._sources = sources
        self._listing = state / "files.msgpack"
        self._incomplete = state / "incomplete"
        self._left: deque[tuple[int, DataFile]] | None = None  # with their places in the list
        self._done = 0  # bytes of complete files
        self._tell: Callable[[str], None] = lambda text: None
        self._began_s = 0.0
        self._told_s = 0.0

    def check_disk_space(self) -> None:
        """Raise ConfigError if the disk is too small."""
        there = [*self._folder.rglob("*"), *self._incomplete.glob("*")]
        blocks = BLOCK_BYTES * max(0, sum(each.files for each in self._shipments) - len(there))
        needed = self.size + blocks - sum(each.stat().st_size for each in there if each.is_file())
        existing = next(each for each in (self._folder, *self._folder.parents) if each.exists())
        free = shutil.disk_usage(existing).free
        if needed > 0 and needed + SPARE_BYTES > free:
            raise ConfigError(
                f"the data of this run need {format_size(needed + SPARE_BYTES)}, and the disk of "
                f"{existing} has {format_size(free)} free",
                remedy="make room, or run this command in a folder on another disk",
            )

    def run(
        self, code: InvitationCode, relays: Sequence[Place], tell: Callable[[str], None]
    ) -> None:
        """Download the missing files through one of the `relays`; `tell` shows the progress.

        Raises DamagedFile for an invalid list, RuntimeFault if the data cannot be had, and OSError
        if they cannot be written.
        """
        self._tell = tell
        heard_s = time.perf_counter()
        self._began_s = heard_s
        self._told_s = heard_s
        if self._listing.is_file():
            stored = self._listing.read_bytes()
            if data.digest_of_listing(stored) == self._digest:
                self._load_file_list(stored)
        places = cycle(relays)
        while self._left is None or self._left:
            if not relays or time.perf_counter() > heard_s + PATIENCE_S:
                raise RuntimeFault(
                    "the machine that has invited you does not answer, and only it has the data. "
                    "Repeat this command when it is back; what has arrived is kept"
                )
            before = self._done, self.received
            connection = relay.connect(next(places), code.token, f"{relay_name(code)}/0")
            if connection is not None:
                with connection, suppress(_ConnectionLost):
                    self._receive_missing_files(_DownloadSession(connection, code.token + code.key))
            if before != (self._done, self.received):
                heard_s = time.perf_counter()
            if self._left is None or self._left:
                tell("waiting for the machine that has the data; trying again")
                time.sleep(RETRY_S)
        shutil.rmtree(self._incomplete, ignore_errors=True)

    # the list

    def _load_file_list(self, listing: bytes) -> None:
        with DamagedFile.about("the list of this run's data"):
            files = msgspec.msgpack.decode(listing, type=list[DataFile])
        wanted = [
            (index, file)
            for index, file in enumerate(files)
            if file.name not in self._sources
            and any(s.contains(file.name) for s in self._shipments)
        ]
        data.check_names([*self._sources, *(file.name for _, file in wanted)])
        if any(file.name.lower().endswith(data.CODE) for _, file in wanted):
            raise DamagedFile(
                "this run sends code among its data files; unreviewed code is refused"
            )
        is_more = sum(file.size for _, file in wanted) > self.size
        if is_more or len(wanted) > sum(each.files for each in self._shipments):
            raise DamagedFile("this run sends more data than you have agreed to")
        self._remove_obsolete_files({file.name for _, file in wanted})
        write_atomic(self._listing, listing)
        self._left = deque(each for each in wanted if not self._is_downloaded(each[1]))
        self._done = self.size - sum(file.size for _, file in self._left)

    def _remove_obsolete_files(self, names: Collection[str]) -> None:
        """Delete the previously downloaded files that are not in `names`."""
        with suppress(OSError, msgspec.DecodeError):
            for file in msgspec.msgpack.decode(self._listing.read_bytes(), type=list[DataFile]):
                is_gone = file.name not in names and file.name not in self._sources
                if is_gone and data.is_valid_name(file.name):
                    with suppress(OSError, DamagedFile):
                        data.received_file_path(self._folder, file.name).unlink()

    def _is_downloaded(self, file: DataFile) -> bool:
        """Return whether a file was received, and has not changed at either end."""
        path = data.received_file_path(self._folder, file.name)
        if not path.is_file():
            return False
        status = path.stat()
        return status.st_size == file.size and int(status.st_mtime) == file.changed_s

    # the files

    def _receive_missing_files(self, session: _DownloadSession) -> None:
        if self._left is None:
            session.ask([])
            length = session.read_number()
            listing = b"".join(session.buffers(min(length, self._max_listing_bytes)))
            if data.digest_of_listing(listing) != self._digest:
                raise RuntimeFault("the data of this run have changed. Repeat this command")
            self._load_file_list(listing)
        while self._left:
            batch = [
                (index, file, self._file_to_resume_from(file))
                for index, file in islice(self._left, BATCH)
            ]
            session.ask([FileRequest(k, *arrivals.known_part(had, f.size)) for k, f, had in batch])
            for _, file, beginning in batch:
                self._receive_file(session, file, beginning)
                self._left.popleft()
                self._done += file.size
                self._show_progress(0)

    @property
    def _max_listing_bytes(self) -> int:
        return max(1 << 28, LISTED_BYTES * sum(each.files for each in self._shipments))

    def _incomplete_path(self, file: DataFile) -> Path:
        return self._incomplete / hashlib.sha256(file.name.encode()).hexdigest()[:32]

    def _file_to_resume_from(self, file: DataFile) -> Path | None:
        """Return a local file to resume the download from: a partial download, an earlier version,
        or the user's own copy in the current folder."""
        places = self._incomplete_path(file), self._folder / file.name, Path(file.name)
        return next(filter(os.path.isfile, places), None)

    def _receive_file(
        self, session: _DownloadSession, file: DataFile, beginning: Path | None
    ) -> None:
        start = session.read_number()
        if start == CHANGED:
            raise RuntimeFault(
                f"{file.name!r} has changed at the machine that has invited you. Ask that person "
                "to repeat their command, and then repeat yours"
            )
        if start > file.size or (start and beginning is None):
            raise DamagedFile(
                f"the download of {file.name!r} resumes at an offset that was not requested"
            )
        incomplete = self._incomplete_path(file)
        self._incomplete.mkdir(parents=True, exist_ok=True)
        if start and beginning is not None and beginning != incomplete:
            shutil.copyfile(beginning, incomplete)

        def buffers() -> Iterator[memoryview]:
            done = start
            for buffer in session.buffers(file.size - start):
                yield buffer
                done += len(buffer)
                self.received += len(buffer)
                self._show_progress(done)

        arrivals.write_at(incomplete, start, buffers())
        os.utime(incomplete, (file.changed_s, file.changed_s))
        digest = b"".join(session.buffers(DIGEST_BYTES))
        arrivals.complete(incomplete, digest, data.received_file_path(self._folder, file.name))

    def _show_progress(self, of_present_file: int) -> None:
        now_s = time.perf_counter()
        if now_s < self._told_s + TELL_S:
            return
        self._told_s = now_s
        done = self._done + of_present_file
        text = f"receiving the data: {format_size(done)} of {format_size(self.size)}"
        if self.received and now_s > self._began_s + 1:
            rate = self.received / (now_s - self._began_s)
            text += f", {format_size(rate)}/s, {format_duration((self.size - done) / rate)} left"
        self._tell(text)


class _ConnectionLost(Exception):
    """The connection has failed. Unlike a disk error, this is retried."""


class _DownloadSession:
    """One connection to the machine that serves the data. Its methods raise _ConnectionLost."""

    def __init__(self, connection: socket.socket, token: str) -> None:
        try:
            self._records = bulk.EncryptedRecordSocket(connection, token)
        except OSError:
            raise _ConnectionLost from None
        connection.settimeout(SILENT_S)
        self._reader = bulk.StreamReader(self._records)

    def ask(self, request: list[FileRequest]) -> None:
        try:
            self._records.send(msgspec.msgpack.encode(request))
        except OSError:
            raise _ConnectionLost from None

    def buffers(self, count: int) -> Iterator[memoryview]:
        """Yield the next `count` bytes of the response."""
        while count:
            try:
                buffer = self._reader.read_some(count)
            except OSError:
                raise _ConnectionLost from None
            count -= len(buffer)
            yield buffer

    def read_number(self) -> int:
        return int.from_bytes(b"".join(self.buffers(8)))
