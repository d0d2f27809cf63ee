"""Starts a worker's communicator process, and exchanges messages with it.

The worker's `CommunicatorSpec` is sent to it as a pickle (classes of a user's script, such as a
schedule, by value). That is safe, as the channel connects a process to its own child and carries
nothing from the network. All further messages are `commands` and `answers`.
"""

import math
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle
import msgspec
import numpy as np

from decent import errors
from decent.dynamics import Dynamics, system_on
from decent.errors import CommunicatorError, DecentError
from decent.runtime.shared import answers, commands
from decent.runtime.shared.answers import CommunicatorAnswer
from decent.runtime.shared.commands import Command
from decent.runtime.shared.network_model import Network
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.shared.waiting import Reminder, describe_wait
from decent.schedule import Schedule
from decent.system import helper
from decent.system.channel import can_send_without_blocking
from decent.system.fork_server import socket_folder
from decent.system.locks import FamilyLock
from decent.topology import Topology
from decent.worker import CheckpointSpan, RunSettings
from decent.worker.ledger.probes import Mode, audited_chunks

POLL_S = 0.2
WAITING: dict[type[CommunicatorAnswer], str] = {
    answers.CommunicatorReady: "start",
    answers.OwnModelFixed: "finish training",
    answers.MeanTaken: "merge",
    answers.ReceivedParcels: "exchange",
}
"""what the other workers are expected to do, by the answer that is awaited"""
AFTER_JOBS = (
    *(answers.CommunicatorReady, answers.Checkpoint, answers.Left, answers.OwnModelFixed),
    *(answers.CommonSpan, answers.CommonModelHeld, answers.Restored),
)
"""These answers may need jobs. They are awaited only between two steps, where jobs can run."""
JOB_POLL_S = 0.001, 0.02
"""the shortest and the longest time between two looks for such jobs"""
STILL_S = 10.0
"""added to `dead_s`: how long a communicator may make no progress while training does"""
END_S = 60.0
"""how long a communicator may take to write its files and end"""
MAIN = "decent.process.communicator_main:main"


def _plain_number(number: Any) -> Any:
    return number.item() if isinstance(number, np.generic) else float(number)


encode = msgspec.msgpack.Encoder(enc_hook=_plain_number).encode


@dataclass(frozen=True)
class CommunicatorSpec:
    """The configuration of a communicator process: worker id, topology, schedule and settings."""

    me: int
    topology: Topology
    dynamics: Dynamics
    schedule: Schedule
    settings: RunSettings
    values: int  # in the model
    dtype: str
    origin_s: float  # monotonic time at which the trace begins
    folder: str  # of the run
    address: str  # to listen on
    announced: str = ""  # HOST or HOST:PORT at which other networks reach this worker
    phase: int = 1  # which training of the script this is
    weight: float = 1.0  # in means over all workers before the merge
    shared_memory: bool = True  # for payloads to workers of this machine
    encrypt: bool = False
    key_file: str | None = None  # of its secret key; None: it makes a new pair
    ledger: Mode = False
    trace: bool = True
    record: bool = False  # for `decent dev replay`
    span: CheckpointSpan | None = None  # the checkpoint to resume from
    rejoins: bool = False  # was restarted while the others run
    adopts: bool | None = False  # begins with a neighbour's parameters; None: see `BeginTraining`
    here: tuple[int, ...] = ()  # workers of this machine; empty: all are
    returns: bool = False  # is restarted if it dies, so its peers are not told
    copy_share: float = 0.02  # of training's time, for copies of whole chunks (see `host_copy`)
    links: Network | None = None  # that delay the messages of a simulated script

    @property
    def audited_chunks(self) -> tuple[int, ...] | None:
        """The indices of the parameter chunks that the audit ledger tracks; None without one."""
        return audited_chunks(
            self.ledger, self.settings.seed, self.values, self.settings.limits.chunk
        )

    @property
    def places(self) -> int:
        """How many worker numbers the run has."""
        return max(self.topology.n, self.settings.places if self.settings.heals else 0)

    def shared_state(self, fd: int | None = None) -> SharedState:
        """Allocate the memory that training and communicator share, or map it from `fd`."""
        slots = len(system_on(self.dynamics, self.topology).slots)
        neighbours = [each for each in range(self.places) if each != self.me]
        chunk = self.settings.limits.chunk
        return SharedState(slots, self.values, self.dtype, fd, neighbours, chunk)


