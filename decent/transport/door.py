"""Pairing on the local network: a machine asks for a run's join code, and a person approves.

```
newcomer                                   door
  DIGEST(own key)               ──▶
                                ◀──  its key
  own key, its name encrypted   ──▶
            both show a number that follows from the two keys
                                ◀──  the code, encrypted; or nothing
```

The keys are new X25519 keys. The person compares the numbers. A machine in between cannot make them
equal, because the newcomer has chosen its key before it sees the other one.
"""

import base64
import hashlib
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from cryptography.fernet import Fernet, InvalidToken
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from decent.files.machines import NAME_LENGTH
from decent.files.text_files import make_printable

QUICK_S = 5.0
"""how long each end waits for a line of the other"""
PATIENCE_S = 300.0
"""how long a newcomer waits for the person's answer"""
POLL_S = 0.2
LINE_BYTES = 4096
MOST_WAITING = 4
"""newcomers at a time, each from another address"""
AGAIN_S = 3.0
"""how long an address has to wait before it may ask again"""


class _KeyExchange:
    """One side of an X25519 key exchange."""

    def __init__(self) -> None:
        self._secret = X25519PrivateKey.generate()
        self.public = self._secret.public_key().public_bytes_raw().hex()

    def agree(self, other: str) -> tuple[str, Fernet]:
        """Derive the verification number and the cipher. Raises ValueError for an invalid key."""
        shared = self._secret.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(other)))
        digest = hashlib.sha512(shared + "".join(sorted([self.public, other])).encode()).digest()
        number = int.from_bytes(digest[32:]) % 10**6
        return f"{number:06d}", Fernet(base64.urlsafe_b64encode(digest[:32]))


def _hash_of_key(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()


def _receive_line(connection: socket.socket, within_s: float = QUICK_S) -> str:
    """Return the next line, without its end. Raises OSError."""
    end_s = time.perf_counter() + within_s
    line = b""
    while not line.endswith(b"\n"):
        connection.settimeout(max(1e-3, end_s - time.perf_counter()))
        data = connection.recv(LINE_BYTES - len(line))
        if not data:
            raise ConnectionError("the connection has ended, or the line is too long")
        line += data
    return line[:-1].decode(errors="replace")


@dataclass
class JoinRequest:
    """A machine at `host` that waits for approval to join, and shows the verification `number`."""

    name: str
    host: str
    number: str
    _code: str = ""
    _answered: threading.Event = field(default_factory=threading.Event)

    def answer(self, code: str) -> None:
        """Send the join code to the waiting machine. An empty code rejects it."""
        self._code = code
        self._answered.set()


class PairingServer:
    """A server on a free `port` for requests to join, from addresses that `may_ask` allows."""

    def __init__(self, may_ask: Callable[[str], bool]) -> None:
        self._may_ask = may_ask
        self._listener = socket.create_server(("", 0))
        self._listener.settimeout(POLL_S)
        self.port: int = self._listener.getsockname()[1]
        self._asking: dict[str, JoinRequest | None] = {}  # by address
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._accept, name="door", daemon=True)
        self._thread.start()

    @property
    def waiting(self) -> list[JoinRequest]:
        """The machines whose request to join has not been answered yet."""
        asking = self._asking.copy().values()
        return [each for each in asking if each and not each._answered.is_set()]

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        self._listener.close()

    def _accept(self) -> None:
        while not self._closing.is_set():
            with suppress(OSError):
                connection, (host, _) = self._listener.accept()
                is_full = host in self._asking or len(self._asking) >= MOST_WAITING
                if is_full or not self._may_ask(host):
                    connection.close()
                    continue
                self._asking[host] = None
                threading.Thread(target=self._serve, args=[connection, host], daemon=True).start()

    def _serve(self, connection: socket.socket, host: str) -> None:
        with suppress(OSError, ValueError, InvalidToken), connection:
            keys = _KeyExchange()
            promised = _receive_line(connection)
            connection.sendall(f"{keys.public}\n".encode())
            key, _, sealed = _receive_line(connection).partition(" ")
            if _hash_of_key(key) == promised:
                number, cipher = keys.agree(key)
                name = cipher.decrypt(sealed).decode()
                newcomer = JoinRequest(make_printable(name)[:NAME_LENGTH], host, number)
                self._asking[host] = newcomer
                if self._wait_for_answer(connection, newcomer):
                    connection.sendall(cipher.encrypt(newcomer._code.encode()) + b"\n")
        self._asking[host] = None
        self._closing.wait(AGAIN_S)
        del self._asking[host]

    def _wait_for_answer(self, connection: socket.socket, newcomer: JoinRequest) -> bool:
        """Wait for the user to approve or reject a join request; return whether they did."""
        end_s = time.perf_counter() + PATIENCE_S
        connection.settimeout(POLL_S)
        while not newcomer._answered.is_set():
            if self._closing.is_set() or time.perf_counter() > end_s:
                return False
            with suppress(TimeoutError):
                connection.recv(1)  # returns if the newcomer has closed the connection
                return False
        return True


def request_to_join(host: str, port: int, name: str, show: Callable[[str], None]) -> str:
    """Ask a run for its join code as the machine `name`. `show` displays the verification number.

    Returns an empty text if the person says no. Raises OSError if there is no answer.
    """
    keys = _KeyExchange()
    with socket.create_connection((host, port), QUICK_S) as connection:
        try:
            connection.sendall(f"{_hash_of_key(keys.public)}\n".encode())
            number, cipher = keys.agree(_receive_line(connection))
            sealed = cipher.encrypt(make_printable(name)[:NAME_LENGTH].encode()).decode()
            connection.sendall(f"{keys.public} {sealed}\n".encode())
            show(number)
            return cipher.decrypt(_receive_line(connection, PATIENCE_S + QUICK_S)).decode()
        except ValueError, InvalidToken:
            raise ConnectionError("received an invalid reply to the request to join") from None
