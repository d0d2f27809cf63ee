"""Several processes that train one worker together, for example on the GPUs of one machine.

They are the ranks of a process group of torch.distributed. Over it, the script averages gradients
with DistributedDataParallel, or shards the parameters with `fully_shard`. Rank 0 represents the
worker: it has the communicator, the vector that peers see, and the files.

When all ranks have to take part in something, rank 0 sends them a command. They execute commands in
`Gossip.step()` and in the merge. So peers see an ordinary worker, and the changes of peers reach
all ranks in the same way.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor, distributed, nn
from torch.optim import Optimizer

from decent.errors import ConfigError
from decent.model.inventory import ParameterInventory
from decent.model.memory import is_sharded, local_shard
from decent.runtime.world import World
from decent.store import Parameters

CONTINUE, GATHER, SCATTER, MODEL_STATE, OPTIMIZER_STATE, LOAD_OPTIMIZER = range(6)
"""the commands of rank 0"""
BUCKET = 1 << 22
"""About so many values are broadcast at once."""
FACTOR_UNITS = 1 << 16
"""commands are integers, so the factor of the learning rates is sent as a multiple of 1/this"""


class SingleProcess:
    """The process group of a worker that has only one rank, and so needs no collectives."""

    lr_factor = 1.0
    """for the learning rates; rank 0 sets it, and `release_other_ranks` passes it on"""
    target = 0
    is_over = False
    """`target` and `is_over` of rank 0's `RunProgress`, which `release_other_ranks` passes on"""
    is_first = True
    """whether this is rank 0"""
    parameters: Parameters | None = None
    """those of all ranks, as one vector; None for a single process"""

    def whole_model(self, model: nn.Module) -> nn.Module:
        """Return the model with whole parameters, to be saved in a file."""
        return model

    def whole_optimizers(self, optimizers: Sequence[Optimizer]) -> list[Any]:
        """Return the optimizers with the states of all ranks, to be saved in a checkpoint."""
        return [*optimizers]

    def serve_rank_zero(self) -> None:
        """Execute the commands of rank 0 until it lets this rank continue."""

    def release_other_ranks(self) -> None:
        """Let the other ranks continue with the script."""

    def broadcast(self, value: Any = None) -> Any:
        """Copy the buffers and frozen parameters of rank 0 to all ranks; return its `value`."""
        return value

    def broadcast_states(self, objects: Mapping[str, Any]) -> None:
        """Copy the states of these objects from rank 0 to all ranks."""


def process_group_of(
    world: World, inventory: ParameterInventory, optimizers: Sequence[Optimizer]
) -> SingleProcess:
    """Return the group of processes that trains this worker.

    Raises ConfigError if there are several and torch.distributed is not initialised.
    """
    if world.ranks > 1:
        return WorkerGroup(world, inventory, optimizers)
    return SingleProcess()


