"""Serves the data of `--send` to the machines that join.

They connect through a relay, which every machine of a run has, and speak over `transport.bulk`.
Each request is one record, a list of `FileRequest`:

    an empty list   the answer is the length of the list of files, and that list
    for each file   the position from which it is sent, its bytes from there on, and the digest of
                    all of it. The position is CHANGED if the file is not as it was listed

Lengths and positions have eight bytes.
"""

import os
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from decent.files.arrivals import digest_of_first, read_buffers
from decent.launcher.friends.data import OutgoingFiles, Size
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.servers import Place
from decent.system.sockets import LOOPBACK
from decent.transport import bulk, tcp
from decent.transport.keyring import Keyring
from decent.transport.tunnels import Tunnels

CHANGED = 2**64 - 1
DIGEST_BYTES = 16
POLL_S = 0.2
SILENT_S = 600.0
"""the timeout of a connection; hashing a large file takes long"""


class FileRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the file at `index` in the file list. The download resumes after `known` bytes
    if their `digest` matches."""

    index: Size
    known: Size = 0
    digest: bytes = b""


def relay_name(code: InvitationCode) -> str:
    """Return the name under which the run's data server registers at relays, as worker 0."""
    return f"data-{code.run}"


class DataFileServer:
    """Serves the data files to machines that have the `code` and the run's key, until `close`."""

    def __init__(self, data: OutgoingFiles, code: InvitationCode, keys: Keyring) -> None:
        self._keys = keys
        self._data = data
        self._code = code
        self._listener = socket.create_server((LOOPBACK, 0))
        self._listener.settimeout(POLL_S)
        self._tunnels: dict[Place, Tunnels] = {}
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._accept, name="upload", daemon=True)
        self._thread.start()

    def register_at_relays(self, relays: Iterable[Place]) -> None:
        """Register this data server at the `relays`, so that others can download through them."""
        own = LOOPBACK, self._listener.getsockname()[1]
        for place in {*relays} - self._tunnels.keys():
            self._tunnels[place] = Tunnels(place, self._code.token, relay_name(self._code), 0, own)

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        self._listener.close()
        for each in self._tunnels.values():
            each.close()

    def _accept(self) -> None:
        while not self._closing.is_set():
            with suppress(OSError):
                connection, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with suppress(OSError, IndexError, msgspec.DecodeError), connection:
            tcp.keep_alive(connection)
            connection.settimeout(SILENT_S)
            records = bulk.EncryptedRecordSocket(connection, self._code.token + self._keys.key)
            writer = bulk.StreamWriter(records)
            while True:
                request = msgspec.msgpack.decode(records.receive(), type=list[FileRequest])
                if not request:
                    writer.write(len(self._data.listing).to_bytes(8) + self._data.listing)
                for wanted in request:
                    self._send_file(wanted, writer)
                writer.flush()

    def _send_file(self, wanted: FileRequest, writer: bulk.StreamWriter) -> None:
        size = self._data.files[wanted.index].size
        source = self._data.sources[wanted.index]
        if not (os.path.isfile(source) and os.path.getsize(source) == size):
            writer.write(CHANGED.to_bytes(8))
            return
        with open(source, "rb") as file:
            start = min(wanted.known, size)
            if digest_of_first(file, start) != wanted.digest:
                start = 0
            writer.write(start.to_bytes(8))
            file.seek(start)
            for buffer in read_buffers(file, size - start):
                writer.write(buffer)
            writer.write(digest_of_first(file, size))
