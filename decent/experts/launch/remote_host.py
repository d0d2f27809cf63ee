"""The connection to the `agent` of one host."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, cast

import msgspec

from decent.errors import RuntimeFault
from decent.inputs.host_list import Host
from decent.inputs.trust import TRUSTED
from decent.launcher import hosts

END_S = 5.0


class HostLost(RuntimeFault):
    """A host cannot go on with the job."""


class RemoteHost:
    """Starts the agent for `job`, and calls it from any thread. Its methods raise HostLost."""

    def __init__(self, host: Host, job: str) -> None:
        self.name, self.workers = host
        variables = [f"{key}={os.environ.get(key, '')}" for key in ("PYTHONPATH", TRUSTED)]
        command = ["env", *variables, sys.executable, "-m", f"{__package__}.agent", job]
        their_input, calls = os.pipe()
        answers, their_output = os.pipe()
        self._process = subprocess.Popen(
            hosts.ssh_command(host.name, command),
            stdin=their_input,
            stdout=their_output,
            start_new_session=True,
        )
        os.close(their_input)
        os.close(their_output)
        self._calls = Connection(calls, readable=False)
        self._answers = Connection(answers, writable=False)
        self._lock = threading.Lock()

    def wait_for_agent(self) -> None:
        """Skip what the login shell prints."""
        with open(self._answers.fileno(), "rb", buffering=0, closefd=False) as lines:
            if not any(line.strip().endswith(hosts.BEGINNING.encode()) for line in lines):
                raise HostLost(f"ssh cannot start decent there with {sys.executable}")

    def call(self, method: str, *arguments: object) -> Any:
        """Return the result of a method of `Agent`."""
        try:
            with self._lock:
                self._calls.send_bytes(msgspec.msgpack.encode([method, arguments]))
                result, error = msgspec.msgpack.decode(self._answers.recv_bytes())
        except (EOFError, OSError):
            raise HostLost("its connection has ended") from None
        if error:
            raise HostLost(error)
        return result

    def digests(self, below: str) -> dict[str, str]:
        return dict(self.call("digests", below))

    def read(self, name: str, offset: int) -> bytes | None:
        return cast(bytes | None, self.call("read", name, offset))

    def write(self, name: str, offset: int, data: bytes) -> None:
        self.call("write", name, offset, data)

    def remove(self, name: str) -> None:
        self.call("remove", name)

    def close(self) -> None:
        """End ssh, and so the agent and its trainings."""
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(END_S)
        self._process.kill()
