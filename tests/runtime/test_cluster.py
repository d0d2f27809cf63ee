"""Several real communicators over real sockets: conservation, refusals and failures."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from decent.dynamics import Acid, Dynamics, PlainGossip
from decent.runtime.shared import answers
from decent.runtime.shared.communicator_process import as_error
from decent.schedule import Everyone, Never, View
from decent.schedule import get as get_schedule
from decent.topology import Topology, family
from runtime.nodes import PATIENCE_S, QUICK, Node, ready, settle, train, until

pytestmark = pytest.mark.usefixtures("forked_communicators")

Start = Callable[..., list[Node]]


def late(view: View) -> Iterator[tuple[float, int]]:
    """A schedule whose first contact is never reached in these tests."""
    yield 1e9, next(iter(view.rates))


LATE = get_schedule(late)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start workers of one topology; those that still run after the test are killed."""
    nodes: list[Node] = []

    def start(topology: Topology, vectors: Sequence[Any], **options: Any) -> list[Node]:
        first = len(nodes)
        for me in range(topology.n):
            own = {key: value(me) if callable(value) else value for key, value in options.items()}
            nodes.append(Node(me, topology, vectors[me], own.pop("folder", tmp_path), **own))
        return nodes[first:]

    yield start
    for node in nodes:
        node.discard()


def normal(n: int, values: int, dtype: str = "float32") -> np.ndarray[Any, Any]:
    return np.random.default_rng(0).normal(size=(n, values)).astype(dtype)


def conserved(nodes: Sequence[Node]) -> np.ndarray[Any, Any]:
    """Σ x, and for A²CiD² Σ x + w/2 = Σ (x + x̃)/2, which the drift leaves alone; over n."""
    states = np.array([node.board.state for node in nodes], np.float64)
    return np.asarray(states[:, 0].mean(0) + states[:, 1:].sum(1).mean(0) / 2)


@pytest.mark.long
@pytest.mark.parametrize(("dynamics", "dtype"), [(Acid(), "float32"), (PlainGossip(), "float64")])
def test_the_mean_is_conserved_to_rounding(
    start: Start, dynamics: Dynamics, dtype: str, record_property: Callable[[str, object], None]
) -> None:
    """After 1,000 exchanges over real sockets, without gradient steps."""
    topology = family("ring", 4).with_models_per_worker(8.0)
    vectors = normal(4, 1000, dtype)
    nodes = start(topology, vectors, dynamics=dynamics, limits=replace(QUICK, chunk=512))
    ready(nodes)
    before = conserved(nodes)
    spread = vectors.std(0).max()

    def exchanges() -> float:
        return sum(node.board.counters()["completed"] for node in nodes)

    end_s = time.perf_counter() + PATIENCE_S
    while exchanges() < 1000 and time.perf_counter() < end_s:
        train(nodes, 10, step_s=0.02)
    settle(nodes)
    after = conserved(nodes)
    stats = [node.close() for node in nodes]
    completed = sum(each["completed"] for each in stats)
    assert completed >= 1000
    assert sum(each["answered"] for each in stats) == pytest.approx(completed)
    assert sum(each["abandoned"] for each in stats) == 0
    mixed = sum(each["values_mixed"] for each in stats)
    assert mixed == 2 * 1000 * completed  # each value, at both ends, no more and no less

    eps, scale = np.finfo(dtype).eps, np.abs(vectors).max()
    drift = float(np.abs(after - before).max() / (eps * scale))
    record_property("drift_eps", drift)
    print(
        f"\n{dynamics.name} {dtype}: {completed} exchanges, drift {drift:.2f} eps·scale "
        f"({np.abs(after - before).max():.1e})"
    )
    assert drift < 20  # rounding alone is a random walk of some √1000 half units over 4 workers
    assert np.array([node.x for node in nodes]).std(0).max() < 0.01 * spread  # and it did mix


