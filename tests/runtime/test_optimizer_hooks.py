"""What Gossip observes of the optimizers in its process."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from decent.errors import ModelError
from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.training_process.optimizer_hooks import OptimizerHooks
from decent.worker.jobs import SetResidual
from runtime.host import Training
from runtime.scripts import net


def hooks(model: nn.Module, *optimizers: torch.optim.Optimizer) -> tuple[OptimizerHooks, Training]:
    """Return the hooks for `model`, and both ends of its jobs."""
    training = Training(model, optimizers)
    return OptimizerHooks(inspect_model(model), [*optimizers], training.runner), training


def set_residual(training: Training, own: float, values: Any) -> None:
    training.host.add(SetResidual(own, np.asarray(values, np.float32)))
    training.runner.serve()


@contextmanager
def registered(hooks: OptimizerHooks) -> Iterator[OptimizerHooks]:
    hooks.register()
    try:
        yield hooks
    finally:
        hooks.close()


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(module.parameters(), lr=1.0)


def test_optimizers_that_gossip_was_not_given_are_noted() -> None:
    model = net()
    one, other = sgd(model.get_submodule("0")), sgd(model.get_submodule("2"))
    with registered(hooks(model, one)[0]) as found:
        for each in (one, other, sgd(net())):
            each.step()
    no_optimizer, unknown_optimizer = found.notes
    assert "2.weight, 2.bias" in no_optimizer
    assert "SGD" in unknown_optimizer
    with registered(hooks(model, one, other)[0]) as found:
        other.step()
    assert found.notes == []
    with pytest.raises(ModelError, match="SGD"):
        hooks(model, sgd(net()))


def test_a_short_unfreezing_is_noticed() -> None:
    model = net()
    model.get_parameter("2.weight").requires_grad_(False)
    optimizer = sgd(model)
    with registered(hooks(model, optimizer)[0]):
        model.get_parameter("2.weight").requires_grad_(True)
        with pytest.raises(ModelError, match=r"2\.weight has become learnable"):
            optimizer.step()


class Words(nn.Module):
    def __init__(self, sparse: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(5, 2, sparse=sparse)
        self.unused = nn.Linear(2, 2)


class Wrapper(torch.optim.SGD):
    """An optimizer that calls the step of another one."""

    def __init__(self, base: torch.optim.Optimizer) -> None:
        super().__init__(base.param_groups[0]["params"], lr=0.0)
        self.base = base

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        if closure is not None:
            closure()
        self.base.step()


@pytest.mark.parametrize("sparse", [False, True])
def test_a_residual_reaches_every_gradient_once(sparse: bool) -> None:
    """Also if one optimizer calls another, and after a step that has failed."""

    def fail() -> None:
        raise ArithmeticError

    model = Words(sparse)
    optimizers = [sgd(model.table), Wrapper(sgd(model.unused))]
    found, training = hooks(model, *optimizers)
    with registered(found):
        set_residual(training, 0.0, np.zeros(16))
        before = to_vector(model)
        with pytest.raises(ArithmeticError):
            optimizers[1].step(fail)
        model.unused.zero_grad()
        set_residual(training, 0.0, 0.5 * np.arange(16))
        model.table(torch.tensor([3])).sum().backward()
        for each in optimizers:
            each.step()
        training.end_step()
        gradient = 0.5 * np.arange(16)
        gradient[6:8] += 1.0
        np.testing.assert_allclose(training.settle(), before - gradient, atol=1e-6)


@pytest.mark.parametrize("fused", [False, True])
def test_a_residual_is_not_scaled_with_the_loss(fused: bool) -> None:
    """A GradScaler divides the gradients itself, or lets a fused optimizer do it."""
    model = nn.Linear(2, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, fused=fused)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    found, training = hooks(model, optimizer)
    with registered(found):
        set_residual(training, 0.0, [0.5, 1.0])
        before = to_vector(model)
        scaler.scale(model(torch.ones(1, 2)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        training.end_step()
        np.testing.assert_allclose(training.settle(), before - [1.5, 2.0], atol=1e-5)
