"""No request delays the others: a server with the test's own connection and clock."""

from collections import deque
from typing import Any

import torch
from torch import Tensor

from decent.experts.remote import protocol, server
from decent.experts.remote.protocol import Answer, ExpertMessage, Rejection, Velocity
from decent.experts.remote.server import TURN_S, Server
from decent.transport.zeromq import ReceivedMessage
from experts.remote.serving import SHAPE, expert, served

ROW_S = 2e-5
"""that the expert takes for a row"""


class Wire:
    """A transport, and a clock that goes on while the expert works. Who is `deaf` reads nothing."""

    address = ""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.inbox: deque[ReceivedMessage] = deque()
        self.said: dict[bytes, list[tuple[float, ExpertMessage]]] = {}
        self.deaf: set[bytes] = set()
        self.poller = self
        self.server = Server(served(0, model=self.slow), self, self.clock)  # type: ignore[arg-type]

    def clock(self) -> float:
        return self.now_s

    def slow(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        self.now_s += len(x) * ROW_S
        return expert(0)(x, t, condition)

    def poll(self, wait_ms: float) -> None:
        self.now_s += 0.0 if self.inbox else wait_ms / 1000

    def refusals(self) -> list[Any]:
        return []

    def receive(self, at_most: int) -> list[ReceivedMessage]:
        return [self.inbox.popleft() for _ in range(min(at_most, len(self.inbox)))]

    def answer(self, client: bytes, frames: list[Any]) -> bool:
        if client in self.deaf:
            return False
        self.said.setdefault(client, []).append((self.now_s, protocol.decode(frames)[0]))
        return True

    def ask(self, client: bytes, seq: int, rows: int, steps: int = 1) -> None:
        message = Velocity(seq, expert=0, digest="digest-0", steps=steps, h=1 / steps)
        tensors = {"x": torch.ones(rows, *SHAPE), "t": torch.ones(rows)}
        self.inbox.append(ReceivedMessage(None, client, protocol.encode(message, tensors)))

    def until(self, client: bytes, seq: int) -> float:
        """The time at which it has the answer."""
        while True:
            for when_s, message in self.said.get(client, []):
                if message.seq == seq:
                    assert isinstance(message, Answer)
                    return when_s
            self.server.serve_once(1.0)


def test_long_and_frequent_requests_do_not_delay_others() -> None:
    wire = Wire()
    wire.ask(b"long", 1, protocol.MAX_ROWS, steps=999)  # 327 s by itself
    for seq in (1, 2):
        wire.ask(b"greedy", seq, protocol.MAX_ROWS)
    for seq in range(1, 60):
        asked_s = wire.now_s
        wire.ask(b"polite", seq, 8)
        assert wire.until(b"polite", seq) - asked_s < 5 * TURN_S
    assert wire.until(b"greedy", 2) < 4 * protocol.MAX_ROWS * ROW_S  # and they come to an end
    assert b"long" not in wire.said


def test_requests_beyond_the_limit_of_the_queue_are_refused() -> None:
    wire = Wire()
    for seq in range(1, 6):
        wire.ask(b"greedy", seq, protocol.MAX_ROWS)
    wire.until(b"greedy", 2)
    refused = [each for _, each in wire.said[b"greedy"] if isinstance(each, Rejection)]
    assert [each.seq for each in refused] == [3, 4, 5]
    assert refused[0].reason == "queue full: more than 32768 of your rows would wait"


def test_a_caller_that_does_not_read_is_disconnected() -> None:
    wire = Wire()
    wire.deaf.add(b"deaf")
    for seq in range(1, 300):
        wire.ask(b"deaf", seq, 8 if seq == 1 else protocol.MAX_ROWS)
        for _ in range(2):
            wire.server.serve_once(1.0)
    assert wire.server.counts.requests == 1
    (queue,) = wire.server.queues.values()
    assert len(queue.unsent) == server.UNREAD
    while wire.server.queues:
        wire.server.serve_once(1.0)
    assert wire.now_s < 2 * server.PATIENCE_S
    wire.ask(b"polite", 1, 8)
    wire.until(b"polite", 1)


def test_an_answer_has_the_type_of_the_request() -> None:
    network = torch.nn.Linear(3, 3)

    class Module(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = network

        def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
            return self.inner(x) + t[:, None]

    island = Server(served(0, model=Module()), Wire())  # type: ignore[arg-type]
    x = torch.randn(4, 3)
    for dtype in (torch.float16, torch.float32, torch.float64):
        answer = island._run_expert(0, x.to(dtype), x[:, 0].to(dtype), None)
        assert answer.dtype == dtype
        torch.testing.assert_close(answer, Module()(x, x[:, 0]).to(dtype), rtol=0, atol=5e-3)
