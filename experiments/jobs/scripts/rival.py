"""Run a script as one rank of a rival: rival.py METHOD PERIOD LR MOMENTUM SCRIPT ARGUMENTS...

The script wraps its model in DistributedDataParallel, and this file sets how that communicates.
"""

import runpy
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.optim.optimizer import register_optimizer_step_post_hook

RANK = 4


class DiLoCo:
    """After every `period` steps, applies the ranks' mean change with Nesterov's momentum."""

    def __init__(self, model: nn.Module, period: int, lr: float, momentum: float) -> None:
        self._parameters = [each.detach() for each in model.parameters() if each.requires_grad]
        self._anchor = parameters_to_vector(self._parameters)
        self._velocity = torch.zeros_like(self._anchor)
        self._period = period
        self._lr = lr
        self._momentum = momentum
        self._steps = 0

    def after_step(self, *_: object) -> None:
        self._steps += 1
        if self._steps % self._period:
            return
        total = (parameters_to_vector(self._parameters) - self._anchor).half()
        dist.all_reduce(total)
        change = total.float() / dist.get_world_size()
        self._velocity.mul_(self._momentum).add_(change)
        self._anchor.add_(change.add_(self._velocity, alpha=self._momentum), alpha=self._lr)
        parts = self._anchor.split([each.numel() for each in self._parameters])
        for parameter, part in zip(self._parameters, parts, strict=True):
            parameter.copy_(part.view_as(parameter))


def keep_training_metrics_local() -> None:
    """Stop TRL from gathering metrics in every step, which would make DiLoCo's ranks wait."""
    from accelerate import Accelerator

    gather = Accelerator.gather_for_metrics

    def gather_in_evaluation(accelerator: Accelerator, values: Any, **options: Any) -> Any:
        return values if torch.is_grad_enabled() else gather(accelerator, values, **options)

    Accelerator.gather_for_metrics = gather_in_evaluation


def main() -> None:
    _, method, period, lr, momentum, *sys.argv = sys.argv
    original = DistributedDataParallel.__init__

    def initialise(wrapper: DistributedDataParallel, model: nn.Module, **_: Any) -> None:
        original(
            wrapper,
            model,
            init_sync=False,  # all ranks have the same seed
            broadcast_buffers=False,
            gradient_as_bucket_view=True,
            bucket_cap_mb=10_000 if method == "powersgd" else 5,  # with gloo, it needs one bucket
        )
        if method == "fp16":
            wrapper.register_comm_hook(None, fp16_compress_hook)
        elif method == "powersgd":
            state = PowerSGDState(None, RANK, start_powerSGD_iter=2)
            wrapper.register_comm_hook(state, powerSGD_hook)
        else:
            wrapper.require_backward_grad_sync = False
            keep_training_metrics_local()
            outer = DiLoCo(model, int(period), float(lr), float(momentum))
            register_optimizer_step_post_hook(outer.after_step)

    DistributedDataParallel.__init__ = initialise
    dist.init_process_group("gloo")
    runpy.run_path(sys.argv[0], run_name="__main__")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