class CommunicatorProcess:
    """The training process's handle to its communicator process.

    `meanwhile` is called repeatedly while this process waits for a message; it may itself wait for
    something else. The communicator holds the `lock` too, until it ends.
    """

    def __init__(
        self,
        spec: CommunicatorSpec,
        state: SharedState,
        meanwhile: Callable[[], None],
        lock: FamilyLock | None = None,
    ) -> None:
        self.run_jobs: Callable[[], bool] = lambda: False
        """runs the jobs that have come, and returns whether there were any"""
        self._sending = threading.Lock()
        self._me = spec.me
        self._state = state
        self._meanwhile = meanwhile
        self._unread: list[CommunicatorAnswer] = []  # those that came while we waited for another
        self._patience_s = spec.settings.limits.dead_s + STILL_S
        self._pulse = 0
        self._still_s = 0.0
        self._checked_s = time.perf_counter()
        self._process, self._channel = start(spec, state.fd, lock)
        self.pid = self._process.pid

    def send(self, command: Command) -> None:
        """Send a command. Raises the communicator's error if it has ended."""
        if not self.send_unless_ended(command):
            self.wait_for(answers.Failure)

    def send_unless_ended(self, command: Command) -> bool:
        """Send a command from any thread. Return False if the communicator has ended."""
        try:
            with self._sending:
                self._channel.send_bytes(encode(command))
        except OSError:
            return False
        return True

    def wake(self) -> None:
        """Wake the communicator after a step that it waits for. A full channel wakes it anyway."""
        self.try_send(commands.Wake())

    def try_send(self, command: Command) -> bool:
        """Send a short command, unless that would have to wait. Return whether it was sent."""
        if not self._channel.closed and not can_send_without_blocking(self._channel):
            return False
        self.send(command)
        return True

    def ask[A: CommunicatorAnswer](
        self, command: Command, kind: type[A], patience_s: float = math.inf
    ) -> A:
        """Send a command, and wait for its answer of this `kind`."""
        self.send(command)
        return self.wait_for(kind, patience_s)

    def receive_message[A: CommunicatorAnswer](
        self, kind: type[A], wait_s: float = 0.0
    ) -> A | None:
        """Return the next answer of this `kind`, or None if it does not come in this time."""
        while True:
            for position, answer in enumerate(self._unread):
                if isinstance(answer, kind):
                    del self._unread[position]
                    return answer
            if not self._channel.closed and not self._channel.poll(wait_s):
                return None
            answer = self._read_answer()
            if isinstance(answer, answers.Failure):
                raise as_error(answer.kind, answer.text)
            self._unread.append(answer)

    def wait_for[A: CommunicatorAnswer](self, kind: type[A], patience_s: float = math.inf) -> A:
        """Return the next answer of this `kind`. Raises the communicator's error if it fails."""
        start_s = time.perf_counter()
        reminder = Reminder(self._me)
        while True:
            answer, has_run = self._receive_while_running_jobs(kind)
            if has_run and kind is answers.Checkpoint:
                start_s = time.perf_counter()
            if answer is not None:
                return answer
            if time.perf_counter() > start_s + patience_s:
                raise CommunicatorError(
                    f"the communicator process has not answered ({kind.__name__}) for "
                    f"{patience_s:.0f} s"
                )
            reminder.remind(self._describe_wait(kind))
            self._check_pulse()
            self._meanwhile()

    def _receive_while_running_jobs[A: CommunicatorAnswer](
        self, kind: type[A]
    ) -> tuple[A | None, bool]:
        """Wait for an answer for `POLL_S`. Return it or None, and whether any job has run."""
        shortest_s, longest_s = JOB_POLL_S
        until_s = time.perf_counter() + POLL_S
        has_run = False
        wait_s = 0.0
        while (answer := self.receive_message(kind, wait_s)) is None:
            if (kind in AFTER_JOBS or self._state.awaits_jobs) and self.run_jobs():
                has_run = True
                wait_s = 0.0
            else:
                wait_s = min(longest_s, max(shortest_s, 1.2 * wait_s))
            if time.perf_counter() > until_s:
                break
        return answer, has_run

    def _describe_wait(self, kind: type[CommunicatorAnswer]) -> str:
        if kind not in WAITING:
            return f"waiting for its communicator process {self.pid}"
        is_merging = kind in (answers.OwnModelFixed, answers.MeanTaken)
        unfinished = self._state.unfinished_s() if is_merging else {}
        return describe_wait(unfinished) or f"waiting for the other workers to {WAITING[kind]}"

    def check(self) -> None:
        """Raise an error if the communicator has ended or makes no progress."""
        if self._process.poll() is not None:
            self.wait_for(answers.Failure)  # its own, or that it has left none
        self.receive_message(answers.Failure)  # a spawned process ends only after that was read
        self._check_pulse()

    def _check_pulse(self) -> None:
        """Kill a communicator that was suspended or hangs, as we would wait for it for ever. Time
        in which this process was suspended as well counts as one second."""
        now_s = time.perf_counter()
        self._still_s += min(now_s - self._checked_s, 1.0)
        self._checked_s = now_s
        pulse = self._state.pulse
        if pulse != self._pulse or not pulse:  # it makes progress, or has not begun
            self._pulse = pulse
            self._still_s = 0.0
        if self._still_s > self._patience_s:
            self._process.kill()
            raise CommunicatorError(
                f"the communicator process {self.pid} made no progress for "
                f"{self._patience_s:.0f} s and was killed: it was suspended, or hung"
            )

    def close(self) -> dict[str, Any]:
        """End the communicator. Return its statistics; they are empty if it has failed before."""
        self._meanwhile = lambda: None
        stats: dict[str, Any] = {}
        try:
            if self.send_unless_ended(commands.CloseCommunicator()):
                stats = self.wait_for(answers.FinalStats).stats
        except OSError, DecentError:
            pass
        self._channel.close()
        try:
            self._process.wait(END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
        return stats

    def _read_answer(self) -> CommunicatorAnswer:
        try:
            return answers.decode(self._channel.recv_bytes())
        except EOFError, OSError:
            self._channel.close()
            code = self._process.wait()
            raise CommunicatorError(
                f"the communicator process ended with code {code}; see log.txt"
            ) from None


def start(
    spec: CommunicatorSpec, state_fd: int, lock: FamilyLock | None = None
) -> tuple[helper.Process, Connection]:
    """Start a worker's communicator process, and return it with the connection to it.

    `state_fd` is the descriptor of the shared memory. The process also holds `lock` until it ends.
    """
    process, connection = helper.start(MAIN, state_fd, lock)
    for name, module in list(sys.modules.items()):
        if name.startswith("decent_plugin_"):  # was loaded from a file, so it cannot be imported
            cloudpickle.register_pickle_by_value(module)
    environment = {**os.environ, "TMPDIR": socket_folder()}
    connection.send_bytes(cloudpickle.dumps((environment, sys.path)))
    connection.send_bytes(cloudpickle.dumps(spec))
    return process, connection


def receive_spec(connection: Connection) -> CommunicatorSpec:
    """Receive the communicator's configuration; adopt the sender's environment and `sys.path`."""
    environment, sys.path[:] = cloudpickle.loads(connection.recv_bytes())
    os.environ.clear()
    os.environ.update(environment)
    spec: CommunicatorSpec = cloudpickle.loads(connection.recv_bytes())
    return spec


def as_error(kind: str, text: str) -> DecentError:
    found = getattr(errors, kind, None)
    if isinstance(found, type) and issubclass(found, DecentError):
        return found(text)
    return CommunicatorError(f"the communicator process failed with {kind}: {text}")
