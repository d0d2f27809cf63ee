"""Callers and expert hosts over real sockets: correct answers, and every kind of failure."""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decent.errors import ConfigError, ExpertLost, RuntimeFault
from decent.experts.model.ensemble import EulerSteps
from decent.experts.remote import connect, protocol
from decent.experts.remote.protocol import Answer, CallerHello, Rejection, Velocity, Welcome
from decent.experts.remote.server import Server
from decent.files import keys
from decent.transport.curve import CurveEncryption, new_keys
from decent.transport.zeromq import ZeroMQ
from experts.remote.serving import (
    LOCAL,
    PATIENCE_S,
    SHAPE,
    expert,
    hosts,
    inputs,
    running_server,
    served,
)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "hosts.toml"


def at(server: Server | ZeroMQ, number: int = 0, **more: Any) -> dict[str, Any]:
    return {"number": number, "address": server.address} | more


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64])
@pytest.mark.parametrize("labels", [False, True])
def test_a_remote_answer_equals_the_experts(file: Path, dtype: torch.dtype, labels: bool) -> None:
    x, t = inputs(5, dtype)
    condition = torch.tensor([0, 1, -1, 4, 2]) if labels else None
    with running_server(served(0, 1)) as server, connect(
        hosts(file, at(server, 0), at(server, 1)), 2
    ) as experts:  # fmt: skip
        futures = [each.submit(x, t, condition) for each in experts]
        for k, future in enumerate(futures):
            assert torch.equal(future.result(PATIENCE_S), expert(k)(x, t, condition))


def test_remote_steps_equal_local_ones(file: Path) -> None:
    """Guided ones too, of which both halves are asked there."""
    x, t = inputs()
    labels, steps = torch.tensor([0, 1, -1, 4]), EulerSteps(3, 0.01, 2.5)
    with running_server(served(0)) as server, connect(hosts(file, at(server)), 1) as experts:
        for told in (None, labels):
            there = experts[0].submit(x, t, told, steps).result(PATIENCE_S)
            assert torch.equal(there, steps.mean(expert(0), x, t, told))
        with pytest.raises(ExpertLost, match="guidance = nan"):
            experts[0].submit(x, t, labels, EulerSteps(3, 0.01, math.nan)).result(PATIENCE_S)
        with pytest.raises(ExpertLost, match="a time is outside"):
            experts[0].submit(x, t, labels, EulerSteps(3, 0.9)).result(PATIENCE_S)


def test_requests_beyond_the_limit_of_a_host_wait_at_the_caller(file: Path) -> None:
    x, t = torch.ones(protocol.MAX_ROWS, *SHAPE), torch.ones(protocol.MAX_ROWS)
    with running_server(served(0)) as server, connect(hosts(file, at(server)), 1) as experts:
        for future in [experts[0].submit(x, t) for _ in range(12)]:
            assert torch.equal(future.result(PATIENCE_S), expert(0)(x, t))
        assert server.counts.refused == 0


def test_wrong_weights_are_refused_at_once(file: Path) -> None:
    with running_server(served(0)) as server, pytest.raises(ConfigError) as caught:
        connect(hosts(file, at(server, digest="another")), 1)
    assert f"{server.address} serves expert 0 with the digest digest-0, not another" in str(
        caught.value
    )


def test_an_unknown_expert_is_refused(file: Path) -> None:
    with (
        running_server(served(1)) as server,
        pytest.raises(ConfigError, match="does not serve expert 0"),
    ):
        connect(hosts(file, at(server)), 1)


def test_a_refused_request_does_not_affect_the_next(file: Path) -> None:
    x, t = inputs()
    with running_server(served(0)) as server, connect(hosts(file, at(server)), 1) as experts:
        for bad, why in [
            ((x[:, :2], t), "not 1 to 16384 rows"),
            ((x * torch.nan, t), "not finite"),
            ((x.long(), t), "type torch.int64"),
            ((x, t + 1), "a time is outside"),
            ((x, t, torch.full((4,), 5)), "label is outside −1 … 4"),
            ((x, t, torch.zeros(3, dtype=torch.int64)), r"condition is .*\(3,\)"),
        ]:
            with pytest.raises(ExpertLost, match=why):
                experts[0].submit(*bad).result(PATIENCE_S)
        assert torch.equal(experts[0](x, t), expert(0)(x, t))
        assert server.counts.refused == 6