def test_the_merge_is_the_weighted_mean_at_everyone(start: Start) -> None:
    vectors, weights = normal(5, 700), [1.0, 2.0, 3.0, 4.0, 5.0]
    nodes = start(family("star", 5), vectors, schedule=LATE)
    ready(nodes)
    for node, weight in zip(nodes, weights, strict=True):
        node.ask_merge(weight=weight)
    for node in nodes:
        said = node.hear(answers.MeanTaken)
        assert (said.round, said.among, said.vector) == (0, [0, 1, 2, 3, 4], None)
    expected = np.average(vectors.astype(np.float64), axis=0, weights=weights)
    for node in nodes:
        assert np.array_equal(node.x, nodes[0].x)  # to the bit
        np.testing.assert_allclose(node.x, expected, rtol=1e-5, atol=1e-6)
    for node in nodes:  # and of any other vector afterwards
        node.ask_merge(np.full(3, node.me, np.float32), round=1)
    for node in nodes:
        mean = np.frombuffer(node.hear(answers.MeanTaken).vector, np.float32)
        assert mean.tolist() == [2.0, 2.0, 2.0]
    assert [node.close()["refused"] for node in nodes] == [0] * 5


@pytest.mark.real
def test_the_merge_is_over_living_workers(start: Start) -> None:
    """One dies before the merge, and one while the others wait in it."""
    vectors = normal(4, 700)
    limits = replace(QUICK, silent_s=1.0, dead_s=4.0)
    nodes = start(family("complete", 4), vectors, schedule=LATE, limits=limits)
    ready(nodes)
    nodes[1].process.kill()
    nodes[0].ask_merge()
    nodes[2].ask_merge()
    until(lambda: nodes[0].events("fault"), "worker 1 is found dead")
    nodes[3].process.kill()
    for node in (nodes[0], nodes[2]):
        assert node.hear(answers.MeanTaken).among == [0, 2]
        np.testing.assert_allclose(node.x, (vectors[0] + vectors[2]) / 2, rtol=1e-5)
        node.close()
        assert any(fault.get("dead") == [1, 3] for fault in node.events("fault"))


def test_a_worker_in_a_long_step_holds_up_nobody(start: Start, tmp_path: Path) -> None:
    """Worker 1 of 0–1–2 runs no job for a while. It still answers, and nothing is lost."""
    topology, vectors = family("line", 3), normal(3, 1000)
    options: dict[str, Any] = {"topology": topology, "folder": tmp_path}
    zero, one = (Node(me, vector=vectors[me], **options) for me in (0, 1))
    two: list[Node] = []
    try:
        two.append(Node(2, vector=vectors[2], **options))
        ready([one, *two])
        zero.hear(answers.CommunicatorReady)
        one.runs_jobs = False
        for _ in range(3):  # contacts of all of them come due
            train([zero, one, *two], 20, 0.005)
            until(lambda: zero.events("request") or two[0].events("request"), "they ask")
        np.testing.assert_array_equal(one.model, vectors[1])
        late = Node(2, vector=vectors[2], run="another", **options)
        two.append(late)
        assert late.hear(answers.Failure).kind == "PeerRefused"  # by worker 1, in words
        one.runs_jobs = True
        settle([zero, one, two[0]])
        until(lambda: one.events("reply") or one.events("apply"), "what waited is done")
        mean = np.mean([node.x for node in (zero, one, two[0])], axis=0)
        np.testing.assert_allclose(mean, vectors.mean(axis=0), atol=1e-6)
    finally:
        for node in (zero, one, *two):
            node.discard()


def test_an_idle_communicator_sleeps(start: Start) -> None:
    """It does not wait actively: its processor time is small."""
    nodes = start(family("ring", 3), normal(3, 100))
    ready(nodes)
    train(nodes, 5, step_s=0.01)
    settle(nodes)
    before = [cpu_s(node.process.pid) for node in nodes]
    time.sleep(1.0)
    used = [cpu_s(node.process.pid) - b for node, b in zip(nodes, before, strict=True)]
    assert max(used) < 0.2, used


def test_a_schedule_that_never_contacts_anyone(start: Start) -> None:
    nodes = start(family("ring", 3), normal(3, 100), schedule=Never())
    ready(nodes)
    train(nodes, 5, step_s=0.01)
    settle(nodes)
    assert [node.close()["started"] for node in nodes] == [0, 0, 0]


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


# who is refused


def addressed(topology: Topology, addresses: Sequence[str | None]) -> Topology:
    return replace(topology, addresses=tuple(addresses))