class WorkerGroup(SingleProcess):
    """The ranks of torch.distributed that train one worker together, as seen by one of them."""

    def __init__(
        self, world: World, inventory: ParameterInventory, optimizers: Sequence[Optimizer]
    ) -> None:
        _check_process_group(world.ranks)
        self.is_first = world.rank == 0
        self._commands = cast(distributed.ProcessGroup, distributed.new_group(backend="gloo"))
        self._model = inventory.model
        self._optimizers = optimizers
        self._wide = getattr(torch, inventory.layout.dtype)

        self._sharded = inventory.is_sharded
        trained = [*inventory.learnable.values()]
        frozen = inventory.frozen
        self._parameters = trained + [each for each in frozen if is_sharded(each)]
        """all that commands can name: the learnable ones first, in the order of the vector"""
        self._whole_frozen = [each for each in frozen if not is_sharded(each)]
        self._gathered: dict[int, Tensor] = {}
        """copies of frozen parameters that are sharded, by number"""
        self.changed = set[int]()
        """the parameters that only rank 0 has changed so far, by number"""
        kind = ShardedParameters if self._sharded else ReplicatedParameters
        self.parameters = kind(self, trained, self._wide)

    # commands, as rank 0 gives them

    def read(self, number: int) -> Tensor:
        """Return the values of a sharded parameter, in one dimension."""
        self._send_command(GATHER, number)
        return self._gather(number)

    def write(self, numbers: range, values: Tensor) -> None:
        """Set neighbouring parameters to `values`, which have one dimension, at all ranks."""
        self._send_command(SCATTER, numbers.start, numbers.stop)
        self._scatter(numbers, values.to(self._parameters[numbers[0]].device, self._wide))

    def model_state(self) -> dict[str, Any]:
        """Return the whole state of the model, in CPU memory."""
        self._write_back()
        self._send_command(MODEL_STATE)
        return self._model_state()

    def optimizer_state(self, number: int) -> dict[str, Any]:
        """Return the whole state of an optimizer, in CPU memory."""
        self._send_command(OPTIMIZER_STATE, number)
        return self._optimizer_state(number)

    def load_optimizer(self, number: int, state: dict[str, Any]) -> None:
        """Load the whole state of an optimizer at all ranks."""
        self._send_command(LOAD_OPTIMIZER, number)
        self._load_optimizer(number, state)

    def release_other_ranks(self) -> None:
        self._write_back()
        units = round(self.lr_factor * FACTOR_UNITS)
        self._send_command(CONTINUE, units, self.target, self.is_over)
        self.lr_factor = units / FACTOR_UNITS

    def gather(self, parameter: nn.Parameter) -> Tensor:
        """Return a parameter that can be read and written as a whole.

        For a frozen parameter that is sharded this is a copy. Changes to it reach all ranks before
        they continue.
        """
        if parameter.requires_grad or not is_sharded(parameter):
            return parameter
        number = next(k for k, each in enumerate(self._parameters) if each is parameter)
        if number not in self._gathered:
            values = self.read(number)
            self._gathered[number] = values.view(parameter.shape).to("cpu", parameter.dtype)
        return self._gathered[number]

    def _write_back(self) -> None:
        """Give all ranks the parameters that were gathered, or changed at rank 0."""
        for number, values in self._gathered.items():
            self.write(range(number, number + 1), values.reshape(-1))
        self._gathered.clear()
        waiting = deque(sorted(self.changed))
        self.changed.clear()
        while waiting:
            first = waiting.popleft()
            flats = [self._parameters[first].data.reshape(-1)]
            while waiting and waiting[0] == first + len(flats) and sum(map(len, flats)) < BUCKET:
                flats.append(self._parameters[waiting.popleft()].data.reshape(-1))
            self.write(range(first, first + len(flats)), torch.cat(flats))

    def whole_model(self, model: nn.Module) -> nn.Module:
        return GatheredModel(self, model) if self._sharded else model

    def whole_optimizers(self, optimizers: Sequence[Optimizer]) -> list[Any]:
        return [GatheredOptimizer(self, number, each) for number, each in enumerate(optimizers)]

    def _send_command(self, *command: int) -> None:
        message = torch.zeros(4, dtype=torch.int64)
        message[: len(command)] = torch.tensor(command)
        distributed.broadcast(message, 0, group=self._commands)

    # commands, as the other ranks execute them

    def serve_rank_zero(self) -> None:
        while True:
            command, *arguments = self._receive_command()
            if command == CONTINUE:
                self.lr_factor = arguments[0] / FACTOR_UNITS
                self.target = arguments[1]
                self.is_over = bool(arguments[2])
                return
            if command == GATHER:
                self._gather(arguments[0])
            elif command == SCATTER:
                self._scatter(range(*arguments[:2]), None)
            elif command == MODEL_STATE:
                self._model_state()
            elif command == OPTIMIZER_STATE:
                self._optimizer_state(arguments[0])
            else:
                self._load_optimizer(arguments[0], {})

    def _receive_command(self) -> list[int]:
        message = torch.zeros(4, dtype=torch.int64)
        distributed.broadcast(message, 0, group=self._commands)
        command: list[int] = message.tolist()
        return command

    # collective operations: all ranks call them, in the same order

    def broadcast(self, value: Any = None) -> Any:
        for each in (*self._model.buffers(), *self._whole_frozen):
            distributed.broadcast(each.data, 0)
        values = [value]
        distributed.broadcast_object_list(values, 0, group=self._commands)
        return values[0]

    def broadcast_states(self, objects: Mapping[str, Any]) -> None:
        states = self.broadcast({name: each.state_dict() for name, each in objects.items()})
        if self.is_first:
            return
        for name, each in objects.items():
            each.load_state_dict(states[name])

    def _gather(self, number: int) -> Tensor:
        data: Any = self._parameters[number].data
        values: Tensor = data.full_tensor() if is_sharded(data) else data.clone()
        return values.reshape(-1)

    def _scatter(self, numbers: range, values: Tensor | None) -> None:
        parameters = [self._parameters[k].data for k in numbers]
        sizes = [each.numel() for each in parameters]
        if values is None:  # rank 0 has them
            values = torch.empty(sum(sizes), dtype=self._wide, device=parameters[0].device)
        distributed.broadcast(values, 0)
        for parameter, own in zip(parameters, torch.split(values, sizes), strict=True):
            if is_sharded(parameter):
                local_shard(parameter).copy_(_shard_of(parameter, own))
            else:
                parameter.copy_(own.view(parameter.shape))

    def _model_state(self) -> dict[str, Any]:
        from torch.distributed.checkpoint import state_dict as states

        return states.get_model_state_dict(self._model, options=_options_for_full_state_on_cpu())

    def _optimizer_state(self, number: int) -> dict[str, Any]:
        from torch.distributed.checkpoint import state_dict as states

        optimizer = self._optimizers[number]
        return states.get_optimizer_state_dict(
            self._model, optimizer, options=_options_for_full_state_on_cpu()
        )

    def _load_optimizer(self, number: int, state: dict[str, Any]) -> None:
        from torch.distributed.checkpoint import state_dict as states

        states.set_optimizer_state_dict(
            self._model,
            self._optimizers[number],
            optim_state_dict=state,
            options=states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True),
        )


