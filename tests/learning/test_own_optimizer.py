"""Keys of [optimizer] without a name adjust the optimizer of the task."""

import pytest
import torch

from decent import config as configs
from decent.config import Config, Optimizer
from decent.errors import ConfigError
from decent.learning import Trainer
from decent.learning.local_optimizer import SGD
from decent.learning.optimizer import make_optimizer
from decent.learning.task import complete_config
from decent.simulation.ideal.run import IdealRun

DIGITS = {"workers": 2, "task": {"name": "digits", "hidden": 4, "lr": 0.3}}


def configured(*settings: str) -> Config:
    return configs.load(DIGITS, settings)


@pytest.mark.parametrize(
    ("setting", "changed"),
    [
        ("optimizer.warmup=2", {}),
        ("optimizer.clip=1.0", {}),
        ("optimizer.precision=bfloat16", {}),
        ("optimizer.lr=0.5", {"lr": 0.5}),
        ("optimizer.momentum=0.9", {"momentum": 0.9}),
    ],
)
def test_one_key_keeps_the_other_settings(setting: str, changed: dict[str, float]) -> None:
    own = Trainer.of(configured(), 0, 2).optimizer
    adjusted = Trainer.of(configured(setting), 0, 2).optimizer
    assert type(adjusted) is type(own)
    [group] = adjusted.state_dict()["param_groups"]
    assert group == own.state_dict()["param_groups"][0] | changed


def test_the_class_and_the_groups_of_the_own_optimizer_stay() -> None:
    def own(model: torch.nn.Module) -> torch.optim.Optimizer:
        groups = [{"params": [model.weight]}, {"params": [model.bias], "weight_decay": 0.0}]
        return torch.optim.AdamW(groups, lr=0.3, weight_decay=0.1)

    optimizer = make_optimizer(Optimizer(options={"lr": 0.5}), torch.nn.Linear(2, 1), own)
    assert type(optimizer) is torch.optim.AdamW
    settings = [(group["lr"], group["weight_decay"]) for group in optimizer.param_groups]
    assert settings == [(0.5, 0.1), (0.5, 0.0)]


def test_a_name_replaces_the_optimizer_with_its_settings() -> None:
    optimizer = Trainer.of(configured("optimizer=Adam"), 0, 2).optimizer
    assert type(optimizer) is torch.optim.Adam
    assert optimizer.defaults["lr"] == 1e-3


def test_an_ideal_simulation_adjusts_it_too() -> None:
    optimizer = IdealRun(
        configured("method=ideal", "optimizer.momentum=0.9")
    ).engine.steps.optimizer
    assert isinstance(optimizer, SGD)
    assert (optimizer.lr, optimizer.momentum) == (0.3, 0.9)


def test_the_step_size_from_theory_stays() -> None:
    plain = complete_config(configs.load("ridge"), 16).optimizer
    clipped = complete_config(configs.load("ridge", ["optimizer.clip=1.0"]), 16).optimizer
    assert (clipped.name, clipped.options) == (plain.name, plain.options | {"clip": 1.0})


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("optimizer.betas=[0.9, 0.9]", "the task's optimizer SGD has no option 'betas'"),
        ("optimizer.lr=-1", "Invalid learning rate"),
    ],
)
def test_wrong_options_are_refused(setting: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Trainer.of(configured(setting), 0, 2)
