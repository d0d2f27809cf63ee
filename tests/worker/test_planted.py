"""The audit finds every fault that a test hides from the ledgers, and reports nothing else."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from decent.dynamics import Acid, Dadao, Dynamics, PlainGossip
from decent.observe.audit.balance import AuditReport, Finding, audit
from decent.schedule import Poisson
from decent.testing import Limits, Network, cluster
from decent.topology import Link
from decent.worker.ledger.entries import MergeEntry
from decent.worker.peers.peer import Peer
from decent.worker.slots import Slots

from .ledgers import DYNAMICS, LINE, Ledgers, as_written, balance_every, learner


class Planted:
    """A run of three workers in a row, in which one thing goes wrong, at `at_s` or soon after."""

    def __init__(self, dynamics: Dynamics, seed: int = 1) -> None:
        self.ledgers: Ledgers = {}
        self.cluster = cluster(
            LINE, dynamics, Poisson(), 40, steps=45, learner=learner(seed), ledgers=self.ledgers,
            limits=Limits(chunk=16, beat_s=1.0), network=Network(LINE, Link(0.05)), seed=seed,
        )  # fmt: skip
        balance_every(self.cluster, 20)
        self.struck: dict[str, Any] = {}

    def once(self, worker: int, name: str, wrong: Callable[..., Any], at_s: float = 26.0) -> None:
        """Replace the first call of a method of the worker's exchanges after `at_s` by `wrong`."""
        exchanges = self.cluster.workers[worker].exchanges
        right = getattr(exchanges, name)

        def either(peer: Peer, packet: Any, *given: Any) -> None:
            if self.struck or self.cluster.now_s < at_s:
                right(peer, packet, *given)
                return
            about = packet.message
            self.struck = {"peer": peer.id, "seq": about.seq, "chunk": about.chunk}
            wrong(right, peer, packet, *given)

        setattr(exchanges, name, either)

    def audit(self) -> AuditReport:
        self.cluster.run(200.0)
        assert self.cluster.finished()
        assert self.struck
        return audit(as_written(self.ledgers))

    def names(self, finding: Finding, initiator: int, responder: int) -> bool:
        """Return whether the audit has found the exchange with the fault."""
        assert finding.exchange is not None
        struck = self.struck["seq"], self.struck["chunk"]
        return finding.exchange == (initiator, responder, (0, 0), *struck)


@pytest.fixture(params=DYNAMICS, ids=lambda dynamics: dynamics.name)
def planted(request: pytest.FixtureRequest) -> Planted:
    return Planted(request.param)


@pytest.mark.long(unless=["gossip"])
def test_a_reply_without_effect_is_found(planted: Planted) -> None:
    """The initiator counts a reply as applied, but its slots do not change."""

    def lost(right: Any, peer: Peer, *given: Any) -> None:
        slots = planted.cluster.workers[1].slots
        slots.add = lambda *_: 0.0  # type: ignore[method-assign]
        right(peer, *given)
        del slots.add

    planted.once(1, "on_reply", lost)
    report = planted.audit()
    [finding] = report.findings
    assert planted.names(finding, 1, planted.struck["peer"])
    assert 26.0 <= finding.s < 36.0
    assert "without effect at worker 1" in finding.what
    assert report.edges[0].workers == tuple(sorted(finding.workers))  # worst first
    assert report.off > report.bound


def test_a_reply_that_is_never_applied_is_found() -> None:
    """The initiator counts a chunk as mixed, but ignores the reply."""
    planted = Planted(Dadao(1.0, 20.0))

    def forgotten(right: Any, peer: Peer, packet: Any, *given: Any) -> None:
        exchange, chunk = planted.cluster.workers[0].exchanges.open[peer.id], packet.message.chunk
        exchange.on_reply(chunk, 0.0)
        exchange.mixed += 16 if chunk < 2 else 8

    planted.once(0, "on_reply", forgotten)
    report = planted.audit()
    assert planted.names(report.findings[0], 0, 1)
    assert "mixed at worker 1, and not at worker 0" in report.findings[0].what


def test_a_request_that_is_applied_twice_is_found() -> None:
    """The responder forgets that it has replied."""
    planted = Planted(Acid())

    def twice(right: Any, peer: Peer, packet: Any, *given: Any) -> None:
        right(peer, packet, *given)
        peer.answers.answered.discard(packet.message.chunk)
        right(peer, packet, *given)

    planted.once(2, "on_request", twice)
    [finding] = planted.audit().findings
    assert planted.names(finding, 1, 2)
    assert finding.off > 1e3 * finding.bound


