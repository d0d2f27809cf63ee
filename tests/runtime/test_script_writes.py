"""What a script writes stays as written: it is reported to the communicator, and it comes after the
corrections of peers."""

from collections.abc import Callable, Iterator

import numpy as np
import pytest
import torch
from torch import nn

from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.training_process.optimizer_hooks import OptimizerHooks
from runtime.host import Training
from runtime.scripts import net
from runtime.test_training_scripts import ACTS, Act, to_all


class Loop(Training):
    """A loop with an optimizer for each layer, whose whole model is wanted after each step."""

    def __init__(self, dtype: torch.dtype) -> None:
        model = net().to(dtype)
        self.optimizers: list[torch.optim.Optimizer] = [
            torch.optim.SGD(model.get_submodule(name).parameters(), lr=0.1) for name in "02"
        ]
        super().__init__(model, self.optimizers)
        self.stored.watch_writes()
        self.mix = self.host.mix
        self.hooks = OptimizerHooks(inspect_model(model), self.optimizers, self.runner)
        self.hooks.register()

    def step(self, act: Act = lambda model: None) -> None:
        self.host.ask_for_model()
        for optimizer in self.optimizers:
            for parameter in optimizer.param_groups[0]["params"]:
                parameter.grad = torch.full_like(parameter, 0.125)
            optimizer.step()
        act(self.model)
        self.end_step()
        self.hooks.count_step()


@pytest.fixture
def start() -> Iterator[Callable[..., Loop]]:
    made: list[Loop] = []

    def make(dtype: torch.dtype = torch.float32) -> Loop:
        made.append(Loop(dtype))
        return made[-1]

    yield make
    for each in made:
        each.hooks.close()


WRITES = [
    "clamp_",
    ".data.clamp_",
    ".data = …",
    "set_",
    "NumPy",
    "vector_to_parameters",
    "init",
    "load_state_dict",
    "pruned for good",
]


@pytest.mark.parametrize("name", WRITES)
def test_a_write_is_reported_once_together_with_its_values(
    name: str, start: Callable[..., Loop]
) -> None:
    training = start()
    training.step()
    training.step(ACTS[name])
    np.testing.assert_allclose(training.host.vector, _vector(training), atol=1e-6)
    assert training.host.worker.context.take_written(range(1))
    training.host.copy.written[:] = 0
    training.step()
    assert not training.host.copy.written.any()


def _vector(training: Loop) -> np.ndarray:
    parameters = training.stored.learnable.ordered
    return torch.cat([each.detach().float().ravel() for each in parameters]).numpy()


def test_optimizers_and_peers_are_no_writes(start: Callable[..., Loop]) -> None:
    training = start()
    for step in range(6):
        training.mix(0.5)
        training.step(lambda model: training.mix(-0.25))
        if step == 3:
            training.settle()
    assert not training.host.copy.written.any()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_clamp_has_the_last_word(start: Callable[..., Loop], dtype: torch.dtype) -> None:
    training = start(dtype)

    def clamp(model: nn.Module) -> None:
        training.mix(-3.0)  # too late for this step
        to_all(lambda parameter: parameter.data.clamp_(min=0.25))(model)

    for _ in range(5):
        training.mix(-2.0)
        training.step(clamp)
        rounding = 4 * torch.finfo(dtype).eps  # of the values before the clamp
        assert to_vector(training.model).min() == pytest.approx(0.25, abs=rounding)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_early_corrections_lose_nothing(start: Callable[..., Loop], dtype: torch.dtype) -> None:
    """Each correction is too small for bfloat16 alone."""
    training = start(dtype)
    for optimizer in training.optimizers:
        optimizer.param_groups[0]["lr"] = 0.0
    before = training.host.vector.copy()
    for _ in range(128):
        training.mix(2.0**-12)
        training.step(lambda model: training.mix(2.0**-12))
    np.testing.assert_allclose(to_vector(training.model), before + 2.0**-4, atol=2.0**-8)
    training.settle()
    np.testing.assert_allclose(training.host.vector, before + 2.0**-4, atol=1e-5)


@pytest.mark.parametrize("sizes", [(90, 5, 5), (5, 90, 5), (5, 5, 90), (45, 45, 10), (100,)])
def test_a_parameter_of_any_size_is_read_while_training(sizes: tuple[int, ...]) -> None:
    training = Training(nn.ParameterList(torch.zeros(size) for size in sizes), chunk=7)
    for step in range(1, 4):
        training.host.ask_for_model()
        for parameter in training.model.parameters():
            parameter.data.fill_(step)
        training.end_step()
        assert (training.host.vector == step).all()
