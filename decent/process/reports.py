"""How the process of a worker talks to its supervisor."""

import os
from collections.abc import Callable
from dataclasses import replace
from multiprocessing.connection import Connection

from decent.errors import RuntimeFault
from decent.files.records import WorkerStatus
from decent.runtime.world import World
from decent.system.channel import can_send_without_blocking

SUPERVISOR_ENDED = "the launcher has ended, so this worker stops too"
IMPORTANT = {"result", "error"}
"""keys of a status that has to arrive, even if the supervisor does not read now"""
AWAITED = "ready"
"""a state that has to arrive too: the supervisor lets a worker begin only after it"""
START_POLL_S = 0.005


def with_supervisor_pipe(here: World, pipe: Connection) -> World:
    """Return a copy of the `World` that reports to the supervisor over `pipe`."""
    pid = os.getpid()

    def report(status: WorkerStatus) -> None:
        if os.getpid() != pid:
            return  # a process that the script has forked
        try:
            send_status(pipe, status)
        except OSError:
            raise RuntimeFault(SUPERVISOR_ENDED) from None

    def wait_for_start(meanwhile: Callable[[], object]) -> None:
        try:
            while not pipe.poll(START_POLL_S):
                meanwhile()
            pipe.recv()
        except EOFError, OSError:
            raise RuntimeFault(SUPERVISOR_ENDED) from None

    return replace(here, report=report, wait_for_start=wait_for_start)


def send_status(pipe: Connection, status: WorkerStatus) -> None:
    """Send a status to the supervisor. If the pipe is full, drop it unless it is important.

    The supervisor does not read while it is suspended or starts further workers.
    """
    important = IMPORTANT & status.keys() or status.get("state") == AWAITED
    if important or can_send_without_blocking(pipe):
        pipe.send(status)
