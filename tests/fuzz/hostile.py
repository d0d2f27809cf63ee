"""Valid but hostile packets: any sender, epoch, exchange, chunk, coefficients and payload.

A `Liar` sends as one worker of the run, as a process with its key can. A stranger sends as a worker
that is not in the run, or not a neighbour. Half of the fields are plausible, so that packets pass
the first checks.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np
from msgspec import UNSET

from decent.worker import Packet, Worker
from decent.worker.wire import messages as m

HUGE = [2**31, 2**32, 2**53 - 1]
UNKNOWN = tuple(range(10_000, 15_000))
"""workers that do not exist"""
KINDS = tuple(m.message_classes())
WAVES = tuple(kind for kind in KINDS if issubclass(kind, m.ReduceMessage))
EXCHANGES = tuple(kind for kind in KINDS if issubclass(kind, m.ExchangeMessage))
ANSWERS = ("Reply", "Decline")
REALS = [0.0, 0.5, -0.5, 1.0, 1e-300, 1e300, -1e300]
WORDS = ["", "merging", "both ends started at once", "the difference is not finite", "x" * 9000]


@dataclass
class Liar:
    """Makes packets for `victim` in the name of worker `src`. `tame`: of the values that are mixed
    in, none is large enough to drown the others; else there are all kinds."""

    src: int
    victim: Worker
    random: Random
    tame: bool = False

    def packet(self, *kinds: type[m.Message]) -> Packet:
        """Return a packet of one of these kinds, or of any kind."""
        kind = self.random.choice(kinds or KINDS)
        return self.sign(kind, **(self.greeting() if kind is m.Hello else {}))

    def sign(self, kind: type[m.Message], **given: Any) -> Packet:
        """Return a packet of this kind with the given fields; the others are drawn."""
        chunk, payload = self.chunk(), None
        if issubclass(kind, m.WithPayload):
            payload = self.coded(chunk) if issubclass(kind, m.Coded) else self.whole()
        fields = {
            name: given[name] if name in given else self.field(name, kind, chunk, payload)
            for name in kind.__struct_fields__
        }
        if payload is None:
            return Packet(kind(**fields))
        right = self.random.random() < 0.95
        check = m.checksum(payload) if right else self.random.getrandbits(64)
        return Packet(kind(**fields), payload, check)

    def field(self, name: str, kind: type[m.Message], chunk: int, payload: Any) -> Any:
        match name:
            case "src":
                return self.src
            case "dst":
                return self.victim.me
            case "seq":
                return self.seq(kind.__name__ not in ANSWERS)
            case "chunk":
                return chunk
            case "settled":
                return self.random.choice([0, 0, chunk, *HUGE])
            case "asked_s":
                return self.random.choice([0.0, 1.0, -1e300, 1e300])
            case "answer":
                return self.random.random() < 0.5
            case "cut" | "steps":
                return self.random.choice([0, 0, 0, 1, *HUGE])
            case "of":
                return self.dead()
            case "round" | "reference":
                return self.random.choice([0, 0, 0, 1, *HUGE])
            case "weight":
                return self.random.choice([0.0, 1.0, 1e-320, 1e300])
            case "reason":
                return self.random.choice(WORDS)
        return getattr(self, name)()

    def greeting(self) -> dict[str, Any]:
        """Return the fields of a Hello. They are valid in half of the cases."""
        identity = dict(self.victim.identity)
        if self.random.random() < 0.2:
            name = self.random.choice([*identity])
            identity[name] = self.random.choice(["x", *HUGE])
        asked_s = self.random.choice([0.0, 1e300, -1e300, 5.0])
        to_epoch = self.random.choice([-1, self.to_epoch()])
        answer = self.random.random() < 0.5
        return {"identity": identity, "answer": answer, "asked_s": asked_s, "to_epoch": to_epoch}

    # parts

    def epoch(self) -> int:
        peer = self.victim.peers.get(self.src)
        known = peer.epoch if peer is not None else 0
        return self._near(max(0, known), 0.9)

    def to_epoch(self) -> int:
        return self._near(self.victim.context.epoch, 0.95)

    def seq(self, mine: bool) -> int:
        """Return the number of an exchange that the liar or the victim has started."""
        peer = self.victim.peers.get(self.src)
        known = 0 if peer is None else peer.answers.seq if mine else peer.seq - 1
        next_ = min(known + self.random.choice([0, 0, 1]), HUGE[-1])
        return self._near(max(0, next_), 0.98)

    def chunk(self) -> int:
        return self._near(self.random.randrange(self.victim.slots.chunks), 0.95)

    def dead(self) -> tuple[int, ...]:
        """Return any set of dead workers. From a worker of the run, it must not have the receivers,
        which would believe it."""
        n = self.victim.topology.n
        some = [each for each in range(n) if self.random.random() < 0.2]
        unknown = UNKNOWN[: self.random.choice([0] * 20 + [1, 1, len(UNKNOWN)])]
        believed = self.src < n and self.src != self.victim.me
        return tuple(each for each in some if not believed or each == self.src) + unknown

    def reports(self) -> Any:
        """Return any reports, also of workers that do not exist, or none."""
        count = self.random.choice([0, 0, 1, 3, m.MAX_REPORTS])
        return tuple(self._report() for _ in range(count)) or UNSET

    def _report(self) -> m.Report:
        sizes = [0.0, 1e-320, 1.0, 1e300]
        counts = [0, 1, 20, *HUGE]
        choice = self.random.choice
        return m.Report(
            worker=choice([self.src, *UNKNOWN[:3]]),
            step=choice(counts),
            change=choice(sizes),
            usual=choice(sizes),
            degree=choice([*m.Degree]),
            written=choice([False, True]),
            delayed=choice([False, True]),
            means=choice([None, *counts]),
            held_at=choice([None, *counts]),
            unshared=choice(counts),
        )

    def verdict(self) -> Any:
        """Return any verdict, or none."""
        if self.random.random() < 0.7:
            return UNSET
        workers = (self.dead()[:10] for _ in range(4))
        return m.Verdict(*workers, plain=self.random.random() < 0.5)

    def mix(self) -> tuple[float, ...]:
        right = tuple(map(float, self.victim.slots.system.mix))
        if self.tame or self.random.random() < 0.5:
            return right
        count = self.random.choice([len(right), len(right), 0, len(right) + 1, m.SLOTS])
        return tuple(self.random.choice(REALS) for _ in range(count))

    def coded(self, chunk: int) -> np.ndarray[Any, Any]:
        """Return a chunk as a codec may have encoded it, or any bytes."""
        slots, draw = self.victim.slots, self.random.random()
        span = slots.span(min(chunk, slots.chunks - 1))
        values = self.values(span.stop - span.start)
        if draw < 0.6:
            codec, agreed = self.victim.exchanges.mixing.codec, np.zeros_like(values)
            return codec.encode_request(values, agreed if draw < 0.3 else None).payload
        size = values.nbytes if draw < 0.8 else self.random.randint(1, values.nbytes)
        size += values.nbytes if self.tame else 0  # as values they might be anything
        return np.frombuffer(self.random.randbytes(size), np.uint8)

    def values(self, size: int) -> np.ndarray[Any, Any]:
        dtype = self.victim.slots.array.dtype
        values = np.array([self.random.gauss(0, 1) for _ in range(size)]).astype(dtype)
        if not self.tame and self.random.random() < 0.3:
            with np.errstate(over="ignore"):
                values[self.random.randrange(size)] = self.random.choice(
                    [np.nan, np.inf, -np.inf, 1e15, -1e-40, np.finfo(dtype).max]
                )
        return values

    def whole(self) -> np.ndarray[Any, Any]:
        """A payload of the merge."""
        slots = self.victim.slots
        return self.values(self.random.randint(1, min(slots.chunk, slots.values)))

    def _near(self, value: int, share: float) -> int:
        if self.random.random() < share:
            return value
        return self.random.choice([0, min(value + 1, HUGE[-1]), max(0, value - 1), *HUGE])
