"""A worker that joins late has the learning rate of the others."""

from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.optim.lr_scheduler import ExponentialLR

from decent.runtime.training_process.schedulers import Schedulers


def scheduler() -> ExponentialLR:
    return ExponentialLR(torch.optim.SGD([torch.zeros(1)], lr=1.0), 0.99)


@given(st.integers(0, 300))
def test_without_others_it_advances_with_each_step(steps: int) -> None:
    late, there = scheduler(), scheduler()
    for _ in range(steps):
        there.optimizer.step()
        there.step()
    schedulers = Schedulers(None, 1)
    schedulers.add({"rate": late, "other": object()})
    schedulers.advance(schedulers.expected_step_counts(steps))
    assert late.get_last_lr() == there.get_last_lr()


@given(st.integers(1, 300), st.integers(1, 40))
def test_it_follows_the_epochs_of_the_others(steps: int, epoch: int) -> None:
    there, late = scheduler(), scheduler()
    with TemporaryDirectory() as folder:
        first = Schedulers(Path(folder), 0)
        first.add({"rate": there})
        for step in range(1, steps + 1):
            there.optimizer.step()
            if step % epoch == 0:
                there.step()
            first.publish(step)
        second = Schedulers(Path(folder), 1)
        second.add({"rate": late})
        second.advance(second.expected_step_counts(steps))
    assert abs(late.last_epoch - there.last_epoch) <= 2
    if epoch == 1:
        assert late.last_epoch == steps