@pytest.mark.parametrize("bit", [40, 63])
def test_a_flipped_bit_in_a_reply_is_found(bit: int) -> None:
    """This tests the audit without the checksum of the payload."""
    planted = Planted(Acid())

    def flipped(right: Any, peer: Peer, packet: Any, *given: Any) -> None:
        other = packet.payload.copy()
        other.view(np.uint64)[3] ^= np.uint64(1 << bit)
        right(peer, packet._replace(payload=other), *given)

    planted.once(1, "on_reply", flipped)
    [finding] = planted.audit().findings
    assert planted.names(finding, 1, planted.struck["peer"])
    assert "the ends mixed different values" in finding.what


def test_a_flipped_bit_in_a_request_affects_both_ends_alike() -> None:
    """Both ends mix the difference that the responder has computed, so their mean is the same."""
    planted = Planted(Acid())

    def flipped(right: Any, peer: Peer, packet: Any, *given: Any) -> None:
        other = packet.payload.copy()
        other.view(np.uint64)[3] ^= np.uint64(1 << 51)
        right(peer, packet._replace(payload=other), *given)

    planted.once(0, "on_request", flipped)
    assert planted.audit().balanced


@pytest.mark.long(unless=["dynamics0-1000.0"])
@pytest.mark.parametrize(("dynamics", "by"), [*zip(DYNAMICS, [1e3, 1e-6, 1e-6], strict=True)])
def test_parameters_changed_from_outside_are_found(dynamics: Dynamics, by: float) -> None:
    planted = Planted(dynamics)

    def act() -> None:
        planted.cluster.workers[1].slots.array[0, 20] += by

    planted.struck["s"] = 26.0
    planted.cluster.at(26.0, act)
    report = planted.audit()
    [finding] = report.findings
    assert finding.exchange is None
    assert finding.workers == [1]
    assert "worker 1, steps 20–40" in finding.what
    assert "chunk 1: its state was changed, but not by" in finding.what
    assert finding.s == pytest.approx(40.0, abs=1.0)


@pytest.mark.parametrize(("times", "how"), [(0, "was not applied"), (2, "applied twice")])
def test_what_was_entered_and_not_done_is_named(
    times: int, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ledger has an exchange that was applied to the rows never, or twice."""
    planted = Planted(PlainGossip())
    right = Slots.add

    def wrong(slots: Slots, chunk: int, *given: Any) -> float | None:
        mine = slots is planted.cluster.workers[1].slots and not planted.struck
        if not mine or planted.cluster.now_s < 26.0:
            return right(slots, chunk, *given)
        planted.struck.update(chunk=chunk)
        rows = slots.array[:, slots.slice_of(chunk)]
        before = rows.copy()
        squared = right(slots, chunk, *given)
        rows[:] = before + times * (rows - before)
        return squared

    monkeypatch.setattr(Slots, "add", wrong)
    [finding] = planted.audit().findings
    assert finding.workers == [1]
    assert how in finding.what
    assert f"chunk {planted.struck['chunk']}" in finding.what


def test_a_change_without_an_exchange_is_found() -> None:
    planted = Planted(PlainGossip())

    def act() -> None:
        slots = planted.cluster.workers[2].slots
        slots.add(0, planted.cluster.now_s, np.ones(16), np.array([0.5]))

    planted.struck["s"] = 26.0
    planted.cluster.at(26.0, act)
    [finding] = planted.audit().findings
    assert finding.workers == [2]
    assert "more than the exchanges in its ledger explain" in finding.what


def test_a_wrong_drift_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same wrong matrix is applied to the rows and in the ledger. It breaks the invariant."""
    planted = Planted(Acid())
    planted.struck["s"] = 0.0
    slots = planted.cluster.workers[0].slots
    right = slots._apply_matrix
    monkeypatch.setattr(slots, "_apply_matrix", lambda chunk, change: right(chunk, change + 1e-6))
    report = planted.audit()
    assert report.findings
    assert all(finding.workers == [0] for finding in report.findings)


def test_a_merge_that_is_not_the_mean_is_found() -> None:
    planted = Planted(PlainGossip())
    planted.struck["s"] = 0.0
    planted.cluster.run(200.0)
    lines = as_written(planted.ledgers)
    [merge] = [line for line in lines[2] if isinstance(line, MergeEntry)]
    merge.after[0] += 1e-3
    [finding] = audit(lines).findings
    assert finding.workers == [2]
    assert "is not the mean" in finding.what
