"""The training recipe of a step, and that an interruption loses nothing of it."""

import math
import shutil
from functools import partial
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from decent import config
from decent.errors import ConfigError, ModelError, RuntimeFault
from decent.learning import Trainer
from decent.learning.recipe import (
    BFloat16Module,
    FlatAdamW,
    Recipe,
    WeightAverage,
    learning_rate_factor,
)
from decent.model.vector import learnable_parameters, to_vector
from decent.tasks.classification import Digits

RECIPE = Recipe(steps=30, warmup=5, decay=0.2, clip=1.0, ema=0.9)


class Noisy:
    """Its loss draws by itself, its model too, and it has statistics of batches."""

    name, factor = "noisy", 1.0

    def model(self) -> nn.Module:
        layers = nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 2)
        return nn.Sequential(*layers)

    def data(self, worker: int, workers: int) -> TensorDataset:
        return TensorDataset(torch.linspace(-1, 1, 100).view(50, 2))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return self.factor * (model(batch[0]) - torch.randn_like(batch[0])).square().mean()

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"first": next(model.parameters()).flatten()[0].item()}


def made(name: str = "a", recipe: Recipe = RECIPE) -> Trainer:
    rule = partial(FlatAdamW, lr=1e-3, weight_decay=0.1)
    return Trainer(Noisy(), 0, 1, 3, 8, optimizer=rule, recipe=recipe, named=("test", name))


def weights(trainer: Trainer) -> dict[str, Tensor]:
    with trainer.averaged() as model:
        return {name: value.clone() for name, value in model.state_dict().items()}