def test_invalid_inputs_are_errors_of_the_caller(file: Path) -> None:
    with running_server(served(0)) as server, connect(hosts(file, at(server)), 1) as experts:
        x = torch.zeros(protocol.MAX_ROWS + 1, *SHAPE)
        with pytest.raises(ConfigError, match="rows to a remote expert"):
            experts[0].submit(x, x[:, 0])


Liar = Callable[[Velocity, Tensor | None], list[Any]]


@contextmanager
def liar(says: Liar) -> Iterator[ZeroMQ]:
    """An island that greets as it should and answers whatever `says` makes of a request."""
    wire, stop = ZeroMQ("liar", LOCAL, 1 << 20), threading.Event()

    def run() -> None:
        while not stop.is_set():
            wire.poller.poll(20)
            for arrival in wire.receive(8):
                message, tensors = protocol.decode(arrival.frames)
                if isinstance(message, CallerHello):
                    frames = protocol.encode(Welcome(experts=((0, "digest-0"),)))
                else:
                    assert isinstance(message, Velocity)
                    frames = says(message, tensors["x"])
                if frames:
                    wire.answer(arrival.route, frames)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield wire
    finally:
        stop.set()
        thread.join()
        wire.close(0)


def answered(change: Callable[[Tensor], Tensor]) -> Liar:
    return lambda r, x: protocol.encode(Answer(r.seq), {"u": change(x)})


LIES: dict[str, tuple[Liar, str]] = {
    "shape": (
        answered(lambda x: x[:, :2]),
        r"float32 \(4, 2\) instead of torch.float32 \(4, 3\)",
    ),
    "dtype": (answered(lambda x: x.double()), "sent velocities torch.float64"),
    "not finite": (answered(lambda x: x * torch.inf), "not finite"),
    "nothing in it": (lambda r, _: protocol.encode(Answer(r.seq)), "Answer with 0 tensors"),
    "another message": (lambda r, _: protocol.encode(CallerHello(r.seq)), "answer: CallerHello"),
    "noise": (lambda r, _: [b"noise"], "sent an invalid message"),
    "nothing": (lambda r, _: [], "has not answered in 0.3 s"),
    "refusal": (
        lambda r, _: protocol.encode(Rejection(r.seq, reason="no")),
        "refuses the request: no",
    ),
}


@pytest.mark.parametrize("lie", LIES)
def test_after_a_wrong_answer_the_replica_is_asked(file: Path, lie: str) -> None:
    says, why = LIES[lie]
    x, t = inputs()
    patience_s = 0.3 if lie == "nothing" else 600.0
    with liar(says) as wrong, running_server(served(0)) as right:
        alone = hosts(file, at(wrong), deadline_s=patience_s)
        with connect(alone, 1) as experts, pytest.raises(ExpertLost, match=why):
            experts[0].submit(x, t).result(PATIENCE_S)
        both = hosts(file, at(wrong), at(right), deadline_s=600.0, hedge_s=0.05)
        with connect(both, 1) as experts:
            answer = experts[0].submit(x, t).result(PATIENCE_S)
            assert torch.equal(answer, expert(0)(x, t))


def test_a_replica_is_asked_long_before_the_deadline_of_a_slow_host(file: Path) -> None:
    x, t = inputs()
    with liar(lambda r, _: []) as slow, running_server(served(0)) as quick:
        both = hosts(file, at(slow), at(quick), deadline_s=600.0, hedge_s=0.05)
        with connect(both, 1) as experts:
            assert torch.equal(experts[0].submit(x, t).result(PATIENCE_S), expert(0)(x, t))


def test_a_host_that_disconnects_is_noticed_at_once(file: Path) -> None:
    x, t = inputs()
    with ExitStack() as open_, ExitStack() as island_:
        gone = island_.enter_context(liar(lambda r, _: []))
        experts = open_.enter_context(connect(hosts(file, at(gone), deadline_s=600.0), 1))
        future = experts[0].submit(x, t)
        island_.close()
        with pytest.raises(ExpertLost, match=r"the connection is lost|cannot be reached"):
            future.result(PATIENCE_S)


