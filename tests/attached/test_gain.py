"""Compare the estimated speed-up with the true one, on simulated machines."""

import subprocess
import sys
from collections import UserDict
from itertools import product
from unittest.mock import MagicMock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from decent.observe.sooner import describe_speedup
from decent.system import LINUX
from decent.user_scripts.agreement import StepAgreement
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.loaders.samplers import width_of
from decent.worker.parts.bounds import WHOLE, PartSizes
from decent.worker.parts.chooser import PartChooser, TimedStep
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Offer, Part, StepFacts

STEPS = 200
BATCH = 16
LENGTHS = {"equal": (1, 1), "random": (STEPS, BATCH), "buckets": (STEPS, 1)}
"""the shapes in which the samples' lengths are drawn"""


def reported_to_true(
    lengths: str,
    workers: int,
    fixed: float,
    seed: int,
    noise: float = 0.04,
    test_s: float = 0.0,
    growing_s: float = 0.0,
) -> float | None:
    """Return the ratio of the estimated time alone to the true one.

    The machine's speed drifts, and it shares its core. The first trial includes a test of `test_s`,
    and needs `growing_s` for new memory.
    """
    random = np.random.default_rng(seed)
    tokens = np.broadcast_to(random.lognormal(3, 0.4, LENGTHS[lengths]).astype(int), (STEPS, BATCH))
    slowdowns = np.exp(random.normal(0, 0.02, STEPS).cumsum() + random.normal(0, noise, STEPS))

    def step_s(step: int, part: np.ndarray) -> float:
        return slowdowns[step] * (fixed + part.max() * len(part) / (30 * BATCH))

    chooser = PartChooser(0, 0, 0, 0.0, Offer())
    chooser.divide(PartSizes.of_samples(BATCH, 1, workers), 0.0, among=workers)
    agreement = StepAgreement(0)
    now_s = 0.0
    alone_s = test_s
    for step, batch in enumerate(tokens):
        part = batch[chooser.bounds_at(step).to_indices(BATCH)]
        waited_s = 0.2 * random.integers(2)
        took_s = step_s(step, part) + waited_s
        grew_s = 0.0
        if len(part) == BATCH and chooser.speedup.trials == 1:
            grew_s = growing_s
            took_s += test_s + grew_s
        now_s += took_s
        alone_s += step_s(step, batch)
        timed = TimedStep(len(part) / BATCH, took_s, without_core_s=waited_s, width=part.max())
        chooser.on_step(timed._replace(growing_s=grew_s), now_s)
        facts = StepFacts(step, 0, 1.0, (0, 0, 0), part.max())
        agreement.record(facts)
        peers = {
            worker: PeerPosition(step, Part(1 / workers, facts=facts._replace(width=each.max())))
            for worker, each in enumerate(np.split(batch, workers)[1:], start=1)
        }
        agreement.compare(peers, is_whole=False, ahead=1)
    estimate = chooser.speedup.estimate(now_s, agreement.padding)
    return estimate and estimate[1] / alone_s


@pytest.mark.long(unless=["buckets"])
@pytest.mark.parametrize("lengths", LENGTHS)
def test_most_trainings_get_an_estimate_within_a_tenth(lengths: str) -> None:
    ratios = [reported_to_true(lengths, *each) for each in product([2, 4], [0, 0.2], range(10))]
    errors = [abs(each - 1) for each in ratios if each]
    assert len(errors) >= 0.8 * len(ratios)
    assert np.quantile(errors, 0.9) < 0.1


def test_noisy_steps_give_no_gain() -> None:
    assert not any(reported_to_true("equal", 2, 0.0, seed, noise=0.2) for seed in range(10))


def test_a_test_during_a_trial_is_not_taken_for_the_time_of_a_step() -> None:
    assert reported_to_true("equal", 2, 0.0, 0, test_s=2.0) == pytest.approx(1, rel=0.1)


@pytest.mark.parametrize("seed", range(5))
def test_new_memory_in_a_trial_does_not_raise_the_gain(seed: int) -> None:
    assert reported_to_true("equal", 2, 0.0, seed, growing_s=0.25) == pytest.approx(1, rel=0.1)


GROWS_ONCE = """
import mmap
from decent.system.resources import PageFaults

size = mmap.PAGESIZE * PageFaults.so_far().peak_pages + 2**28  # a parent's peak is inherited
for length in (size, size // 2):
    before = PageFaults.so_far()
    b"x" * length
    print(PageFaults.so_far().growing_s(before))
"""


@pytest.mark.skipif(not LINUX, reason="only Linux counts the page faults of a thread")
def test_only_memory_beyond_the_peak_counts_as_growing() -> None:
    printed = subprocess.check_output([sys.executable, "-c", GROWS_ONCE])
    first_s, second_s = map(float, printed.split())
    assert first_s > second_s == 0


@pytest.mark.parametrize("ahead", [0, 1])
def test_each_step_has_the_width_of_its_own_batch(ahead: int) -> None:
    """accelerate fetches one batch in advance, so no fetch belongs to the last step of a pass."""
    loaders = LoaderTracker(MagicMock(), "auto", lambda: None, lambda _: None)
    loaders.steps = MagicMock(step=0, is_over=False, place=(0, 1), bounds_of_batch=lambda _: WHOLE)
    loaders.steps.repeats.return_value = False
    loader = DataLoader([torch.zeros(1 + k // 2) for k in range(10)], batch_size=2)
    batches = loaders.iterate(iter, loader)
    for _ in range(ahead):
        next(batches)
    widths = []
    for _ in range(len(loader)):
        next(batches, None)
        loaders.backward_calls += 1
        loaders.on_step()
        widths.append(loaders.training[0].latest.width)
    assert widths[1:] == [2, 3, 4, 5]  # the first step does not show how far ahead the script is


@pytest.mark.parametrize(
    ("batch", "width"),
    [
        (torch.zeros(4, 3, 5), 15),
        ([torch.zeros(4, 7), torch.zeros(4), torch.zeros(())], 8),
        (UserDict(tokens=torch.zeros(4, 7), texts=["a"] * 4), 7),
        (({"tokens": torch.zeros(4, 7)}, torch.zeros(30, 2)), 7),
        (torch.nested.nested_tensor([torch.zeros(2)] * 4, layout=torch.jagged), 0),
        (None, 0),
    ],
)
def test_the_width_of_a_batch(batch: object, width: int) -> None:
    assert width_of(batch, 4) == width


def test_the_start_is_named_if_it_lowers_the_gain() -> None:
    times = {"took_s": 10.0, "alone_s": 20.0, "start_s": 4.0}
    assert describe_speedup(times, 1, wall_s=20.0).endswith("alone; 1.20 times with the start")
    assert describe_speedup(times | {"start_s": 0.1}, 1, wall_s=10.2).endswith("saved")
