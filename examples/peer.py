"""Worker 1 of two, written from docs/protocol.md without decent. It exchanges and merges."""

from typing import Any

import msgpack
import numpy as np
import xxhash
import zmq

Message = dict[str, Any]


class Peer:
    def __init__(self, address: str, run: str, x: np.ndarray, identity: dict[str, Any]) -> None:
        self.run = run
        self.x = x
        self.identity = identity
        self.chunk = identity["values in a chunk"]
        self.missing = set(range(-(-x.size // self.chunk)))  # chunks of the result
        self.mixed = {}
        self.merging = False
        self.open = True
        self.socket = zmq.Context.instance().socket(zmq.DEALER)
        self.socket.setsockopt(zmq.ROUTING_ID, f"{run}/1/1/0".encode())
        self.socket.connect(address)

    def say(self, kind: str, payload: bytes = b"", **fields: Any) -> None:
        message = msgpack.packb({"kind": kind, "src": 1, "dst": 0, "epoch": 1} | fields)
        check = xxhash.xxh3_64_intdigest(payload) if payload else None
        seed = xxhash.xxh3_64_intdigest(f"23/{self.run}/{check}/None".encode())
        before, after = (23, self.run), (check, None, xxhash.xxh3_64_intdigest(message, seed))
        parts = [*map(msgpack.packb, before), message, *map(msgpack.packb, after)]
        self.socket.send_multipart([b"\x96" + b"".join(parts), *([payload] if payload else [])])

    def take_part(self) -> None:
        self.say("hello", identity=self.identity, answer=True, asked_s=0.0, to_epoch=-1)
        while self.open:
            header, *payload = self.socket.recv_multipart()
            said = msgpack.unpackb(header)[2]
            values = np.frombuffer(payload[0], self.x.dtype) if payload else None
            getattr(self, said["kind"], lambda *_: None)(said, values)

    def part(self, chunk: int) -> np.ndarray:
        return self.x[chunk * self.chunk :][: self.chunk]

    def hello(self, said: Message, _: None) -> None:
        if said["answer"]:
            about = {"asked_s": said["asked_s"], "to_epoch": said["epoch"]}
            self.say("hello", identity=self.identity, answer=False, **about)

    def beat(self, said: Message, _: None) -> None:
        if said["answer"]:
            self.say("beat", asked_s=said["asked_s"], answer=False)
        if not self.merging:
            self.say("ready", round=0, dead=[])  # it has nothing to train

    def probe(self, said: Message, _: None) -> None:
        self.say("probe", asked_s=said["asked_s"], answer=True, for_receipts=said["for_receipts"])

    def request(self, said: Message, values: np.ndarray) -> None:
        about = {name: said[name] for name in ("seq", "chunk", "asked_s")}
        key, own = (said["seq"], said["chunk"]), self.part(said["chunk"])
        if key not in self.mixed:
            difference = values - own
            own += said["mix"][0] * difference
            self.mixed[key] = difference.tobytes()
        self.say("reply", self.mixed[key], to_epoch=said["epoch"], **about)

    def begin(self, said: Message, _: None) -> None:
        for chunk in self.missing if not self.merging else ():
            about = {"round": 0, "dead": [], "chunk": chunk, "asked_s": 0.0}
            if chunk % 2 == 0:  # this worker is the root for the others
                self.say("partial", self.part(chunk).tobytes(), weight=1.0, **about)
        self.merging = True

    def partial(self, said: Message, values: np.ndarray) -> None:
        weight = said["weight"] + 1.0
        if said["chunk"] in self.missing:
            total = self.part(said["chunk"]) + said["weight"] * values
            self.part(said["chunk"])[:] = total / weight
        self.answer(said)
        about = {"round": 0, "dead": [], "chunk": said["chunk"], "asked_s": 0.0}
        mean = self.part(said["chunk"]).tobytes()
        self.say("result", mean, of=[], weight=weight, **about)

    def result(self, said: Message, values: np.ndarray) -> None:
        self.part(said["chunk"])[:] = values
        self.answer(said)

    def answer(self, said: Message) -> None:
        self.missing.discard(said["chunk"])
        self.say("taken", **{name: said[name] for name in ("round", "dead", "chunk", "asked_s")})
        if not self.missing:
            self.say("done", round=0, dead=[])

    def close(self, said: Message, _: None) -> None:
        self.open = False
