"""Runs in which nothing fails: each way to average, and what a script can do with its `Gossip`."""

import os

import numpy as np
import pytest
import torch

from decent.errors import ModelError
from decent.model.model_file import load_state
from decent.observe.metrics import METRICS
from decent.worker.means.intervals import MERGE_ERROR
from real.learner import START, STRIDE
from real.runs import Project, Run, read_lines

pytestmark = pytest.mark.real

FILES = [
    "endpoint.json",
    "ledger.jsonl",
    "log.txt",
    "metrics.jsonl",
    "model.safetensors",
    "result.json",
    "trace.jsonl",
]


def test_a_built_in_task(project: Project) -> None:
    run = project.carry_out(None, project.run.folder, workers=2, settings=["steps=300"])
    run.check_merged([0, 1])
    run.check_exact_mean([0, 1])
    summary = run.summary
    assert (summary["averaging"], summary["schedule"]) == ("all", "continuous")
    assert summary["merged"]["accuracy"] > 0.7
    assert [each["steps"] for each in summary["workers"]] == [300, 300]
    assert all(each["metrics"]["accuracy"] > 0.2 for each in summary["workers"])
    for me in (0, 1):
        names = {each.name for each in run.files.worker(me).path.iterdir()}
        assert names >= {*FILES}
    assert not run.files.status.exists()
    training = {**project.statuses[0], "state": "training"}
    assert all({*metric.samples(training).values()} - {None} for metric in METRICS)
    assert run.audit().startswith("audit passed: 2 workers, ")


TWO_LESSONS = """
from learner import Learner

own = Learner(width=2000)
with own.gossip:
    own.learn(0)
    own.learn(1)
    own.end_together()
"""


def check_nothing_is_lost(run: Run, workers: int) -> None:
    """Check that the merged model of a `Learner` has each step of each worker exactly once."""
    steps = run.summary["workers"][0]["steps"]
    growth = (run.merged["rows"] - START).sum(0)
    expected = torch.full_like(growth, steps * STRIDE / workers)
    torch.testing.assert_close(growth, expected, rtol=0, atol=STRIDE / workers / 10)
    assert run.audit().startswith(f"audit passed: {workers} workers, {workers * steps:,} local ")


def test_continuous_means_lose_no_step(project: Project) -> None:
    """The workers have equal weights, whatever their speed."""
    run = project.launch(TWO_LESSONS, 3, "work.shared=false", "runtime.chunk_kib=32")
    run.check_merged(range(3))
    run.check_exact_mean(range(3))
    check_nothing_is_lost(run, 3)
    for worker in run.summary["workers"]:
        assert worker["exchanges"]["means"] > 0
        assert worker["exchanges"]["started"] == 0
        assert worker["bytes"]["sent"] > 0


def test_exchanges_in_pairs_lose_no_step(project: Project) -> None:
    """On a ring of four, each worker learns from one that is not its neighbour. Momentum moves the
    mean of the parameters a little, but not the mean of where they come to rest."""
    settings = "averaging=pairs", "topology.rate=0.5", "merge.of=rest", "runtime.chunk_kib=32"
    run = project.launch(TWO_LESSONS, 4, *settings)
    run.check_merged(range(4))
    run.check_exact_mean(range(4))
    check_nothing_is_lost(run, 4)
    assert (run.summary["schedule"], run.summary["dynamics"]) == ("poisson", "a2cid2")
    assert "exchanges on 4 edges" in run.audit()
    entries = [each for me in range(4) for each in read_lines(run.files.worker(me).ledger)]
    [measured] = {tuple(each["kept"]) for each in entries if each["event"] == "opened"}
    assert 0 < len(measured) < 4  # chunks, of which the model has four
    assert all(each["exchanges"]["means"] == 0 for each in run.summary["workers"])


GOSSIP = """
import os, signal
from learner import Learner, first_time, say

own = Learner(width=500, averaging="gossip")
with own.gossip:
    say(rates=[*own.gossip.topology.neighbours(own.me).values()], resumed=own.gossip.resumed)
    if not own.gossip.resumed:
        own.learn(0)
        if own.me == 0:
            os.kill({launcher}, signal.SIGINT)
        own.train_until(lambda: False)
    own.learn(1)
    own.end_together()
"""


def test_gossip_that_a_script_chooses_is_resumed_and_loses_no_step(project: Project) -> None:
    """The launch names no method, so the graph and its rate have to follow the script."""
    with pytest.raises(KeyboardInterrupt):
        project.launch(GOSSIP.format(launcher=os.getpid()), 6, "work.shared=false")
    run = project.resume()
    run.check_merged(range(6))
    run.check_exact_mean(range(6))
    check_nothing_is_lost(run, 6)
    summary = run.summary
    assert (summary["averaging"], summary["codec"]) == ("gossip", "sign")
    assert summary["topology"]["name"] == "circulant"
    for me in range(6):
        assert run.said(me, "resumed") == [False, True]
        assert run.said(me, "rates") == 2 * [pytest.approx([1.0] * 4)]


