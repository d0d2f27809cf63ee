"""Only a peer that a worker has dialled and has not met can stop it with a refusal."""

from typing import Any

import numpy as np
import pytest

from decent.dynamics import PlainGossip
from decent.errors import PeerRefused
from decent.schedule import Never, Poisson
from decent.simulation.cluster import Fault
from decent.testing import Cluster, Limits, cluster
from decent.topology import family
from decent.worker import Driver, Packet, RunSettings, UniformClock, Worker
from decent.worker.wire import messages as m

RING = family("ring", 4)
LIMITS = Limits(chunk=4, start_s=10.0, alone=True)


def worker(me: int) -> tuple[Worker, list[dict[str, Any]]]:
    trace: list[dict[str, Any]] = []
    made = Worker(
        me, RING, PlainGossip(), Never(), np.zeros((1, 4)), RunSettings(limits=LIMITS),
        Driver(clock=UniformClock(), record=trace.append),
    )  # fmt: skip
    made.start(0.0)
    return made, trace


def refuse(by: int, to: int = -1) -> Packet:
    return Packet(m.Refuse(src=by, dst=to, epoch=0, reason="no"))


def greet(one: Worker, by: int) -> None:
    """Let `by` greet the worker."""
    hello = m.Hello(by, one.me, 1, one.membership.identity, answer=False, asked_s=0.0, to_epoch=0)
    one.receive(Packet(hello), 0.0)
    assert one.peers[by].has_sent_hello


def wait(one: Worker, until_s: float) -> None:
    """Let time pass, with regular calls of `poll`."""
    for half in range(int(2 * until_s) + 1):
        one.poll(half / 2)


@pytest.mark.parametrize("to", [2, -1])
def test_a_peer_that_was_dialled_and_not_met_can_stop_a_worker(to: int) -> None:
    two, trace = worker(2)
    two.receive(refuse(1, to), 1.0)
    assert isinstance(two.context.fatal, PeerRefused)
    assert str(two.context.fatal) == "worker 1 refuses: no"
    assert [event["why"] for event in trace if event["event"] == "refused"] == [
        "worker 1 refuses: no"
    ]


@pytest.mark.parametrize(
    ("by", "why"),
    [(3, "it dialled us"), (0, "no neighbour"), (2, "ourselves"), (-1, "nobody"), (99, "nobody")],
)
def test_no_other_worker_can(by: int, why: str) -> None:
    two, trace = worker(2)
    two.receive(refuse(by, 2), 1.0)
    assert two.context.fatal is None, why
    assert two.context.stats.refused == 1
    assert len([event for event in trace if event["event"] == "refused"]) == 1


def test_a_peer_that_was_met_cannot() -> None:
    two, _ = worker(2)
    greet(two, by=1)
    two.receive(refuse(1, 2), 1.0)
    two.membership.on_refusal(1, "its port is another's by now")
    assert two.context.fatal is None
    assert two.context.stats.refused == 2


def test_a_peer_that_was_given_up_cannot() -> None:
    two, _ = worker(2)
    wait(two, 11.0)
    assert two.peers[1].state == "dead"
    two.receive(refuse(1, 2), 12.0)
    assert two.context.fatal is None


def test_a_late_peer_with_another_model_cannot() -> None:
    two, _ = worker(2)
    wait(two, 11.0)
    identity = two.membership.identity | {"parameters in the model": 5}
    two.receive(Packet(m.Hello(3, 2, 1, identity, answer=True, asked_s=0.0, to_epoch=0)), 12.0)
    assert two.context.fatal is None
    assert not two.peers[3].has_sent_hello


def test_a_temporary_refusal_becomes_fatal() -> None:
    """A handshake fails because of a wrong key, or because the other worker has not started."""
    two, _ = worker(2)
    greet(two, by=3)
    two.membership.on_refusal(1, "it breaks off", final=False)
    wait(two, 9.5)
    assert two.context.fatal is None
    wait(two, 11.0)
    assert isinstance(two.context.fatal, PeerRefused)
    assert str(two.context.fatal) == "it breaks off"


def test_a_temporary_refusal_is_forgotten() -> None:
    two, _ = worker(2)
    greet(two, by=3)
    two.membership.on_refusal(1, "it breaks off", final=False)
    greet(two, by=1)
    wait(two, 11.0)
    assert two.context.fatal is None


def test_forged_refusals_do_not_stop_a_run() -> None:
    """Every worker gets a refusal from every other one after all have met."""

    def forge(run: Cluster) -> None:
        for to in run.workers.values():
            for by in range(RING.n):
                to.receive(refuse(by, to.me), run.now_s)

    faults = [Fault(at_s, "forged refusals", forge) for at_s in (3.0, 7.0, 12.0)]
    initial = np.arange(16.0).reshape(4, 4)
    run = cluster(RING, PlainGossip(), Poisson(), initial=initial, faults=faults, seed=1)
    run.run(until_s=20.0)
    assert run.alive == [0, 1, 2, 3]
    np.testing.assert_allclose(run.total(), 4 * initial.mean(0)[None], rtol=1e-12)
    assert [each.context.stats.refused for each in run.workers.values()] == [12] * 4
    assert all(each.context.stats.completed > 3 for each in run.workers.values())