def _check_process_group(ranks: int) -> None:
    """Raise ConfigError unless torch.distributed is initialised for the ranks of one worker."""
    remedy = (
        "call torch.distributed.init_process_group() before Gossip, and train in "
        "DistributedDataParallel"
    )
    if not distributed.is_initialized():
        raise ConfigError(
            f"gpus_per_worker = {ranks}, but torch.distributed is not initialised", remedy=remedy
        )
    size = distributed.get_world_size()
    if size != ranks:
        raise ConfigError(
            f"gpus_per_worker = {ranks}, but the process group has {size} processes", remedy=remedy
        )


def _options_for_full_state_on_cpu() -> Any:
    from torch.distributed.checkpoint.state_dict import StateDictOptions  # importing it takes 0.5 s

    return StateDictOptions(full_state_dict=True, cpu_offload=True)


def _shard_of(parameter: Any, values: Tensor) -> Tensor:
    """Return this rank's shard of `values`, which are distributed like `parameter`."""
    from torch.distributed.tensor import distribute_tensor

    mesh, placements = parameter.device_mesh, parameter.placements
    whole = values.view(parameter.shape)
    return distribute_tensor(whole, mesh, placements, src_data_rank=None).to_local()


class ReplicatedParameters(Parameters):
    """The parameters of rank 0. The other ranks get their changes before they continue."""

    def __init__(self, group: WorkerGroup, tensors: Sequence[Tensor], dtype: torch.dtype) -> None:
        super().__init__(tensors, dtype)
        self._group = group

    def _put_back(self, number: int, flat: Tensor) -> None:
        super()._put_back(number, flat)
        self._group.changed.add(number)


class ShardedParameters(ReplicatedParameters):
    """The parameters of all ranks together. Each use gathers whole tensors."""

    @property
    def may_be_tiled(self) -> bool:
        return False

    def _flat(self, number: int) -> Tensor:
        return self._group.read(number)

    def _put_back(self, number: int, flat: Tensor) -> None:
        self._group.write(range(number, number + 1), flat)


class GatheredOptimizer:
    """An optimizer whose saved state contains the states of all ranks."""

    def __init__(self, group: WorkerGroup, number: int, optimizer: Optimizer) -> None:
        # checkpoints record the names of optimizer classes
        self.__class__ = type(type(optimizer).__name__, (GatheredOptimizer,), {})
        self.state_dict: Callable[[], dict[str, Any]] = lambda: group.optimizer_state(number)
        self.load_state_dict = lambda state: group.load_optimizer(number, state)


class GatheredModel(nn.Module):
    """A sharded model that can be saved like any other."""

    def __init__(self, group: WorkerGroup, model: nn.Module) -> None:
        super().__init__()
        self._group = group
        self._model = [model]  # in a list, so that it is no submodule
        self.modules = model.modules  # type: ignore[method-assign]
        self.named_buffers = model.named_buffers  # type: ignore[method-assign]

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[Any]:
        for name, each in self._model[0].named_parameters(*args, **kwargs):
            yield name, self._group.gather(each)

    def state_dict(self, *_: Any, **__: Any) -> dict[str, Any]:  # type: ignore[override]
        return self._group.model_state()
