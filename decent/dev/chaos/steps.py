"""Let the workers of a chaos run announce each step, so that faults begin exactly at a step.

Before a worker updates its model, it sends a `StepNotice` to the injector and waits for the answer.
The injector begins the faults of that step, and answers with the `StepCorruption` that the worker
has to do to itself. Both are datagrams on the loopback interface; the port is in the run folder.
"""

import os
import socket
from collections.abc import Callable
from pathlib import Path

import msgspec

from decent.errors import RuntimeFault
from decent.files.writing import read_json, write_stored
from decent.system.sockets import LOOPBACK

FILE = "injector.json"
MAX_BYTES = 512
ANSWER_S = 60.0
"""how long a worker waits for the injector"""


class StepNotice(msgspec.Struct, frozen=True):
    """A worker's message to the fault injector that it is about to take an optimizer step."""

    worker: int
    number: int
    pid: int


class StepCorruption(msgspec.Struct, frozen=True):
    """How a worker must corrupt one optimizer step: a scaled learning rate, or NaN or infinity."""

    factor: float = 1.0
    """multiplies the learning rate"""
    values: str = ""
    """the parameters that are overwritten afterwards, and with what, such as "one nan" """


class StepListener:
    """The UDP socket on which workers announce their steps to the fault injector."""

    def __init__(self, run: Path) -> None:
        self._file = run / FILE
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((LOOPBACK, 0))
        write_stored(self._file, {"port": self._socket.getsockname()[1]})

    def answer(self, on_step: Callable[[StepNotice], StepCorruption], at_most_s: float) -> None:
        """Wait for a worker to announce a step, and reply with what `on_step` returns."""
        self._socket.settimeout(at_most_s)
        try:
            data, sender = self._socket.recvfrom(MAX_BYTES)
            step = msgspec.json.decode(data, type=StepNotice)
        except TimeoutError, msgspec.DecodeError:
            return
        self._socket.sendto(msgspec.json.encode(on_step(step)), sender)

    def close(self) -> None:
        self._file.unlink(missing_ok=True)
        self._socket.close()


def announce_step(run: Path, worker: int, number: int) -> StepCorruption:
    """Announce an optimizer step to the fault injector, and return how to corrupt the step.

    Without an injector nothing is corrupted. Raises RuntimeFault if the injector does not answer.
    """
    try:
        port = read_json(run / FILE)["port"]
    except FileNotFoundError:
        return StepCorruption()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as connection:
        connection.settimeout(ANSWER_S)
        try:
            connection.connect((LOOPBACK, port))
            connection.send(msgspec.json.encode(StepNotice(worker, number, os.getpid())))
            return msgspec.json.decode(connection.recv(MAX_BYTES), type=StepCorruption)
        except OSError as error:
            raise RuntimeFault(f"the fault injector does not answer ({error})") from None