def test_another_run_is_refused(start: Start, tmp_path: Path) -> None:
    """Worker 1 of run B connects to the address of a worker of run A."""
    pair = family("ring", 2)
    [a0, a1] = start(pair, normal(2, 10), run="run-A", folder=tmp_path / "a")
    ready([a0, a1])
    lost = addressed(pair, (a0.address(), None))
    b1 = Node(1, lost, normal(1, 10)[0], tmp_path / "b", run="run-B")
    try:
        said = b1.hear(answers.Failure)
    finally:
        b1.discard()
    assert said.kind == "PeerRefused"
    assert "'run-A'" in said.text
    assert "'run-B'" in said.text
    assert "check the address" in said.text
    assert isinstance(as_error(said.kind, said.text), Exception)
    until(lambda: a0.events("refused"), "the stranger is noted")
    assert "'run-B'" in a0.events("refused")[0]["why"]
    ready_again = a0.process.poll() is None and a1.process.poll() is None
    assert ready_again  # a stranger disturbs nobody
    assert a0.close()["refused"] >= 1


def test_a_wrong_address_is_refused(start: Start, tmp_path: Path) -> None:
    """Worker 2 has the address of worker 1 for worker 0."""
    topology = family("complete", 3)
    vectors = normal(3, 10)
    n0 = Node(0, topology, vectors[0], tmp_path)
    n1 = Node(1, topology, vectors[1], tmp_path)
    wrong = addressed(topology, (n1.address(), n1.address(), None))
    n2 = Node(2, wrong, vectors[2], tmp_path)
    try:
        said = n2.hear(answers.Failure)
        assert said.kind == "PeerRefused"
        assert said.text == (
            "worker 1 answers at the address of worker 0: check the addresses in the topology"
        )
        until(lambda: n2.process.poll() is not None, "its communicator ends")
        assert n0.process.poll() is None
        assert n1.process.poll() is None
        until(lambda: n1.events("refused"), "worker 1 notes it")
        assert (
            "worker 2 wants to reach worker 0, but this is worker 1"
            in n1.events("refused")[0]["why"]
        )
    finally:
        for node in (n0, n1, n2):
            node.discard()


def test_another_model_is_refused(start: Start) -> None:
    """One parameter more at worker 1."""
    vectors = [np.zeros(10, np.float32), np.zeros(11, np.float32)]
    nodes = start(family("ring", 2), vectors)
    said = nodes[1].hear(answers.Failure)
    assert said.kind == "PeerRefused"
    assert "parameters in the model" in said.text
    assert "11 at worker 1" in said.text
    assert "10 at worker 0" in said.text


def test_another_model_is_an_error_at_both_ends(start: Start) -> None:
    vectors = [np.zeros(10, np.float32), np.zeros(11, np.float32)]
    limits = replace(QUICK, start_s=3.0)
    for node in start(family("ring", 2), vectors, limits=limits):
        said = node.hear(answers.Failure)
        assert said.kind == "PeerRefused"
        assert "11 at worker 1, 10 at worker 0" in said.text


@pytest.mark.parametrize(
    ("option", "words"),
    [
        ({"digest": lambda me: f"layout{me}"}, ["layout of the model", "layout0", "layout1"]),
        (
            {"limits": lambda me: replace(QUICK, chunk=64 << me)},
            ["values in a chunk", "64 at worker 0", "128 at worker 1"],
        ),
    ],
)
def test_another_layout_is_refused(start: Start, option: dict[str, Any], words: list[str]) -> None:
    nodes = start(family("ring", 2), normal(2, 300), **option)
    said = nodes[1].hear(answers.Failure)
    assert said.kind == "PeerRefused"
    for word in words:
        assert word in said.text


def test_another_number_format_is_refused(start: Start) -> None:
    vectors = [np.zeros(10, np.float32), np.zeros(10, np.float64)]
    said = start(family("ring", 2), vectors)[1].hear(answers.Failure)
    assert "number format: <f8 at worker 1, <f4 at worker 0" in said.text


def test_a_port_in_use(start: Start) -> None:
    [node, *_] = start(family("ring", 3), normal(3, 10))
    taken = node.address()
    again = Node(0, family("ring", 3), normal(1, 10)[0], node.folder, address=taken)
    try:
        said = again.hear(answers.Failure)
    finally:
        again.discard()
    assert said.kind == "ConfigError"
    assert taken in said.text
    assert "in use" in said.text


# who dies

