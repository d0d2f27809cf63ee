"""The cost of training an ensemble, and the steps that one model can make at the same cost.

A sample costs 6 FLOPs for each multiply-add of the network: 2 forward and 4 backward. Time is
counted in FLOPs too, so that it does not depend on the machines or their load: it is the work of
the busiest machine. That assumes equal machines, one for each expert and one for the router, and
leaves out starting processes and sending weights.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from decent.experts.folder.partition import Partition
from decent.experts.model.flow import inputs_on_device
from decent.experts.model.networks import example_condition
from decent.experts.model.records import (
    COMMON,
    DENSE,
    ROUTER,
    NetworkRecord,
    expert_name,
    trained_networks,
)
from decent.experts.training.recipes import describe_untrained, training_table
from decent.model.modules import evaluation_mode

FLOPS_PER_MULTIPLY_ADD = 6


class Budget(NamedTuple):
    """The FLOPs of a training: on all machines together, and on the busiest one."""

    flops: int
    serial_flops: int


def network_budget(record: NetworkRecord) -> Budget | None:
    """Return the cost of training one network; None if its record does not tell."""
    if record.batch_size is None or record.multiply_adds is None:
        return None
    each = _flops_per_sample(record) * record.batch_size * record.steps
    return Budget(each * record.workers, each)


def _flops_per_sample(record: NetworkRecord) -> int:
    # A user's network may have no matrix product. Budgets then compare numbers of samples.
    return FLOPS_PER_MULTIPLY_ADD * (record.multiply_adds or 1)


def ensemble_records(divided: Partition) -> dict[str, NetworkRecord]:
    """Return the records of the experts, the router, and the common model if an expert has one.

    The settings stand in for a network that is not trained, and for gaps in an old record.
    """
    trained = trained_networks(divided.folder, divided.manifest.experts)
    experts = [*map(expert_name, range(divided.manifest.experts))]
    is_planned = divided.settings.common_steps > 0
    names = [*experts, ROUTER]
    is_used = any(trained[name].common if name in trained else is_planned for name in experts)
    if is_used and (is_planned or COMMON in trained):
        names.insert(0, COMMON)
    return {name: _completed(divided, name, trained.get(name)) for name in names}


def _completed(divided: Partition, name: str, record: NetworkRecord | None) -> NetworkRecord:
    """Return the record of the network `name` with steps, batch size and multiply-adds."""
    table = training_table(divided.settings, name)
    if record is None:
        record = msgspec.structs.replace(describe_untrained(divided, name), steps=table.steps)
    cost = record.multiply_adds
    if cost is None:
        condition = example_condition(record.classes, **divided.text)
        with torch.random.fork_rng(devices=[]):
            cost = multiply_adds(record.build(), record.shape, condition)
    batch_size = record.batch_size or table.batch_size
    return msgspec.structs.replace(record, batch_size=batch_size, multiply_adds=cost)


def ensemble_budget(records: Mapping[str, NetworkRecord]) -> Budget:
    """Return the cost of `ensemble_records`. The experts wait for the common model, and the router
    waits for nothing."""
    nothing = Budget(0, 0)
    budgets = {name: network_budget(record) or nothing for name, record in records.items()}
    flops = sum(each.flops for each in budgets.values())
    common = budgets.pop(COMMON, nothing)
    router = budgets.pop(ROUTER)
    experts = common.serial_flops + max(each.serial_flops for each in budgets.values())
    return Budget(flops, max(experts, router.serial_flops))


def baseline_steps(divided: Partition, name: str, batch_size: int) -> int:
    """Return the steps with which the baseline `name` has the ensemble's FLOPs, or its time."""
    budget = ensemble_budget(ensemble_records(divided))
    flops = budget.flops if name == DENSE else budget.serial_flops
    step_flops = _flops_per_sample(_completed(divided, name, None)) * batch_size
    return max(round(flops / step_flops), 1)


def multiply_adds(module: nn.Module, shape: Sequence[int], condition: Tensor | None = None) -> int:
    """Return the cost of one forward pass for one sample of `shape`, with `condition` [1] if given.

    It counts the multiply-adds of matrix products, convolutions and attention.
    """
    like = next(module.parameters(), torch.zeros(()))
    x = torch.zeros(1, *shape, dtype=like.dtype, device=like.device)
    # torch counts the plain form of attention on all devices, but not the kernel for CPUs.
    with (
        evaluation_mode(module),
        sdpa_kernel(SDPBackend.MATH),
        FlopCounterMode(display=False) as counter,
    ):
        module(*inputs_on_device(x.device, x, torch.full_like(x.flatten()[:1], 0.5), condition))
    return int(counter.get_total_flops()) // 2
