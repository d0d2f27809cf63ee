"""Attach to fastai, whose loaders and optimizers are not those of torch.

It has no public hook for loading, so `_loaders` and `_wif` of fastai 2 are used.
experiments/programs tests them.
"""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary, proxy

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from decent.runtime.shared.patching import replace_attribute, wrap_attribute
from decent.user_scripts.choice import FrameworkInfo
from decent.user_scripts.script import ScriptObserver

_datasets = WeakValueDictionary[int, Any]()  # by the id of their loader
_stand_ins = WeakKeyDictionary[Any, Any]()  # by the optimizer of fastai


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `Learner` of this module, with its loaders and its optimizer."""
    if module.__name__ == "fastai.callback.training":
        wrap_attribute(module, "find_bs", partial(_size_of_whole_batch, script))
        return
    load: Any = import_module("fastai.data.load")
    replace_attribute(
        load, "_loaders", lambda kinds: [partial(_iterate, script, load, each) for each in kinds]
    )
    wrap_attribute(import_module("fastai.optimizer").Optimizer, "step", partial(_step, script))
    wrap_attribute(module.Learner, "fit", partial(_fit, script))
    wrap_attribute(module.Learner, "one_batch", partial(_train_on, script))


def _size_of_whole_batch(script: ScriptObserver, original: Any, batch: Any) -> Any:
    """Let `GradientAccumulation` count the samples of all workers."""
    cuts = [each.cut for each in script.loaders.in_use if each.cut.size < each.cut.whole]
    return cuts[0].whole if cuts else original(batch)


def _fit(
    script: ScriptObserver, original: Callable[..., None], learner: Any, *more: Any, **options: Any
) -> None:
    script.expect_new_training(FrameworkInfo("fastai", [learner.model]))
    if type(options.get("cbs")).__name__ == "LRFinder":
        with script.ignoring_steps():
            original(learner, *more, **options)
    else:
        original(learner, *more, **options)


def _train_on(script: ScriptObserver, original: Any, learner: Any, *arguments: Any) -> None:
    """Count a step that fastai leaves out after an overflow of float16, at this worker only."""
    precision = vars(learner).get("mixed_precision")
    if precision is not None:
        precision.skipped = False
    original(learner, *arguments)
    if precision is not None and precision.skipped and learner.opt in _stand_ins:
        script.on_skipped_step(_stand_ins[learner.opt])


def _iterate(script: ScriptObserver, load: Any, original: Any, settings: Any) -> Any:
    """Load the batches of a loader of fastai with one of torch, which decent can divide."""
    loader = settings.d
    is_plain = all(
        getattr(getattr(loader, name), "__func__", None) is getattr(load.DataLoader, name)
        for name in ("create_batches", "chunkify")
    )
    has_indices = is_plain and loader.indexed and loader.bs and loader.n
    if not (has_indices and script.is_observed and torch.is_grad_enabled()):
        return original(settings)
    items = _datasets.setdefault(id(loader), _Items(loader))
    stand_in = DataLoader(
        items,
        loader.bs,
        sampler=[*loader.sample()],
        drop_last=loader.drop_last,
        collate_fn=items.collate,
        num_workers=settings.num_workers,
        pin_memory=settings.pin_memory,
        timeout=settings.timeout,
        worker_init_fn=load._wif,
    )
    return iter(stand_in)


class _Items(Dataset[Any]):
    """The items of a `loader` of fastai."""

    def __init__(self, loader: Any) -> None:
        self.d = loader  # `_wif` looks for this name

    def __len__(self) -> int:
        return int(self.d.n)

    def __getitem__(self, index: Any) -> Any:
        return self.d.do_item(index)

    def collate(self, items: list[Any]) -> Any:
        return self.d.do_batch([each for each in items if each is not None])


def _step(script: ScriptObserver, original: Any, optimizer: Any, closure: Any = None) -> Any:
    if not script.is_observed or closure is not None:
        return original(optimizer, closure)
    if optimizer not in _stand_ins:
        kind = _FastaiAdam if "sqr_mom" in optimizer.param_groups[0] else _FastaiOptimizer
        _stand_ins[optimizer] = kind(optimizer, original)
    steps = _stand_ins[optimizer]
    for group, settings in zip(steps.param_groups, optimizer.param_groups, strict=True):
        group["lr"] = float(settings["lr"])
    return steps.step()


class _FastaiOptimizer(Optimizer):
    """A torch optimizer that makes the `step` of an `optimizer` of fastai, with its own rates."""

    def __init__(self, optimizer: Any, step: Callable[[Any], None]) -> None:
        super().__init__([{"params": [*each]} for each in optimizer.param_lists], {"lr": 0.0})
        self._optimizer: Any = proxy(optimizer)
        self._step = step

    def step(self, closure: Any = None) -> Any:
        scheduled = self._optimizer.param_groups
        scaled = [dict(each) for each in scheduled]
        for group, settings in zip(self.param_groups, scaled, strict=True):
            if "wd" in settings and group["lr"]:  # the decay stays as strong
                settings["wd"] *= settings["lr"] / group["lr"]
            settings["lr"] = group["lr"]
        self._optimizer.param_groups = scaled
        try:
            self._step(self._optimizer)
        finally:
            self._optimizer.param_groups = scheduled

    def state_dict(self) -> dict[str, Any]:
        return {"states": self._optimizer.state_dict()["state"]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        parameters = (each for group in self.param_groups for each in group["params"])
        for parameter, state in zip(parameters, state_dict["states"], strict=True):
            for name, value in state.items():
                moved = value.to(parameter.device) if torch.is_tensor(value) else value
                self._optimizer.state[parameter][name] = moved


class _FastaiAdam(_FastaiOptimizer):
    """The same for optimizers that are like Adam, which decent tells by the name of the class."""