DOOMED = """
import sys, time, pickle
sys.path[:0] = {path!r}
import numpy as np
from pathlib import Path
from decent.topology import family
from decent.runtime.shared import answers
from runtime.nodes import Node
node = Node(1, family("ring", 3), np.ones(10, np.float32), Path({folder!r}))
node.hear(answers.CommunicatorReady)
print(node.process.pid, flush=True)
time.sleep(600)
"""


def test_a_communicator_ends_with_its_training_process(start: Start, tmp_path: Path) -> None:
    """After kill −9 of the training process, the communicator tells the neighbours, and ends."""
    topology = family("ring", 3)
    code = DOOMED.format(path=[str(Path(__file__).parents[1])], folder=str(tmp_path))
    doomed = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    nodes = [Node(me, topology, np.ones(10, np.float32), tmp_path) for me in (0, 2)]
    try:
        ready(nodes)
        assert doomed.stdout is not None
        communicator = int(doomed.stdout.readline())
        doomed.send_signal(signal.SIGKILL)
        for node in nodes:  # silence alone would take 300 s to be taken for death
            until(lambda node=node: node.events("fault"), "the neighbours know")
            [fault] = node.events("fault")
            assert (fault["what"], fault["peer"]) == ("peer dead", 1)
            assert fault["why"] == "its training process died"
        until(lambda: gone(communicator), "the communicator is gone")
        for node in nodes:
            node.ask_merge()
        for node in nodes:
            assert node.hear(answers.MeanTaken).among == [0, 2]
            node.close()
    finally:
        doomed.kill()
        doomed.wait()
        for node in nodes:
            node.discard()


def gone(pid: int) -> bool:
    """Return whether a process has ended. It may be a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def test_leaving_before_the_merge_is_reported(start: Start) -> None:
    nodes = start(family("ring", 3), normal(3, 10))
    ready(nodes)
    nodes[1].close()
    for node in (nodes[0], nodes[2]):
        until(lambda node=node: node.events("fault"), "the neighbours know")
        assert node.events("fault")[0]["why"] == "it left before the merge"
        node.ask_merge()
    for node in (nodes[0], nodes[2]):
        assert node.hear(answers.MeanTaken).among == [0, 2]
        node.close()


def test_leaving_during_the_merge_is_quick(start: Start) -> None:
    """After Ctrl-C in the merge, the communicator does not wait for the result."""
    nodes = start(family("ring", 3), normal(3, 10))
    ready(nodes)
    nodes[1].ask_merge()
    nodes[1].close()
    until(lambda: nodes[0].events("fault"), "the neighbours know")
    assert nodes[0].events("fault")[0]["why"] == "it left before the merge"


def test_malformed_messages_are_counted_and_ignored(start: Start) -> None:
    """A peer sends messages as another worker, and invalid bytes."""
    from decent.transport.zeromq import ZeroMQ
    from decent.worker.wire import frames as wired
    from decent.worker.wire import messages as m

    nodes = start(family("ring", 3), normal(3, 10))
    ready(nodes)
    stranger = ZeroMQ("test/2/1", "tcp://127.0.0.1:*", 4096)
    stranger.dial(0, nodes[0].address())
    speaks_for_1 = wired.encode(m.Packet(m.Gone(src=1, dst=0, epoch=0, reason="lie")), "test")
    for frames in ([b"nonsense"], [msgspec.msgpack.encode([1, "test"])], speaks_for_1, [b""] * 5):
        assert stranger.send(0, frames)
    until(lambda: len(nodes[0].events("refused")) >= 4, "all four are refused")
    stranger.close()
    assert not nodes[0].events("fault")
    settle(nodes)


def test_means_over_real_sockets(start: Start) -> None:
    """In parts, while other steps are counted; and without gradients the sum stays the same."""
    topology = family("complete", 3)
    vectors = normal(3, 1000)
    nodes = start(topology, vectors, schedule=Everyone(5.0), limits=replace(QUICK, chunk=64))
    ready(nodes)
    end_s = time.perf_counter() + PATIENCE_S
    while min(node.board.counters()["means"] for node in nodes) < 5 and time.perf_counter() < end_s:
        train(nodes, 5, step_s=0.02)
    settle(nodes)
    found = np.array([node.x for node in nodes], np.float64)
    assert min(node.close()["means"] for node in nodes) >= 5
    np.testing.assert_allclose(found, np.tile(vectors.mean(0), (3, 1)), atol=1e-5)
