"""Take exact means if compression would spoil a parameter, such as a constant in SI units.

Compressed updates are integers on one grid, and neighbouring values share a scale.
"""

from collections.abc import Sequence

from torch.optim import Optimizer

from decent.learning.optimizer import parameter_groups
from decent.model.memory import local_shard
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.runtime.training_process.method import ExchangeMethod
from decent.runtime.world import World
from decent.schedule import Continuous

EXACT_MEANS = {"averaging": "local-sgd", "exchange.codec": "exact", "schedule.every": 1}
HUGE, SMALL, TINY, TINY_RATE = 1e7, 1e-4, 1e-7, 3e-9
FEW = 32
"""A larger tensor of tiny values among usual ones is unused, as a bias before batch norm is."""


def has_extreme_values(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether a parameter is huge, or is so small that its steps would be rounded away."""
    largest = 0.0
    for group in parameter_groups(optimizers):
        rate = group.get("max_lr", group.get("initial_lr", group.get("lr"))) or 0.0
        for values in (local_shard(p).detach() for p in group["params"] if p.requires_grad):
            size = float(values.norm(float("inf"))) if values.numel() else 0.0
            has_small_steps = size < SMALL and 0 < rate < max(size, TINY_RATE)
            if size > HUGE or has_small_steps or (0 < size < TINY and values.numel() < FEW):
                return True
            largest = max(largest, size)
    return 0 < largest < TINY


def would_spoil_values(method: ExchangeMethod, optimizers: list[Optimizer], world: World) -> bool:
    """Return whether `method` has to give way to `EXACT_MEANS`. A checkpoint keeps its method."""
    is_coded = isinstance(method.schedule, Continuous) or method.names["codec"] == "sign"
    if world.config.runtime.record or not (is_coded and has_extreme_values(optimizers)):
        return False
    if world.folder is None or world.span is None:
        return True
    stored = Checkpoints(world.folder, world.me, world.n).load_communicator_state(world.span, False)
    return "schedule" not in stored["whose"] and stored["whose"].get("codec") == "exact"