def same(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize("size", [0, 2])
def test_an_interrupted_training_resumes_to_the_bit(size: int) -> None:
    recipe = msgspec.structs.replace(RECIPE, micro_batch=size)
    whole, first, second = (made(recipe=recipe) for _ in range(3))
    other = made("b", recipe)
    for _ in range(30):
        whole.step()
    for _ in range(12):
        other.step()
        first.step()
    second.model.load_state_dict(first.model.state_dict())
    second.optimizer.load_state_dict(first.optimizer.state_dict())
    second.load_state_dict(first.state_dict())
    for _ in range(18):
        second.step()
        other.step()
    assert (second.steps, second.loss) == (30, whole.loss)
    assert same(weights(second), weights(whole))
    assert not same(weights(other), weights(whole))


def test_measures_use_the_average_and_training_the_current_weights() -> None:
    trainer = made()
    for _ in range(5):
        trainer.step()
    before = next(trainer.model.parameters()).detach().clone()
    assert trainer.evaluate()["first"] != before.flatten()[0]
    assert torch.equal(next(trainer.model.parameters()), before)


def test_steps_on_one_vector_equal_adamw() -> None:
    def adamw(model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=1e-3, weight_decay=0.1)

    one, other = made(), Trainer(
        Noisy(), 0, 1, 3, 8, optimizer=adamw, recipe=RECIPE, named=("test", "a")
    )  # fmt: skip
    for _ in range(5):
        assert one.step() == pytest.approx(other.step(), rel=1e-5)
    for a, b in zip(
        *(learnable_parameters(each.model).values() for each in (one, other)), strict=True
    ):
        torch.testing.assert_close(a, b)
    with pytest.raises(ModelError, match="learnable"):
        FlatAdamW(nn.ReLU(), lr=1.0)


@pytest.mark.parametrize("factor", [math.nan, math.inf])
def test_a_loss_that_is_not_finite_is_reported_with_worker_and_step(factor: float) -> None:
    trainer = made("expert_5")
    trainer.step()
    trainer.task.factor = factor  # type: ignore[attr-defined]
    with pytest.raises(RuntimeFault, match="expert_5, step 1: the loss"):
        trainer.step()


def test_the_gradient_is_clipped() -> None:
    """With Adam's first step of size lr whatever the gradient, look at the moment instead."""
    trainer = made(recipe=Recipe(clip=1e-3))
    trainer.step()
    [moments] = trainer.optimizer.state.values()
    assert moments["exp_avg"].norm() == pytest.approx(0.1 * 1e-3, rel=1e-4)


def test_the_learning_rate_warms_up_stays_and_decays() -> None:
    rates = [
        learning_rate_factor(step, Recipe(steps=100, warmup=10, decay=0.2)) for step in range(100)
    ]
    assert rates[0] == pytest.approx(0.1)
    assert rates[9:81] == [1.0] * 72
    assert rates[90] == pytest.approx(0.5)
    assert rates[99] == pytest.approx(0.05)
    assert [learning_rate_factor(step, Recipe(steps=5)) for step in range(5)] == [1.0] * 5


def test_a_run_can_have_a_recipe_and_an_optimizer() -> None:
    options = ["optimizer.name=SGD", "optimizer.lr=0.5", "steps=10"]
    plain, slow = (
        Trainer.of(config.load("digits", [*options, *more]), 0, 2)
        for more in ([], ["optimizer.warmup=4", "optimizer.clip=1e-3"])
    )
    start = to_vector(slow.model)
    assert plain.step() == slow.step()
    assert slow.optimizer.param_groups[0]["lr"] == 0.5 / 4
    assert np.linalg.norm(to_vector(slow.model) - start) == pytest.approx(1e-3 / 8, rel=1e-3)
    with pytest.raises(ConfigError, match="warmup"):
        Trainer.of(config.load("digits", [*options, "optimizer.warmup=soon"]), 0, 2)


@pytest.mark.parametrize("decay", [0.0, 0.5, 0.9, 0.999])
def test_the_average_has_no_bias_towards_its_beginning(decay: float) -> None:
    values = torch.randn(20, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    average = WeightAverage([torch.full((3,), 100.0, dtype=torch.float64)], decay)
    for n, value in enumerate(values, 1):
        average.update([value], n)
    powers = decay ** torch.arange(19, -1, -1, dtype=torch.float64)
    expected = (powers[:, None] * values).sum(0) / powers.sum()
    torch.testing.assert_close(average.values[0], expected)


def digits(**recipe: Any) -> Trainer:
    return Trainer(Digits(), 0, 2, 0, 24, recipe=Recipe(steps=5, **recipe))


def after_steps(trainer: Trainer) -> Tensor:
    for _ in range(5):
        trainer.step()
    return torch.from_numpy(to_vector(trainer.model))


@pytest.mark.parametrize("size", [1, 8, 12])
def test_the_parts_of_a_batch_have_the_gradient_of_the_whole(size: int) -> None:
    torch.testing.assert_close(after_steps(digits(micro_batch=size)), after_steps(digits()))


def test_a_batch_has_equal_parts() -> None:
    with pytest.raises(ConfigError, match="24"):
        digits(micro_batch=5)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("g++") is None, reason="torch.compile needs a C++ compiler")
def test_a_compiled_model_is_trained_in_the_same_way() -> None:
    torch.testing.assert_close(after_steps(digits(compile=True)), after_steps(digits()))


class Tokens(nn.Module):
    """Takes integers and a keyword, and returns a dictionary, as language models do."""

    vocabulary = 7

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(7, 4), nn.Linear(4, 7))

    def forward(self, tokens: Tensor, scale: float = 1.0) -> dict[str, Tensor]:
        scores = scale * self.layers(tokens)
        return {"scores": scores, "best": scores.argmax(-1)}


def test_in_bfloat16_a_model_keeps_its_arguments_outputs_and_attributes() -> None:
    model = Tokens()
    wrapped = BFloat16Module(model)
    tokens = torch.arange(wrapped.vocabulary)
    output = wrapped(tokens=tokens, scale=2.0)
    exact = model(tokens, 2.0)["scores"]
    assert (output["scores"].dtype, output["best"].dtype) == (torch.float32, torch.int64)
    assert not torch.equal(output["scores"], exact)
    torch.testing.assert_close(output["scores"], exact, rtol=0.02, atol=0.05)
