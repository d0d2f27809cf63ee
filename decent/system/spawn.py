"""Run a function in a new Python interpreter: the portable way to start a process.

The child reads a port and two secrets from its standard input, and connects twice to its parent on
the loopback interface. Each side shows one secret. The first connection is the channel of the
function. On the second, a byte from the parent acts as Ctrl-C; it closes when the child ends.
"""

import hmac
import json
import os
import secrets
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from decent.errors import RuntimeFault
from decent.system import signals
from decent.system.channel import SocketConnection, wait
from decent.system.sockets import LOOPBACK

PROGRAM = (
    "import json, sys; given = json.loads(sys.stdin.buffer.readline()); "
    "sys.path[:] = given['path']; from decent.system.spawn import run_child; run_child(given)"
)
SECRET_BYTES = 16
START_S = 120.0
"""the timeout for the child to connect"""
SECRET_S = 5.0
"""the timeout for a connection to send its secret"""
LINGER_S = 60.0
"""the timeout for the parent to read the child's last messages"""
FAILED, INTERRUPTED = 1, 130
"""exit codes"""


class SpawnedProcess:
    """A new Python process that calls `main(*arguments, pipe)`. See `children.Child`.

    `variables` are added to its environment. Ctrl-C in the terminal does not reach it. Raises
    RuntimeFault if it does not start.
    `own_group` also gives it a process group, which its own children are in.
    """

    def __init__(
        self,
        main: Callable[..., object],
        arguments: tuple[Any, ...],
        variables: Mapping[str, str],
        own_group: bool,
    ) -> None:
        parent, child = secrets.token_bytes(SECRET_BYTES), secrets.token_bytes(SECRET_BYTES)
        with socket.create_server((LOOPBACK, 0)) as listener:
            given = {
                "path": sys.path,
                "port": listener.getsockname()[1],
                "parent": parent.hex(),
                "child": child.hex(),
            }
            self.process = _start_python({**os.environ, **variables}, own_group)
            assert self.process.stdin is not None
            with suppress(OSError), self.process.stdin as stdin:  # `_accept` notices its end
                stdin.write(json.dumps(given).encode() + b"\n")
            self.pipe = SocketConnection(self._accept(listener, child, parent))
            self.sentinel = self._accept(listener, child, parent)
        with suppress(OSError):  # the caller notices its end
            self.pipe.send((main, arguments))
        self.pid = self.process.pid
        self.join = self.process.wait

    @property
    def exitcode(self) -> int | None:
        """The exit code; None while the process lives."""
        return self.process.poll()

    def _accept(self, listener: socket.socket, expected: bytes, own: bytes) -> socket.socket:
        """Accept connections until one authenticates with the `expected` secret, and return it."""
        end_s = time.perf_counter() + START_S
        while self.process.poll() is None and time.perf_counter() < end_s:
            if wait([listener], 0.1):
                connection, _ = listener.accept()
                if _peer_sends_secret(connection, expected):
                    connection.sendall(own)
                    return connection
                connection.close()
        self.process.kill()
        raise RuntimeFault(
            f"a new process of {sys.executable} has not connected to this one at {LOOPBACK} (exit "
            f"code {self.process.wait()}). Check that no firewall blocks this"
        )

    def interrupt(self) -> None:
        """Let the process act as if Ctrl-C was pressed."""
        with suppress(OSError):
            self.sentinel.send(b"!")


def _start_python(environment: dict[str, str], own_group: bool) -> subprocess.Popen[bytes]:
    python = sys.executable
    options: dict[str, Any] = {"process_group": 0} if own_group else {}
    if sys.platform == "win32":
        # The python.exe of a virtual environment only starts the real one, as another process.
        environment["__PYVENV_LAUNCHER__"] = python
        python = getattr(sys, "_base_executable", python)
        options = {"creationflags": subprocess.CREATE_NO_WINDOW, "stdout": 1, "stderr": 2}
    command = [python, "-P", "-c", PROGRAM]
    return subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, **options)


def _peer_sends_secret(connection: socket.socket, secret: bytes) -> bool:
    """Return whether the other end sends this secret."""
    shown = b""
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while len(shown) < len(secret) and wait([connection], SECRET_S):
            more = connection.recv(len(secret) - len(shown))
            if not more:
                break
            shown += more
    return hmac.compare_digest(shown, secret)


# in the child


def run_child(given: dict[str, Any]) -> NoReturn:
    """Connect to the parent, call the function that it sends, and end this process."""
    connection, control = _connect_to_parent(given), _connect_to_parent(given)
    threading.Thread(target=_listen_for_interrupts, args=(control,), daemon=True).start()
    code = _call_main(SocketConnection(connection.dup()))
    signals.ignore()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    # A process that ends resets its connections, and the parent would lose what it has not read.
    with suppress(OSError):
        connection.shutdown(socket.SHUT_WR)
        while wait([connection], LINGER_S) and connection.recv(1 << 16):
            pass
    os._exit(code)


def _connect_to_parent(given: dict[str, Any]) -> socket.socket:
    connection = socket.create_connection((LOOPBACK, given["port"]))
    connection.sendall(bytes.fromhex(given["child"]))
    wait([connection], START_S)
    if not _peer_sends_secret(connection, bytes.fromhex(given["parent"])):
        os._exit(FAILED)
    return connection


def _listen_for_interrupts(control: socket.socket) -> None:
    with suppress(OSError):
        while wait([control]) and control.recv(1):
            signals.interrupt_self()


def _call_main(channel: SocketConnection) -> int:
    """Call the parent's function, and return the exit code."""
    try:
        main, arguments = channel.recv()
        main(*arguments, channel)
    except KeyboardInterrupt:
        return INTERRUPTED
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            return end.code or 0
        print(end.code, file=sys.stderr)
        return FAILED
    except BaseException:
        traceback.print_exc()
        return FAILED
    return 0
