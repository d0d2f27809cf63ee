"""Find the model that some optimizers train, and describe it in a form that stays as it is.

A script may freeze, wrap or take apart its model at any time. So `Gossip` gets an *outline*: copies
of the modules, with the script's own parameters and buffers.
"""

import gc
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any
from weakref import WeakSet, ref

from torch import Tensor, jit, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

WRAPPERS = {"OptimizedModule": "_orig_mod", "_FabricModule": "module"}
"""classes of torch.compile and of Fabric → the attribute with the model that they wrap"""
_outlines = WeakSet[nn.Module]()


def optimized_parameters(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Return what these optimizers update, each tensor once."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return [*{id(each): each for group in groups for each in group["params"]}.values()]


class ScriptModel:
    """The script's model: the modules that own the `learnable` tensors.

    The `known` modules are searched first.
    """

    def __init__(self, learnable: Sequence[Tensor], known: Sequence[nn.Module] = ()) -> None:
        self.learnable = [*learnable]
        self.kinds = [(each.dtype, each.device) for each in learnable]
        """as they are during the training"""
        self._ids = {id(each) for each in learnable}
        modules, loose = _find_owning_modules(learnable, known)
        if loose:
            found, loose = _find_owning_modules(loose, _outermost_modules(self._ids))
            modules += found
        self.references = [*map(ref, modules)]
        """weak, because the script may delete its model to free the memory"""
        self._main = {id(each) for module in modules for each in self._large_submodules_of(module)}
        copies: dict[int, Any] = {}
        outlines = [self._copy_sharing_tensors(each, copies) for each in modules]
        if loose:
            outlines.append(_module_from_tensors(loose))
        self.outline = outlines[0] if len(outlines) == 1 else nn.ModuleList(outlines)
        if not isinstance(self.outline, jit.ScriptModule):
            _outlines.add(self.outline)

    @property
    def modules(self) -> list[nn.Module]:
        """The script's modules that still exist."""
        return [module for each in self.references if (module := each()) is not None]

    @property
    def tensors(self) -> list[Tensor]:
        """The learnable parameters, and then the frozen ones and the buffers."""
        found = (each for top in self.modules for each in (*top.parameters(), *top.buffers()))
        return [*self.learnable, *(each for each in found if id(each) not in self._ids)]

    def _learnable_ids_in(self, module: nn.Module) -> set[int]:
        return self._ids & {id(each) for each in module.parameters()}

    def _large_submodules_of(self, module: nn.Module) -> list[nn.Module]:
        half = len(self._learnable_ids_in(module)) / 2
        return [each for each in module.modules() if len(self._learnable_ids_in(each)) >= half]

    def is_most_of_model(self, module: nn.Module) -> bool:
        """Return whether `module` is a trained model, or a submodule that makes up most of one."""
        return id(module) in self._main

    def has_learnable(self, module: nn.Module | None) -> bool:
        """Return whether `module` has any of the learnable parameters."""
        return module is not None and any(id(each) in self._ids for each in module.parameters())

    @property
    def training_flags(self) -> tuple[bool, ...]:
        """Which of the modules are in training mode."""
        return tuple(each.training for each in self.modules)

    @property
    def has_batch_norm(self) -> bool:
        """True if a layer normalises over the samples of a batch."""
        layers = (each for module in self.modules for each in module.modules())
        return any(each.training and "BatchNorm" in type(each).__name__ for each in layers)

    def _copy_sharing_tensors(self, module: nn.Module, copies: dict[int, Any]) -> nn.Module:
        """Return a copy of `module` that shares its tensors. `copies` is the memo, by `id`."""
        if isinstance(module, jit.ScriptModule):
            return module
        if id(module) not in copies:
            copy = object.__new__(type(module))
            copies[id(module)] = copy
            vars(copy).update(vars(module))
            vars(copy)["_parameters"] = {
                name: self._frozen_unless_trained(each, copies)
                for name, each in module._parameters.items()
            }
            vars(copy)["_modules"] = {
                name: None if each is None else self._copy_sharing_tensors(each, copies)
                for name, each in module._modules.items()
            }
        outline: nn.Module = copies[id(module)]
        return outline

    def _frozen_unless_trained(self, parameter: Any, copies: dict[int, Any]) -> Any:
        """Return a parameter that no optimizer trains as a frozen one with the same memory."""
        if type(parameter) is not nn.Parameter or id(parameter) in self._ids:
            return parameter
        frozen = nn.Parameter(parameter.detach(), requires_grad=False)
        return copies.setdefault(id(parameter), frozen)


def _find_owning_modules(
    tensors: Sequence[Tensor], modules: Iterable[nn.Module]
) -> tuple[list[nn.Module], list[Tensor]]:
    """Return the largest `modules` that own `tensors`, and the tensors that no module owns."""
    contents = [(each, {*map(id, each.parameters())}) for each in map(_unwrapped, modules)]
    contents.sort(key=lambda each: (-len(each[1]), type(each[0]).__name__))
    chosen = []
    covered = set[int]()
    for tensor in tensors:
        for module, ids in () if id(tensor) in covered else contents:
            if id(tensor) in ids:
                chosen.append(module)
                covered |= ids
                break
    return chosen, [each for each in tensors if id(each) not in covered]


def _unwrapped(module: nn.Module) -> nn.Module:
    if isinstance(module, DataParallel | DistributedDataParallel):
        return _unwrapped(module.module)
    name = WRAPPERS.get(type(module).__name__)
    return module if name is None else _unwrapped(getattr(module, name))


def _outermost_modules(ids: Collection[int]) -> Iterator[nn.Module]:
    """Yield the modules of this process that are part of no other, and have one of these tensors.

    A tensor does not know its module, so all objects are searched.
    """
    gc.collect()
    modules = [
        each
        for each in gc.get_objects()
        if issubclass(type(each), nn.Module) and "_modules" in vars(each)
    ]
    inner = {id(child) for each in modules for child in each.children()} | {*map(id, _outlines)}
    for each in modules:
        if id(each) not in inner and any(id(tensor) in ids for tensor in each.parameters()):
            yield each


def _module_from_tensors(tensors: Sequence[Tensor]) -> nn.Module:
    module = nn.Module()
    vars(module)["_parameters"] = {f"tensor{k}": each for k, each in enumerate(tensors)}
    return module
