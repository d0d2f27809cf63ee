"""Valid but hostile packets: any sender, epoch, exchange, chunk, coefficients and payload.

A `Liar` sends as one worker of the run, as a process with its key can. A stranger sends as a worker
that is not in the run, or not a neighbour. Half of the fields are plausible, so that packets pass
the first checks.
"""

from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np
from msgspec import UNSET

from decent.worker import Packet, Worker
from decent.worker.codes import dense, sparse
from decent.worker.codes.vectors import sample_positions
from decent.worker.continuous.means import ContinuousMeans
from decent.worker.gossip.edge import EdgeModel
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.jobs import SAMPLED_INTEGERS
from decent.worker.means.meetings import FIRST_MEETING
from decent.worker.wire import messages as m

HUGE = [2**31, 2**32, 2**53 - 1]
UNKNOWN = tuple(range(10_000, 15_000))
"""workers that do not exist"""
KINDS = tuple(m.message_classes())
WAVES = tuple(kind for kind in KINDS if issubclass(kind, m.ReduceMessage))
EXCHANGES = tuple(kind for kind in KINDS if issubclass(kind, m.ExchangeMessage))
CONTINUOUS = tuple(kind for kind in KINDS if issubclass(kind, m.ContinuousMessage))
GOSSIP = (m.Mix, m.Reset)
ANSWERS = ("Reply", "Decline")
REALS = [0.0, 0.5, -0.5, 1.0, 1e-300, 1e300, -1e300]
WORDS = ["", "merging", "both ends started at once", "the difference is not finite", "x" * 9000]


