"""An encrypted stream for large transfers, which yields to other traffic on its link.

Both ends send a random salt. The key of each direction follows from the two salts and the run's
token. Then come *records*: a length of four bytes, and that many bytes of ChaCha20-Poly1305, whose
nonce counts the records.

The receiver answers each record with an empty one. If these answers come later than they can, the
link has a queue, and the sender keeps fewer bytes in flight, as LEDBAT does (RFC 6817).
"""

import math
import secrets
import select
import socket
import time
from collections import deque

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

SALT_BYTES = 16
TAG_BYTES = 16
RECORD_BYTES = 2 << 10, 256 << 10
"""the minimum and maximum size of a full record; slow links get short ones"""
WINDOW_BYTES = 8 << 10, 32 << 20
QUEUE_S = 0.02
"""the delay that a transfer may add to its link. Updates tolerate more (see `uplink`)"""


class EncryptedRecordSocket:
    """Sends and receives encrypted records over a blocking socket. Its methods raise OSError."""

    def __init__(self, connection: socket.socket, token: str) -> None:
        self.connection = connection
        self._sent = 0
        self._received = 0
        ours = secrets.token_bytes(SALT_BYTES)
        connection.sendall(ours)
        theirs = bytes(self._read(SALT_BYTES))
        if theirs == ours:
            raise ConnectionError("handshake failed: the other end echoed our own data")
        self._sending = _cipher(token, ours + theirs)
        self._receiving = _cipher(token, theirs + ours)

    def send(self, data: bytes | bytearray = b"") -> None:
        """Encrypt `data`, and send it as one record."""
        sealed = self._sending.encrypt(self._sent.to_bytes(12), data, None)
        self._sent += 1
        self.connection.sendall(len(sealed).to_bytes(4) + sealed)

    def receive(self) -> bytes:
        """Receive and decrypt the next record."""
        length = int.from_bytes(self._read(4))
        if length > RECORD_BYTES[1] + TAG_BYTES:
            raise ConnectionError("received an encrypted record that is too long")
        try:
            data = self._receiving.decrypt(self._received.to_bytes(12), self._read(length), None)
        except InvalidTag:
            raise ConnectionError(
                "cannot decrypt: the data is corrupt or the key is wrong"
            ) from None
        self._received += 1
        return data

    def _read(self, count: int) -> bytearray:
        data = bytearray(count)
        rest = memoryview(data)
        while rest:
            received = self.connection.recv_into(rest)
            if not received:
                raise ConnectionError("the connection has ended")
            rest = rest[received:]
        return data


def _cipher(token: str, salt: bytes) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(HKDF(SHA256(), 32, salt, b"decent bulk").derive(token.encode()))


class CongestionWindow:
    """A delay-based congestion window: how many `bytes` may be in flight."""

    def __init__(self) -> None:
        self.bytes = float(WINDOW_BYTES[0])
        self._least_s = math.inf

    @property
    def record_bytes(self) -> int:
        """The size of the next record."""
        return int(min(max(self.bytes / 8, RECORD_BYTES[0]), RECORD_BYTES[1]))

    def on_answer(self, size: int, took_s: float) -> None:
        """Adjust the congestion window to a record's round-trip time.

        Per round trip, it changes by half of what would make the queueing delay QUEUE_S, and at
        most by half of its size.
        """
        self._least_s = min(self._least_s, took_s)
        room_s = self._least_s + QUEUE_S - took_s
        change = size * min(1.0, room_s / max(took_s, 1e-9)) / 2
        self.bytes = min(max(self.bytes + change, WINDOW_BYTES[0]), WINDOW_BYTES[1])


class StreamWriter:
    """Sends a stream of bytes to a `StreamReader`."""

    def __init__(self, records: EncryptedRecordSocket) -> None:
        self._records = records
        self._window = CongestionWindow()
        self._buffer = bytearray()
        self._unanswered: deque[tuple[int, float]] = deque()  # sizes, and when they were sent
        self._bytes_in_flight = 0

    def write(self, data: bytes) -> None:
        """Send bytes as soon as they fill a record."""
        self._buffer += data
        while len(self._buffer) >= self._window.record_bytes:
            self._send_record()

    def flush(self) -> None:
        """Send the buffered bytes, and wait until the receiver has acknowledged everything."""
        while self._buffer:
            self._send_record()
        while self._unanswered:
            self._receive_ack()

    def _send_record(self) -> None:
        data = self._buffer[: self._window.record_bytes]
        del self._buffer[: len(data)]
        connection = self._records.connection
        while self._unanswered and (
            self._bytes_in_flight >= self._window.bytes or select.select([connection], [], [], 0)[0]
        ):
            self._receive_ack()
        self._unanswered.append((len(data), time.perf_counter()))
        self._bytes_in_flight += len(data)
        self._records.send(data)

    def _receive_ack(self) -> None:
        self._records.receive()
        size, sent_s = self._unanswered.popleft()
        self._window.on_answer(size, time.perf_counter() - sent_s)
        self._bytes_in_flight -= size


class StreamReader:
    """Receives the stream of a `StreamWriter`."""

    def __init__(self, records: EncryptedRecordSocket) -> None:
        self._records = records
        self._rest = memoryview(b"")

    def read_some(self, most: int) -> memoryview:
        """Return up to `most` bytes of the stream."""
        if not self._rest:
            self._rest = memoryview(self._records.receive())
            self._records.send()
        data = self._rest[:most]
        self._rest = self._rest[most:]
        return data