def test_a_caller_can_connect_again(file: Path) -> None:
    """Sockets of one process that are closed leave nothing that another could be given."""
    for _ in range(30):
        with running_server(served(0)) as server, connect(hosts(file, at(server)), 1) as experts:
            assert not any(host.problem for host in experts.hosts)


def test_an_unreachable_host_means_a_lost_expert(file: Path) -> None:
    with running_server(served(0)) as server:
        nobody = server.address
    with connect(hosts(file, {"number": 0, "address": nobody}, connect_s=0.3), 1) as experts:
        assert [host.address for host in experts.hosts if host.problem] == [nobody]
        with pytest.raises(ExpertLost, match=r"cannot be reached|does not answer"):
            experts[0](*inputs())


def test_open_requests_fail_when_the_caller_closes(file: Path) -> None:
    with liar(lambda r, _: []) as slow, connect(hosts(file, at(slow)), 1) as experts:
        future = experts[0].submit(*inputs())
        experts.close()
        with pytest.raises(RuntimeFault, match="closed"):
            future.result(PATIENCE_S)
        with pytest.raises(RuntimeFault, match="closed"):
            experts[0](*inputs())


def _why_not(file: Path) -> str:
    """Why the island cannot be asked; ZeroMQ learns of a key that is missing now and then alone."""
    try:
        with connect(file, 1) as experts:
            return " ".join(host.problem for host in experts.hosts if host.problem)
    except ConfigError as error:
        return str(error)


def test_only_known_keys_are_accepted(file: Path, tmp_path: Path) -> None:
    own, mine, stranger = new_keys(), new_keys(), new_keys()
    for name, pair in (("mine", mine), ("stranger", stranger)):
        keys.write_keys(pair, str(tmp_path / name))
    x, t = inputs()
    with running_server(served(0), CurveEncryption(own, {mine.public: 0}.get)) as server:
        table = at(server, key=own.public)
        with connect(hosts(file, table, key="mine.key"), 1) as experts:
            assert torch.equal(experts[0](x, t), expert(0)(x, t))
        with pytest.raises(ConfigError, match="refuses our public key") as caught:
            connect(hosts(file, table, key="stranger.key", connect_s=PATIENCE_S), 1)
        assert stranger.secret not in str(caught.value)
        assert "key" in _why_not(hosts(file, at(server), connect_s=0.5))
        wrong = hosts(file, at(server, key=stranger.public), key="mine.key", connect_s=0.5)
        with connect(wrong, 1) as experts, pytest.raises(ExpertLost, match=server.address[-5:]):
            experts[0](x, t)


KINDS = [torch.float16, torch.float32, torch.int64, torch.bool, torch.complex64]


def test_a_server_survives_malformed_messages(file: Path) -> None:
    """Random frames, and messages of the right form with random tensors."""
    random = np.random.default_rng(0)
    x, t = inputs()
    with running_server(served(0)) as server, connect(hosts(file, at(server)), 1) as experts:
        thrower = ZeroMQ("thrower", LOCAL, 1 << 20)
        thrower.dial(0, server.address)
        for seq in range(200):
            count = int(random.integers(1, 5))
            frames: list[Any] = [random.bytes(random.integers(0, 300)) for _ in range(count)]
            if seq % 2:
                request = Velocity(seq, expert=0, digest="digest-0", steps=1 + seq % 3)
                kinds = random.choice(KINDS, count)
                shapes = [tuple(random.integers(0, 4, random.integers(0, 4))) for _ in kinds]
                made = [torch.ones(s, dtype=k) for s, k in zip(shapes, kinds, strict=True)]
                names = ["x", "t", "condition", "more"]
                frames = protocol.encode(request, dict(zip(names, made, strict=False)))
            assert thrower.send(0, frames)
        seen = 0
        while seen < 200:
            assert thrower.poller.poll(PATIENCE_S * 1000)
            seen += sum(1 for _ in thrower.receive(64))
        thrower.close(0)
        assert server.counts.refused + server.counts.requests == 200
        assert torch.equal(experts[0](x, t), expert(0)(x, t))