def _checksum_of(model: EdgeModel) -> int:
    """Return the checksum of z that the next exchange of an edge's first piece has to have."""
    if not model.z.exists:
        return 0
    integers = model.z.read_now()[0].astype(np.int64)
    sample = integers[sample_positions(integers.size, SAMPLED_INTEGERS)]
    return m.checksum(sample if model.pieces[0].number else np.append(sample, integers.sum()))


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
        if issubclass(kind, m.ContinuousMessage):
            return self._continuous(kind)
        if kind in GOSSIP:
            return self._gossip(kind)
        chunk, payload = self.chunk(), None
        if issubclass(kind, m.WithPayload):
            payload = self.coded(chunk) if issubclass(kind, m.Coded) else self.whole()
        fields = {
            name: given[name] if name in given else self.field(name, kind, chunk, payload)
            for name in kind.__struct_fields__
        }
        if payload is None:
            return Packet(kind(**fields))
        fields["path"] = ()  # a payload that no decoder would accept must not be passed on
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
            case "answer" | "may_round" | "for_receipts":
                return self.random.random() < 0.5
            case "misses":
                return self.random.random() < 0.05
            case "revision" | "floor" | "kept":
                return self._near(0, 0.95)
            case "cut" | "steps" | "label" | "rest" | "name":
                return self.random.choice([0, 0, 0, 1, *HUGE])
            case "ends":
                return self.random.choice([None, (self._near(0, 0.5), self._near(3, 0.5))])
            case "hops":
                return self.random.choice([0, 1, m.MAX_REPORTS])
            case "of":
                return self.dead()
            case "round":
                return self.random.choice([0, 0, 0, 1, FIRST_MEETING + self._near(5, 0.5), *HUGE])
            case "reference":
                return self.random.choice([0, 0, 0, 1, *HUGE])
            case "weight":
                return self.random.choice([0.0, 1.0, 1e-320, 1e300])
            case "reason":
                return self.random.choice(WORDS)
        return getattr(self, name)()

    def standing(self) -> m.Standing | None:
        """Return the claim of a model that is far ahead, far behind or missing."""
        choice = self.random.choice
        claim = m.Standing(choice([-1, 0, 9, *HUGE]), choice([0, 9, *HUGE]), choice([False, True]))
        work = m.Work(*(choice([0, 9, *HUGE]) for _ in range(3)))
        return choice([None] * 18 + [claim, claim._replace(work=work)])

    def path(self) -> tuple[int, ...]:
        """Return a detour, which may have loops, strangers, or no place for the victim."""
        workers = [self.victim.me, self.src, *range(4), *HUGE]
        path = self.random.choices(workers, k=self.random.choice([1, 2, 3, 3, 4, m.MAX_REPORTS]))
        ending = (path[0], self.src, self.victim.me)
        return self.random.choice([()] * 18 + [tuple(path), ending])

    def progress(self) -> m.Progress | None:
        """Return a report with extreme counts and speeds."""
        choice = self.random.choice
        planned, batch, data, steps = (choice([0, 1, 50, *HUGE]) for _ in range(4))
        training = m.Training(planned, choice([0, -(2**52), 2**52]), batch, data)
        return choice([None, m.Progress(training, steps, choice([0.0, 1e-320, m.LONGEST_S]))])

    def news(self) -> m.News | None:
        """Return news of any workers, also of the victim and of numbers that the run lacks."""
        choice = self.random.choice
        numbers = [0, 0, 1, 7, *HUGE]
        records = tuple(
            m.Member(
                choice([*range(10), *HUGE]),
                choice([-1, *numbers]),
                choice(numbers),
                choice([*m.Health]),
                choice([*m.Role]),
                choice(numbers),
                self.progress(),
            )
            for _ in range(choice([0, 1, 5]))
        )
        counts = choice(numbers), choice(numbers), choice([False, True]), choice([None, *numbers])
        return choice([None, m.News(choice([*m.Need]), *counts, records)])

    def _continuous(self, kind: type[m.Message]) -> Packet:
        """Return a packet of continuous means, most of whose fields fit the victim's state."""
        choice = self.random.choice
        n = self.victim.method.components.topology.n
        means = self.victim.means
        mark = m.Mark(1, 0, (0,) * n, (0,) * n)
        if isinstance(means, ContinuousMeans):
            mark = means.replica.history.model_version

        def counts() -> tuple[int, ...]:
            near = tuple(self._near(count, 0.9) for count in mark.counts)
            return choice([near] * 9 + [(), (0,) * m.MAX_REPORTS])

        root = self._near(mark.root, 0.9)
        origin = self._near(self.src % n, 0.8)
        number = self._near(mark.counts[origin % n] + 1, 0.7)
        seconds = choice([0.0, 1e-320, 1.0, m.LONGEST_S])
        timing = m.Timing(choice([0.0, -1e12, 1e12]), seconds, choice([1e-320, 1.0, 1e15]))
        layers, payload = self._sparse()
        code: m.Layers | int = layers
        if kind is m.Update and self.random.random() < 0.5:
            code, payload = self._dense()
        previous = self._near(mark.checks[origin % n], 0.95)
        fields = {
            "src": self.src,
            "dst": self.victim.me,
            "epoch": self.epoch(),
            "cut": 0,
            "standing": self.standing(),
            "path": self.path(),
            "forks": choice([(0,) * n] * 9 + [counts()]),
            "yields": self._near(0, 0.95),
            "checks": choice([(), mark.checks, counts()]),
            "catches_up": self.random.random() < 0.1,
            "needs_mean": self.random.random() < 0.1,
            "content": m.Content(root, origin, number, previous, self._near(0, 0.9), code),
            "timing": choice([None, timing]),
            "sent_s": choice([self.victim.context.now_s] * 20 + [-1e12]),
            "root": root,
            "generation": self._near(mark.generation, 0.99),
            "complete": self.random.random() < 0.9,
            "counts": counts(),
            "forgotten": counts(),
            "stage": choice([*m.Stage]),
            "weight": choice([0.0, 1.0, 1e-320, 1e200]),
            "report": self._report(),
            "steps": self._near(0, 0.5),
            "recent": choice([0.0, 1.0, 1e300]),
            "round_s": seconds,
            "collects": self.random.random() < 0.5,
            "seq": self._near(number, 0.5),
            "block": self._near(1, 0.9),
            "layers": layers,
            "flushed": self._near(0, 0.5),
            "dropped": self._near(0, 0.9),
            "receipt": choice([None, m.Receipt(timing, choice([0.0, m.LONGEST_S]))]),
            "begins": self.random.random() < 0.5,
            "origin": origin,
            "first": number,
            "last": self._near(number, 0.5),
            "chunk": self._near(0, 0.8),
            "asked_s": choice([0.0, -1e300, 1e300]),
            "mark": m.Mark(root, mark.generation, counts(), counts()),
        }
        message = kind(**{name: fields[name] for name in kind.__struct_fields__})
        if kind is m.Values:
            size = choice([4, 8, 3]) * self.victim.slots.values
            payload = np.frombuffer(self.random.randbytes(size), np.uint8)
        if issubclass(kind, m.WithPayload):
            return Packet(message, payload, m.checksum(payload))
        return Packet(message)

    def _gossip(self, kind: type[m.Message]) -> Packet:
        """Return a packet of gossip in one bit, most of whose fields fit the victim's edge."""
        choice = self.random.choice
        generation = number = check = 0
        exchanges = self.victim.exchanges
        if isinstance(exchanges, EdgeGossip) and self.src in exchanges.edges:
            model = exchanges.edges[self.src].model
            generation = model.generation
            number = model.pieces[0].number
            check = _checksum_of(model)
        layers, payload = choice([self._dense, self._sparse])()
        weight = choice([0.0, 1.0, 1e-320, 1e200])
        mixes = self.random.random() < 0.8
        fields = {
            "src": self.src,
            "dst": self.victim.me,
            "epoch": self.epoch(),
            "cut": 0,
            "standing": self.standing(),
            "path": self.path(),
            "to_epoch": self.to_epoch(),
            "generation": self._near(generation, 0.98),
            "seq": self._near(number, 0.9),
            "chunk": self._near(0, 0.9),
            "terms": m.Terms(choice([layers] * 9 + [0]), weight, mixes, self._near(check, 0.98)),
            "asks": self.random.random() < 0.5,
            "sent_s": choice([0.0, -1e12, 1e12]),
            "delay_s": choice([None, *REALS]),
            "busy_s": choice([0.0, m.LONGEST_S]),
        }
        message = kind(**{name: fields[name] for name in kind.__struct_fields__})
        return Packet(message, payload, m.checksum(payload)) if kind is m.Mix else Packet(message)

    def _dense(self) -> tuple[int, np.ndarray[Any, Any]]:
        """Return the bits and the payload of a dense update: valid, huge or of a wrong length."""
        choice = self.random.choice
        bits = choice([1, 2])
        size = self.victim.slots.values
        payload = np.frombuffer(self.random.randbytes(dense.payload_bytes(size, bits)), np.uint8)
        payload = payload.copy()
        payload.view(np.int32)[: dense.groups_in(size)] = choice([0, 1, 999, 2**30, 2**31 - 1, -1])
        return bits, payload[: choice([None] * 5 + [1, 4, -1, -4])]

    def _sparse(self) -> tuple[tuple[m.Layer, ...], np.ndarray[Any, Any]]:
        """Return the layers and the payload of an update: valid, damaged or far too large."""
        size = self.victim.slots.values
        values = np.array([self.random.gauss(0, 1) for _ in range(size)], np.float32)
        count = max(1, round(size * self.random.choice([0.05, 0.5])))
        encoded = sparse.encode_largest(np.arange(size), values, size, 1e-6, values.nbytes, count)
        assert encoded is not None
        layers, payload = encoded.layers, encoded.payload
        draw = self.random.random()
        if draw < 0.2:
            payload[self.random.randrange(payload.size)] ^= 1 << self.random.randrange(8)
        elif draw < 0.3:
            payload = np.frombuffer(self.random.randbytes(self.random.randint(1, 99)), np.uint8)
        elif draw < 0.4:
            layers = (m.Layer(2**32 - 1, 1),) * self.random.randint(1, m.MAX_LAYERS)
        elif draw < 0.5:
            layers = tuple(m.Layer(layer.count, 2**62 - 1) for layer in layers)
        return layers, payload

    def greeting(self) -> dict[str, Any]:
        """Return the fields of a Hello. They are valid in half of the cases."""
        identity = dict(self.victim.membership.identity)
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

    def step(self) -> int | None:
        return self.random.choice([None, 0, self.victim.run_progress.step, *HUGE])

    def chunk(self) -> int:
        return self._near(self.random.randrange(self.victim.slots.chunks), 0.95)

    def dead(self) -> tuple[int, ...]:
        """Return any set of dead workers. From a worker of the run, it must not have the receivers,
        which would believe it."""
        n = self.victim.method.components.topology.n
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
        return m.Verdict(*workers, plain=self.random.random() < 0.5, slow=self.slow() or ())

    def slow(self) -> Any:
        """Return any edges, also of workers that do not exist, or none."""
        ends = [*range(self.victim.method.components.topology.n), *HUGE]
        count = self.random.choice([0, 0, 1, 3, m.MAX_REPORTS])
        return tuple(tuple(self.random.choices(ends, k=2)) for _ in range(count)) or UNSET

    def mix(self) -> tuple[float, ...]:
        right = tuple(map(float, self.victim.slots.system.mix))
        if self.tame or self.random.random() < 0.5:
            return right
        count = self.random.choice([len(right), len(right), 0, len(right) + 1, m.SLOTS])
        return tuple(self.random.choice(REALS) for _ in range(count))

    def coded(self, chunk: int) -> np.ndarray[Any, Any]:
        """Return a chunk as a codec may have encoded it, or any bytes."""
        slots, draw = self.victim.slots, self.random.random()
        span = slots.slice_of(min(chunk, slots.chunks - 1))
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
