"""What a script writes stays as written: it is reported to the communicator, and it comes after the
corrections of peers. On the CPU, and on the path of GPUs."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn

from decent.model.device_copies import NoCopies
from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process import async_model_sync
from decent.runtime.training_process.async_model_sync import AsyncModelSync
from decent.runtime.training_process.model_sync import ModelSync
from decent.runtime.training_process.optimizer_hooks import OptimizerHooks
from runtime.scripts import net
from runtime.test_training_scripts import ACTS, Act, to_all

CHUNK = 4


class Training:
    """A loop with an optimizer for each layer, whose whole model is wanted after each step."""

    def __init__(self, on_device: bool, dtype: torch.dtype) -> None:
        self.model = net().to(dtype)
        self.optimizers: list[torch.optim.Optimizer] = [
            torch.optim.SGD(self.model.get_submodule(name).parameters(), lr=0.1) for name in "02"
        ]
        self.shared = SharedState(1, 26, "float32", chunk=CHUNK)
        if on_device:
            self.sync: ModelSync = AsyncModelSync(
                inspect_model(self.model),
                self.shared,
                lambda span: nullcontext(),
                NoCopies(),
                thread=False,
            )
        else:
            self.sync = ModelSync(inspect_model(self.model), self.shared)
        self.shared.begin(0)
        self.sync.watch_writes()
        self.hooks = OptimizerHooks(
            inspect_model(self.model), self.optimizers, self.sync, self.shared, nullcontext()
        )
        self.hooks.register()

    def mix(self, change: float) -> None:
        """Change the vector as the communicator does."""
        for chunk in range(len(self.shared.changed)):
            self.shared.earlier.before_change(chunk, MIXED)
        self.shared.state[0] += change

    def step(self, act: Act = lambda model: None) -> None:
        for optimizer in self.optimizers:
            for parameter in optimizer.param_groups[0]["params"]:
                parameter.grad = torch.full_like(parameter, 0.125)
            optimizer.step()
        act(self.model)
        self.shared.wanted[:] = self.shared.steps + 1
        self.sync.step()
        self.hooks.count_step()
        self.shared.count_step(0.0)
        while isinstance(self.sync, AsyncModelSync) and not self.sync._sent.empty():
            self.sync.synchronise_next()


@pytest.fixture(params=["cpu", "device"])
def start(request: pytest.FixtureRequest) -> Iterator[Callable[..., Training]]:
    made: list[Training] = []

    def make(dtype: torch.dtype = torch.float32) -> Training:
        made.append(Training(request.param == "device", dtype))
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
    name: str, start: Callable[..., Training]
) -> None:
    training = start()
    training.step()
    training.step(ACTS[name])
    np.testing.assert_allclose(training.shared.state[0], _vector(training), atol=1e-6)
    assert training.shared.take_written(range(1))
    training.shared.written[:] = 0
    training.step()
    assert not training.shared.written.any()


def _vector(training: Training) -> np.ndarray:
    parameters = training.sync.parameters.values()
    return torch.cat([each.detach().float().ravel() for each in parameters]).numpy()


def test_optimizers_and_peers_are_no_writes(start: Callable[..., Training]) -> None:
    training = start()
    for step in range(6):
        training.mix(0.5)
        training.step(lambda model: training.mix(-0.25))
        if step == 3:
            training.sync.sync()
    assert not training.shared.written.any()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_clamp_has_the_last_word(start: Callable[..., Training], dtype: torch.dtype) -> None:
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
def test_early_corrections_lose_nothing(start: Callable[..., Training], dtype: torch.dtype) -> None:
    """Each correction is too small for bfloat16 alone."""
    training = start(dtype)
    for optimizer in training.optimizers:
        optimizer.param_groups[0]["lr"] = 0.0
    before = training.shared.state[0].copy()
    for _ in range(128):
        training.mix(2.0**-12)
        training.step(lambda model: training.mix(2.0**-12))
    np.testing.assert_allclose(to_vector(training.model), before + 2.0**-4, atol=2.0**-8)
    training.sync.sync()
    np.testing.assert_allclose(training.shared.state[0], before + 2.0**-4, atol=1e-5)


@pytest.mark.parametrize("sizes", [(90, 5, 5), (5, 90, 5), (5, 5, 90), (45, 45, 10), (100,)])
def test_a_parameter_of_any_size_is_sent_while_training(
    sizes: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(async_model_sync, "BUCKET", 5)
    monkeypatch.setattr(async_model_sync, "MAX_SENT", 10)
    model = nn.ParameterList(torch.zeros(size) for size in sizes)
    shared = SharedState(1, 100, "float32")
    sync = AsyncModelSync(
        inspect_model(model), shared, lambda span: nullcontext(), NoCopies(), thread=False
    )
    for step in range(1, 13):
        for parameter in model:
            parameter.data.fill_(step)
        sync.step()
        shared.count_step(0.0)
        while not sync._sent.empty():
            sync.synchronise_next()
    assert shared.state[0].min() >= 10
    assert sync.copied_step >= 9
