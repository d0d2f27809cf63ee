"""Steps whose loading overlaps with a card's work are timed correctly, and compiled once."""

import re
from itertools import product
from random import Random
from typing import Any

import pytest
import torch
from real.runs import Project
from real.test_hosts import run_of, start_host

from decent.launcher.rendezvous import RendezvousAddress
from decent.user_scripts.training import overlap
from decent.worker.parts.bounds import PartSizes
from decent.worker.parts.chooser import PartChooser, TimedStep
from decent.worker.wire.messages import Offer

STEPS = 600
EPOCH = 97


class Card:
    """A card with a queue, in virtual time. It stands in for the clock, the loss and its reader."""

    def __init__(self, host_s: float, card_s: float, habit: str, test_s: float = 0.0) -> None:
        self.now_s = 0.0
        self._done_s = [0.0, 0.0]  # of each step
        self._costs_s = host_s, card_s, test_s
        self._habit = habit

    def perf_counter(self) -> float:
        return self.now_s

    def item(self) -> float:
        self.now_s = max(self.now_s, self._done_s[-1])
        return 1.0

    def read(self, _: object) -> float:
        self.now_s = max(self.now_s, self._done_s[-2])
        return 1.0

    def step(self, share: float) -> None:
        host_s, card_s, test_s = self._costs_s
        if len(self._done_s) % EPOCH == 0 and test_s:
            self.item()
            self.now_s += test_s
        if self._habit == "prints its loss":
            self.item()
        self.now_s += share * host_s
        if self._habit == "copies from ordinary memory":
            self.item()
        self._done_s.append(max(self.now_s, self._done_s[-1]) + share * card_s)

    def time_without_decent(self, share: float) -> float:
        for _ in range(STEPS):
            self.step(share)
        return self._done_s[-1]


def overlap_on(card: Card, workers: int, patch: pytest.MonkeyPatch) -> overlap.StepOverlap:
    patch.setattr(overlap, "time", card)
    patch.setattr(overlap, "LateReader", lambda: card)
    return overlap.StepOverlap(torch.zeros(()), is_alone=workers == 1)


HABITS = ["never waits", "prints its loss", "copies from ordinary memory"]
LOOPS = [*product([0.02, 0.2], [0.0, 0.05, 0.2, 0.8], HABITS, [0.0, 8.0])]


