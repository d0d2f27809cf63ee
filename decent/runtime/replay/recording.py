"""A communicator that also records all its input, so that `replay` can repeat what it did.

`communicator_main` runs it if `runtime.record` is true. `workers/<id>/tape.jsonl` has a
line for each event, a list that begins with the kind of the event:

    format, version, n                        the version of decent, and the format of this file
    limits, values    those in `RECORDED_LIMITS`, as this run has them
    epoch, n, steps   of this process; steps that were done before it started
    s, seconds        the clock was read
    steps, n, s       training has done n steps, the last at s
    word, bytes       a message of the training process
    in, peer, mark    a packet has arrived (see `frames.fingerprint`)
    found, peer, what, why, seconds           news about a peer (see `connections.ConnectionEvent`)
    out, peer, mark, what, exchange, chunk    a packet was sent
    stop, why         the end

The content of packets and the results of jobs are not recorded: the replay produces them again.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from decent.compat.tape import check_version, header
from decent.errors import ConfigError, DamagedFile
from decent.files import digests
from decent.files.run_folder import RunFolder
from decent.runtime.communicator.communicator import Communicator
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.communicator.network import WorkerSockets
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.worker import Packet
from decent.worker.wire import frames

Line = list[Any]
RECORDED_LIMITS = {"stall_s": float}
"""the fields of `worker.Limits` that a replay does not take from the configuration, with types"""
DESCRIPTIONS = {
    "limits": "says its limits",
    "epoch": "starts",
    "s": "reads the clock",
    "steps": "asks how many steps are done",
    "word": "receives a message of the training process",
    "in": "receives a packet",
    "found": "finds out something about a peer",
    "out": "sends a packet",
    "stop": "ends",
}


def describe_event(line: Line) -> str:
    """Describe a recorded event for an error message, such as "reads the clock"."""
    if line[0] != "out" or len(line) == 1:
        return DESCRIPTIONS[line[0]]
    _, peer, _, what, exchange, chunk = line
    details = []
    if exchange is not None:
        details.append(f"exchange {exchange}")
    if chunk is not None:
        details.append(f"chunk {chunk}")
    text = f"sends worker {peer} a {what}"
    return f"{text} ({', '.join(details)})" if details else text


def sent_packet_entry(packet: Packet) -> Line:
    """Return the entry that a recording has for sending `packet`."""
    message = packet.message
    exchange = getattr(message, "seq", None)
    chunk = getattr(message, "chunk", None)
    what = message.kind
    return ["out", message.dst, frames.fingerprint(packet), what, exchange, chunk]


def same_message(line: Line, recorded: Line) -> bool:
    """Return whether two recorded events describe the same message, ignoring its fingerprint."""
    return line[:2] == recorded[:2] and line[3:] == recorded[3:]


def check_versions(run: Path) -> None:
    """Raise ConfigError if another version of decent has recorded a worker of `run`."""
    for worker in RunFolder(run).existing_workers():
        if not worker.tape.exists():
            continue
        digests.check_digest(worker.tape)
        with worker.tape.open("rb") as lines, DamagedFile.about(f"{worker.tape}, line 1"):
            first_line = _read_line(lines)
        if first_line != ["cut"]:  # the replay explains an empty recording
            check_version(first_line, worker.tape)


def _read_line(lines: BinaryIO) -> Line:
    """Return the next line of a recording, or ["cut"] after the last one."""
    return msgspec.json.decode(lines.readline() or b'["cut"]', type=Line)


class RecordedCommunicator(Communicator):
    """A communicator that records each input and each packet that it sends, for a replay."""

    def _connected(self) -> tuple[WorkerSockets, int]:
        network, epoch = super()._connected()
        self.records.tape(header())
        limits = self.spec.settings.limits
        self.records.tape(["limits", {name: getattr(limits, name) for name in RECORDED_LIMITS}])
        self.records.tape(["epoch", epoch, self.shared.steps])
        return network, epoch

    def now(self) -> float:
        now_s = super().now()
        self.records.tape(["s", now_s])
        return now_s

    def _steps_done(self) -> tuple[int, float]:
        steps, at_s = super()._steps_done()
        self.records.tape(["steps", steps, at_s])
        return steps, at_s

    def _messages(self) -> Iterator[bytes]:
        for message in super()._messages():
            self.records.tape(["word", message])
            yield message

    def _received_packets(self) -> Iterator[Packet]:
        for packet in super()._received_packets():
            self.records.tape(["in", packet.message.src, frames.fingerprint(packet)])
            yield packet

    def _connection_events(self) -> list[ConnectionEvent]:
        findings = super()._connection_events()
        for finding in findings:
            self.records.tape(["found", *finding])
        return findings

    def _send_packets(self) -> None:
        for packet in self.worker.outbox:
            self.records.tape(sent_packet_entry(packet))
        super()._send_packets()

    def stop(self, reason: str) -> None:
        self.records.tape(["stop", reason])
        super().stop(reason)


class RecordingReader:
    """Reads the recording of a worker line by line. `next` is the next line, `count` its number."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.count = 0
        if not self.path.exists():
            raise ConfigError(
                f"{self.path} does not exist: this run was not recorded, or has only one worker",
                remedy="launch a run of several workers with --record",
            )
        digests.check_digest(self.path)
        self._lines = self.path.open("rb")
        self.next: Line = []
        self.advance()
        self.advance()  # past the header, which `check_versions` reads
        self._limits: dict[str, Any] = {}
        if self.next[0] == "limits":
            with DamagedFile.about(f"{self.path}, line {self.count}"):
                for name, kind in RECORDED_LIMITS.items():
                    self._limits[name] = msgspec.convert(self.next[1][name], kind)
            self.advance()

    def as_recorded(self, spec: CommunicatorSpec) -> CommunicatorSpec:
        """Return the worker settings `spec` with the recorded limits."""
        limits = replace(spec.settings.limits, **self._limits)
        return replace(spec, settings=replace(spec.settings, limits=limits))

    def advance(self) -> None:
        """Read the next line. After the last one, `next` is ["cut"]."""
        self.count += 1
        with DamagedFile.about(f"{self.path}, line {self.count}"):
            self.next = _read_line(self._lines)
