"""The connection to the `agent` of one host."""

import os
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import msgspec

from decent.errors import RuntimeFault
from decent.inputs.host_list import Host
from decent.launcher import hosts

END_S = 5.0


class HostLost(RuntimeFault):
    """A host cannot go on with the job."""


class RemoteHost:
    """Starts the agent for `job`, and has its methods, for any thread. They raise HostLost."""

    def __init__(self, host: Host, job: str) -> None:
        self.name, self.workers = host
        self.job = job
        their_input, calls = os.pipe()
        answers, their_output = os.pipe()
        self._process = subprocess.Popen(
            hosts.ssh_command(host.name, [f"{__package__}.agent", job]),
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

    def _call(self, method: str, *arguments: object) -> Any:
        """Return the result of a method of `Agent`."""
        try:
            with self._lock:
                self._calls.send_bytes(msgspec.msgpack.encode([method, arguments]))
                result, error = msgspec.msgpack.decode(self._answers.recv_bytes())
        except EOFError, OSError:
            raise HostLost("its connection has ended") from None
        if error:
            raise HostLost(error)
        return result

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._call, method)

    def close(self) -> None:
        """End ssh, and so the agent and its trainings."""
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(END_S)
        self._process.kill()
