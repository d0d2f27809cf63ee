"""Training scripts in which more than `optimizer.step()` changes the parameters."""

import copy
import os
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.optim import swa_utils
from torch.utils.data import DataLoader

from decent.errors import ModelError
from decent.runtime.training_process.gossip import Gossip
from runtime.scripts import Script

TrainingLoop = Callable[[Script], object]


def averages_swapped_in(s: Script) -> None:
    """Use averaged weights for each evaluation, as torch_ema does."""
    s.begin()
    mean = [p.detach().clone() for p in s.model.parameters()]
    for _ in range(4):
        s.update()
        for average, p in zip(mean, s.model.parameters(), strict=True):
            average.lerp_(p.detach(), 0.1)
        own = [p.detach().clone() for p in s.model.parameters()]
        for values in (mean, own):
            for value, p in zip(values, s.model.parameters(), strict=True):
                p.data.copy_(value)
            s.loss()
        s.gossip.step()


def averages_in_the_end(s: Script) -> None:
    s.begin()
    averaged = swa_utils.AveragedModel(s.model)
    s.train(each=averaged.update_parameters)
    s.model.load_state_dict(averaged.module.state_dict())


def sharpness_aware(s: Script) -> None:
    """Move up the gradient, compute another one there, move back, and take a step with it."""
    s.begin()
    for _ in range(4):
        s.optimizer.zero_grad()
        s.loss().backward()
        up = [0.05 * p.grad for p in s.model.parameters() if p.grad is not None]
        with torch.no_grad():
            torch._foreach_add_([*s.model.parameters()], up)
        s.optimizer.zero_grad()
        s.loss().backward()
        with torch.no_grad():
            torch._foreach_sub_([*s.model.parameters()], up)
        s.optimizer.step()
        s.gossip.step()


def by_hand(s: Script) -> None:
    s.begin()
    for _ in range(4):
        s.model.zero_grad()
        s.loss().backward()
        with torch.no_grad():
            for p in s.model.parameters():
                p -= 0.1 * p.grad  # type: ignore[operator]
        s.gossip.step()


def lookahead(s: Script) -> None:
    s.begin()
    slow = [p.detach().clone() for p in s.model.parameters()]
    for step in range(6):
        s.update()
        if step % 3 == 2:
            for kept, p in zip(slow, s.model.parameters(), strict=True):
                kept += 0.5 * (p.data - kept)
                p.data.copy_(kept)
        s.gossip.step()


def schedule_free(s: Script) -> None:
    """Use an optimizer whose train() and eval() change the weights."""
    s.begin()
    other = [p.detach().clone() for p in s.model.parameters()]
    for _ in range(4):
        s.update()
        for share in (0.25, 1 - 1 / 0.75):
            for z, p in zip(other, s.model.parameters(), strict=True):
                p.data.lerp_(z, share)
        s.gossip.step()


def accumulated(s: Script) -> None:
    s.begin()
    for step in range(8):
        s.loss().backward()
        if step % 2:
            s.optimizer.step()
            s.optimizer.zero_grad()
        s.gossip.step()


def updates_per_step(*counts: int) -> TrainingLoop:
    def loop(s: Script) -> None:
        s.begin()
        for count in counts:
            for _ in range(count):
                s.update()
            s.gossip.step()

    return loop


def closure(s: Script) -> None:
    s.begin(torch.optim.Adam(s.model.parameters()))

    def evaluate() -> Tensor:
        s.optimizer.zero_grad()
        loss = s.loss()
        loss.backward()
        return loss

    for _ in range(3):
        s.optimizer.step(evaluate)
        s.gossip.step()


def another_optimizer(s: Script) -> None:
    s.begin()
    s.train()
    s.optimizer = torch.optim.Adam(s.model.parameters())
    s.train()


def a_group_later(s: Script) -> None:
    s.begin(torch.optim.SGD(s.model.get_submodule("0").parameters(), lr=0.1))
    s.train()
    s.optimizer.add_param_group({"params": s.model.get_submodule("2").parameters(), "lr": 0.01})
    s.train()


def in_turn(s: Script) -> None:
    """Freeze two parts in turn, as in the training of a GAN."""
    s.begin()
    for step in range(5):
        for k in (0, 2):
            s.model.get_submodule(str(k)).requires_grad_(step % 2 == k // 2)
        s.update()
        s.gossip.step()


def scaled(s: Script) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    s.begin()
    for _ in range(4):
        s.optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = s.loss()
        scaler.scale(loss).backward()
        scaler.unscale_(s.optimizer)
        nn.utils.clip_grad_norm_(s.model.parameters(), 1.0)
        scaler.step(s.optimizer)
        scaler.update()
        s.gossip.step()


def functional(s: Script) -> None:
    def loss(values: dict[str, Tensor]) -> Tensor:
        return torch.func.functional_call(s.model, values, (torch.ones(2, 3),)).square().mean()

    s.begin()
    for _ in range(4):
        named = dict(s.model.named_parameters())
        for name, gradient in torch.func.grad(loss)(named).items():
            named[name].grad = gradient
        s.optimizer.step()
        s.gossip.step()


def loaders_workers(s: Script) -> None:
    """Fork processes during training, which end while it continues."""
    s.begin()
    s.train(1)
    loader = DataLoader(torch.ones(4, 3), 2, num_workers=1, multiprocessing_context="fork")
    for batch in loader:
        s.optimizer.zero_grad()
        s.model(batch).square().mean().backward()
        s.optimizer.step()
        s.gossip.step()


def in_a_fork(s: Script) -> None:
    """Fork a process that changes its own copy of the model."""
    s.begin()
    s.train()
    child = os.fork()
    if child == 0:
        try:
            for p in s.model.parameters():
                p.data.zero_()
            s.gossip.step()
        except ModelError as error:
            os._exit(0 if "forked from" in str(error) else 2)
        finally:
            os._exit(isinstance(s.gossip, Gossip))
    assert os.waitpid(child, 0)[1] == 0
    s.train()


def elsewhere_by_default(s: Script) -> None:
    """Use another default device, as after torch.set_default_device()."""
    with torch.device("meta"):
        s.begin()
    for _ in range(4):
        s.update()
        with torch.device("meta"):
            s.gossip.step()


def marked(s: Script) -> None:
    s.begin()
    for _ in range(4):
        s.update()
        with torch.no_grad():
            for p in s.model.parameters():
                p.clamp_(-0.1, 0.1)
        s.gossip.step()


def a_copy_is_trained(s: Script) -> None:
    s.begin()
    s.model = copy.deepcopy(s.model)
    s.optimizer = torch.optim.SGD(s.model.parameters(), lr=0.1)
    s.train()


SCRIPTS: list[TrainingLoop] = [
    averages_swapped_in, averages_in_the_end, sharpness_aware, by_hand, lookahead, schedule_free,
    accumulated, closure, another_optimizer, a_group_later, in_turn, scaled, functional, in_a_fork,
    loaders_workers, marked, elsewhere_by_default,
]  # fmt: skip
