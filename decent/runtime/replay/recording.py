"""A communicator that also records all its input, so that `replay` can repeat what it did.

`communicator_main` runs it if `runtime.record` is true. `workers/<id>/tape.jsonl` has a
line for each event, a list that begins with the kind of the event:

    format, n         the format of this file (see `compat.tape`)
    limits, values    those in `EARLIER_LIMITS`, as this run has them
    epoch, n, steps   of this process; steps that were done before it started
    s, seconds        the clock was read
    steps, n, s       training has done n steps, the last at s
    word, bytes       a message of the training process
    turn, n           the shared state was locked, after training had locked it n times
    busy              the shared state could not be locked
    in, peer, mark    a packet has arrived (see `frames.fingerprint`)
    found, peer, what, why, seconds           news about a peer (see `connections.ConnectionEvent`)
    out, peer, mark, what, exchange, chunk    a packet was sent
    stop, why         the end

The content of packets is not recorded: the replay of their senders produces it again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from decent import compat
from decent.compat.tape import earlier_protocol, is_header
from decent.errors import ConfigError, DamagedFile
from decent.files import digests
from decent.files.journal import Journal
from decent.runtime.communicator.communicator import Communicator
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.communicator.network import Network
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.locks import ChunkLock
from decent.runtime.shared.shared_state import SharedState
from decent.worker import Packet
from decent.worker.costs import Costs
from decent.worker.deferred import ParametersLocked
from decent.worker.wire import frames

Line = list[Any]
EARLIER_LIMITS: dict[str, Any] = {
    "stall_s": 3.0,
    "waits_before_training": False,
    "costs": Costs(),
}
"""values of `worker.Limits` and of its rules for recordings that have no line about them"""
DESCRIPTIONS = {
    "limits": "says its limits",
    "epoch": "starts",
    "s": "reads the clock",
    "steps": "asks how many steps are done",
    "word": "receives a message of the training process",
    "turn": "locks the parameters",
    "busy": "waits for the parameters",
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


def _with_fields(value: Any, fields: Mapping[str, tuple[str, ...]]) -> Any:
    """Return `value` as it is sent if each struct in it has only the `fields` of its class."""
    if isinstance(value, tuple):
        return tuple(_with_fields(each, fields) for each in value)
    if not isinstance(value, msgspec.Struct):
        return value
    names = fields[type(value).__name__]
    if value.__struct_config__.array_like:
        return [_with_fields(getattr(value, name), fields) for name in names]
    return {name: each for name, each in msgspec.to_builtins(value).items() if name in names}


class RecordedCommunicator(Communicator):
    """A communicator that records each input and each packet that it sends, for a replay."""

    def _connected(self) -> tuple[Network, ChunkLock, int]:
        network, _, epoch = super()._connected()
        self.records.tape([compat.KEY, compat.FORMAT])
        limits = self.spec.settings.limits
        values = vars(limits) | limits.rules._asdict()
        self.records.tape(["limits", {name: values[name] for name in EARLIER_LIMITS}])
        self.records.tape(["epoch", epoch, self.shared.steps])
        return network, RecordedLock(self.shared, self.records.tape), epoch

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
        self._protocol = earlier_protocol(self.next, self.path)
        if is_header(self.next):
            self.advance()
        self._limits = EARLIER_LIMITS
        if self.next[0] == "limits":
            with DamagedFile.about(f"{self.path}, line {self.count}"):
                self._limits = {k: self.next[1].get(k, old) for k, old in EARLIER_LIMITS.items()}
                self._limits["costs"] = msgspec.convert(self._limits["costs"], Costs)
            self.advance()

    @property
    def has_earlier_protocol(self) -> bool:
        return self._protocol is not None

    @property
    def has_earlier_step_sizes(self) -> bool:
        return self._protocol is not None and self._protocol.has_earlier_step_sizes

    def as_recorded(self, spec: CommunicatorSpec) -> CommunicatorSpec:
        """Return the worker settings `spec`, adapted to the recording's protocol version."""
        dynamics = spec.dynamics
        limits = spec.settings.limits
        if self._protocol is not None:
            dynamics = self._protocol.dynamics(dynamics)
            limits = replace(limits, rules=self._protocol.rules, **self._protocol.limits)
        recorded = dict(self._limits)
        rules = limits.rules._replace(waits_before_training=recorded.pop("waits_before_training"))
        limits = replace(limits, rules=rules, **recorded)
        return replace(spec, settings=replace(spec.settings, limits=limits), dynamics=dynamics)

    def entry_for_packet(self, packet: Packet) -> Line:
        """Return the entry for sending `packet`, as the recording's protocol version writes it."""
        line = sent_packet_entry(packet)
        if self._protocol is None:
            return line
        if packet.payload is None:
            return self.next if same_message(line, self.next) else line
        fields = self._protocol.fields[packet.message.kind]
        nested = self._protocol.nested_fields
        values = {name: _with_fields(getattr(packet.message, name), nested) for name in fields}
        earlier = packet._replace(message=msgspec.structs.replace(packet.message, **values))
        line[2] = frames.earlier_fingerprint(earlier, self._protocol.version, fields)
        return line

    def advance(self) -> None:
        """Read the next line. After the last one, `next` is ["cut"]."""
        self.count += 1
        with DamagedFile.about(f"{self.path}, line {self.count}"):
            self.next = msgspec.json.decode(self._lines.readline() or b'["cut"]', type=Line)


class RecordedLock(ChunkLock):
    """A lock on the shared memory that records each attempt to acquire it, for a replay."""

    def __init__(self, shared: SharedState, tape: Journal) -> None:
        super().__init__(shared.fd)
        self._shared = shared
        self._tape = tape

    def __enter__(self) -> None:
        held_already = self._depth > 0
        try:
            super().__enter__()
        except ParametersLocked:
            self._tape(["busy"])
            raise
        if not held_already:
            self._tape(["turn", self._shared.turns])