WHOLE_MEANS = TWO_LESSONS + "    own.train_to(own.gossip.steps + 20 * own.me)\n"


def test_whole_means_over_sockets_end_with_a_rounded_merge(project: Project) -> None:
    """The workers end one after another, so each misses means of the others."""
    settings = "schedule=everyone", "runtime.shared_memory=false", "runtime.chunk_kib=16"
    run = project.launch(WHOLE_MEANS, 3, *settings)
    run.check_merged(range(3))
    run.check_learned(1, range(3))
    assert (run.summary["dynamics"], run.summary["codec"]) == ("diloco", "int8")
    weights = [run.result_of(me)["weight"] for me in range(3)]
    exact = np.average([run.model_of(me)["rows"] for me in range(3)], axis=0, weights=weights)
    error = np.linalg.norm(run.merged["rows"].numpy() - exact)
    assert error < MERGE_ERROR * np.linalg.norm(exact)
    for me in np.flatnonzero(weights):
        ledger = read_lines(run.files.worker(me).ledger)
        [merge] = [entry for entry in ledger if entry["event"] == "merge"]
        assert any(merge["rounded"])
    run.audit()


ON_A_DEVICE = """
from runtime.late_results import delay_results

delay_results()
"""


def test_results_that_come_late_as_from_gpus_lose_no_step(project: Project) -> None:
    run = project.launch(ON_A_DEVICE + TWO_LESSONS, 2, "work.shared=false")
    run.check_merged([0, 1])
    check_nothing_is_lost(run, 2)


RAISED_RATE = """
import torch
from learner import STRIDE, Learner, say

own = Learner(optimizer=torch.optim.Adam)
rates = [STRIDE]
own.optimizer.register_step_pre_hook(lambda adam, *_: rates.append(adam.param_groups[0]["lr"]))
with own.gossip:
    own.learn(0)
    own.train_until(lambda: rates[-1] > 1.05 * STRIDE)
    own.meet("raised")
    say(highest=max(rates), outside=own.optimizer.param_groups[0]["lr"])
    own.end_together()
"""


def test_adams_rate_is_raised_in_its_steps_if_workers_move_independently(project: Project) -> None:
    run = project.launch(RAISED_RATE, 2, "work.shared=false")
    run.check_merged([0, 1])
    for me in (0, 1):
        assert run.said(me, "highest")[0] < 2.4 * STRIDE
        assert run.said(me, "outside") == [STRIDE]
        assert "the learning rate of Adam is raised up to 1.7 times" in run.log(me)


TWO_TRAININGS = """
import numpy as np, torch, decent
from learner import Learner, say

first = Learner()
with first.gossip:
    first.learn(0)
    before = first.rows.detach().clone()
    with first.gossip.averaged():
        say(common=first.rows[0].min().item())
    assert first.rows.equal(before)
    first.end_together()
    first.gossip.merge()
    say(mean=first.gossip.mean(np.array([10.0 * first.me]), weight=1 + 3 * first.me).item())

me = first.me
model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
model.register_buffer("constant", torch.randn(3, generator=torch.Generator().manual_seed(me)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with decent.Gossip(model, optimizer, merge="weighted", samples=1 + 3 * me) as gossip:
    batch = torch.full((4, 2), 4.0 * me)
    for _ in range(10):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        gossip.step()
    gossip.log(answer=1.0)
    gossip.merge(batches=[batch])
    gossip.log(answer=42.0)
say(state={name: value.tolist() for name, value in model.state_dict().items()})
"""


def test_a_script_trains_two_models_in_turn(project: Project) -> None:
    """The second one has buffers, and its workers weigh 1 and 4."""
    run = project.launch(TWO_TRAININGS, 2)
    run.check_merged([0, 1])
    assert load_state(run.files.phase(1).merged)["rows"][0].min() > START
    assert run.summary["merged"] == {"answer": 42.0}
    assert run.summary["local_mean"] == {"answer": 1.0}
    merged = run.merged
    assert merged["0.running_mean"].tolist() == pytest.approx([3.2, 3.2])
    assert merged["constant"].equal(torch.randn(3, generator=torch.Generator().manual_seed(0)))
    own = [run.model_of(me)["1.bias"] for me in (0, 1)]
    torch.testing.assert_close(merged["1.bias"], (own[0] + 4 * own[1]) / 5)
    for me in (0, 1):
        assert run.said(me, "common")[0] > START
        assert run.said(me, "mean") == [pytest.approx(8.0)]
        assert run.said(me, "state") == [{name: each.tolist() for name, each in merged.items()}]


OTHER_WIDTH = """
import decent
from learner import Learner

Learner(width=4 + decent.world().me // 2).train_to(10)
"""


def test_workers_with_different_models_are_refused_before_they_train(project: Project) -> None:
    with pytest.raises(ModelError, match=r"rows is .*\[4, 3, 5\] at worker 2, and .*\[4, 3, 4\]"):
        project.launch(OTHER_WIDTH, 3, may_die=range(3))
    assert not any(status["step"] for status in project.statuses)
    assert not project.run.folder.exists()