@pytest.mark.long(unless=["1"])
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_a_part_takes_as_long_as_without_decent_and_the_gain_is_true(
    workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for loop in LOOPS:
        card: Any = Card(*loop)
        steps = overlap_on(card, workers, monkeypatch)
        chooser = PartChooser(0, 0, 0, 0.0, Offer())
        chooser.divide(PartSizes.of_samples(64, 1, workers), 0.0, among=workers)
        for step in range(STEPS):
            began_s = card.now_s
            share = chooser.bounds_at(step).share
            card.step(share)
            _, is_own = steps.end_step(card, share, began_s, must_wait=False)
            begins_pass = (step + 2) % EPOCH == 0
            timed = TimedStep(share, card.now_s - began_s, not begins_pass, is_own)
            chooser.on_step(timed, card.now_s)
            if steps.is_on:
                chooser.expect_overlap()
        assert card.now_s < 1.04 * Card(*loop).time_without_decent(1 / workers), loop
        if workers > 1 and card.now_s > 20:
            _, alone_s = chooser.speedup.estimate(card.now_s)
            assert alone_s == pytest.approx(Card(*loop).time_without_decent(1), rel=0.05), loop


@pytest.mark.parametrize("every", [1, 2, 3, 5])
def test_a_card_does_not_seem_faster_because_its_host_waits_for_peers(
    every: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    card: Any = Card(0.02, 0.2, "never waits")
    steps = overlap_on(card, 2, monkeypatch)
    times_s = []
    for step in range(100):
        began_s = card.now_s
        card.step(1)
        if steps.end_step(card, 1, began_s, must_wait=False)[1] and step > 10:
            times_s.append(card.now_s - began_s)
        if step >= 10 and not step % every:
            card.now_s += 0.15
            steps.on_peer_wait()
    assert len(times_s) > 20
    assert steps.is_on
    assert {round(each, 6) for each in times_s} <= {0.2, 0.22}


@pytest.mark.parametrize("loading_s", [0.0, 0.002, 0.03, 0.1])
@pytest.mark.parametrize("launching_s", [0.01, 0.08])
@pytest.mark.parametrize("spread", [0.0, 0.005, 0.3])
def test_a_wait_for_peers_costs_the_loading_but_not_the_launching_of_kernels(
    loading_s: float, launching_s: float, spread: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The card begins with the first kernel. If its times vary much, the host's time counts."""
    card: Any = Card(loading_s, 0.3, "never waits")
    steps = overlap_on(card, 2, monkeypatch)
    random = Random(0)
    for _ in range(60):
        began_s = card.now_s
        card._costs_s = loading_s, 0.3 * random.uniform(1 - spread, 1 + spread), 0.0
        card.step(1)
        card.now_s += launching_s
        steps.end_step(card, 1, began_s, must_wait=False)
    most_s = loading_s + min(launching_s, 0.6 * spread)
    assert loading_s - 1e-9 <= steps.saved_s <= most_s + 1e-9


def test_a_device_without_streams_has_no_overlap_to_lose(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.Tensor, "is_cpu", False, raising=False)
    card: Any = Card(0.1, 0.3, "never waits")
    steps = overlap_on(card, 2, monkeypatch)
    for _ in range(5):
        began_s = card.now_s
        card.step(1)
        steps.end_step(card, 1, began_s, must_wait=False)
    assert (steps.is_on, steps.saved_s) == (False, 0)


def test_a_worker_keeps_its_pace_until_it_has_timed_overlapping_steps() -> None:
    chooser = PartChooser(0, 0, 0, 0.0, Offer())
    chooser.divide(PartSizes.of_samples(64, 1, 2), 0.0, among=2)
    for _ in range(5):
        chooser.on_step(TimedStep(0.5, 0.2), 0.0)
    chooser.expect_overlap()
    for expected_s in (0.2, 0.1):
        chooser.on_step(TimedStep(0.5, 0.1), 0.0)
        assert chooser.offer.pace.step_s(0.5) == pytest.approx(expected_s)


COMPILED = """
import torch

def counting(name):
    def backend(graph, inputs):
        print("COMPILED", name, any(isinstance(each, torch.SymInt) for each in inputs))
        return graph.forward
    return backend

class Open(torch.nn.Linear):
    def forward(self, batch):
        return super().forward(batch["x"])

class Static(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x)

first = torch.compile(Open(4, 1), backend=counting("open"))
second = torch.compile(Static(4, 1), backend=counting("static"), dynamic=False)
optimizer = torch.optim.SGD([*first.parameters(), *second.parameters()], 0.01)
for x in torch.utils.data.DataLoader(torch.randn(320, 4), 32):
    print("SIZE", len(x))
    optimizer.zero_grad()
    (first(batch={"x": x.clone()}) + second(x.clone())).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.real
def test_a_model_is_compiled_once_unless_the_script_wants_fixed_shapes(project: Project) -> None:
    run = project.launch(COMPILED, 2)
    for log in map(run.log, (0, 1)):
        assert "SIZE 32" in log
        assert "SIZE 16" in log
        assert log.count("COMPILED open") == 1
        assert "COMPILED static True" not in log


TESTS_AT_THE_END = """
import time, torch
from decent.user_scripts.training import timing
from decent.worker.parts.speedup import Speedup

# Whether the steps give an estimate depends on the load. Here they have saved 100 s.
Speedup.estimate = lambda self, now_s, _: (now_s - self._began_s, now_s - self._began_s + 100)
timing.DISTURBED = float("inf")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
began_s = None
for x in torch.utils.data.DataLoader(torch.randn(32 * 10, 4), 32):
    time.sleep(0.5)
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    began_s = began_s or time.perf_counter()
model.eval()
time.sleep(3)
print("TOOK", time.perf_counter() - began_s)
"""


@pytest.mark.long(unless=["1"])
@pytest.mark.real
@pytest.mark.parametrize("hosts", [1, 2])
def test_the_gain_counts_the_time_after_the_last_step(
    project: Project, place: RendezvousAddress, hosts: int
) -> None:
    if hosts == 1:
        run = project.launch(TESTS_AT_THE_END, 2)
    else:
        project.write(TESTS_AT_THE_END)
        for command in [start_host(project, place, me, str(me), "-n", "2") for me in (0, 1)]:
            project.check_exit(command, 0)
        run = run_of(project, 0)
    took_s = min(float(re.findall(r"TOOK (\S+)", run.log(me))[0]) for me in range(2 // hosts))
    times = run.summary["sooner"]
    assert times["took_s"] >= took_s - 0.01
    assert 50 < times["alone_s"] - times["took_s"] < 100.01  # less the merge
    assert 0.5 <= times["start_s"] < run.summary["wall_s"] - times["took_s"]
