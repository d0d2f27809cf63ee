"""Attach to a script that has a loop of its own, and an `Accelerator`."""

from collections.abc import Callable, Iterator
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, proxy

from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from accelerate.state import PartialState, do_nothing

from decent.runtime.shared.patching import replace_attribute, wrap_attribute
from decent.user_scripts import main_process
from decent.user_scripts.choice import FrameworkInfo, SplitMode
from decent.user_scripts.hooks import override_unless_main
from decent.user_scripts.script import ScriptObserver

NAME = "Accelerate"
OF_TRAINERS = WeakSet[Any]()
"""Accelerators that keep the index 0, because trainers such as GRPO's slice their batches by it"""


def attach(script: ScriptObserver, module: ModuleType) -> None:
    """Observe each `Accelerator` of this module."""
    hooks = _Hooks(script)
    for name in ("prepare_model", "prepare_optimizer", "accumulate", "wait_for_everyone"):
        wrap_attribute(module.Accelerator, name, getattr(hooks, name))
    wrap_attribute(module.Accelerator, "check_trigger", hooks.check_trigger)
    for kind in (DataLoaderShard, DataLoaderDispatcher):
        wrap_attribute(kind, "__iter__", hooks.iterate)
    for name in ("is_main_process", "is_local_main_process"):
        override_unless_main(script, PartialState, name, False)
    for kind in ("", "local_", "main_", "local_main_", "last_"):
        wrap_attribute(PartialState, f"on_{kind}process", hooks.on_process)
    wrap_attribute(module.Accelerator, "prepare_data_loader", hooks.prepare_data_loader)
    for name in ("process_index", "local_process_index"):
        replace_attribute(module.Accelerator, name, lambda _: property(hooks.index_for_script))
        setattr(PartialState, name, property(hooks.index, partial(_store, name)))


def _store(name: str, state: Any, value: int) -> None:
    """Keep Accelerate's own index, which its `AcceleratorState` copies."""
    vars(state)[name] = value


class _Hooks:
    """Wrappers for methods of Accelerate. Each gets the original method as its first argument."""

    def __init__(self, script: ScriptObserver) -> None:
        self._script = script
        self._models = WeakKeyDictionary[Any, list[Any]]()  # by Accelerator
        self._accumulating: Any = None  # the Accelerator
        self._is_preparing = False  # a loader, for which Accelerate itself reads the index

    def index(self, state: Any) -> int:
        return 0 if self._script.has_own_gossip else main_process.shown_rank()

    def index_for_script(self, accelerator: Any) -> int:
        if self._is_preparing or accelerator in OF_TRAINERS:
            return 0
        main_process.note_question()
        return self.index(accelerator)

    def on_process(
        self, original: Any, state: Any, function: Any = None, *more: Any, **named: Any
    ) -> Any:
        decorated = original(state, function, *more, **named)
        return decorated if function is None or state.is_main_process else do_nothing

    def prepare_data_loader(self, original: Any, *arguments: Any, **options: Any) -> Any:
        self._is_preparing = True
        try:
            return original(*arguments, **options)
        finally:
            self._is_preparing = False

    def prepare_model(self, original: Any, accelerator: Any, *given: Any, **options: Any) -> Any:
        model = original(accelerator, *given, **options)
        self._models.setdefault(accelerator, []).append(model)
        return model

    def prepare_optimizer(self, original: Any, accelerator: Any, *more: Any, **options: Any) -> Any:
        models = self._models.setdefault(accelerator, [])
        # The script may count its batches, so it gets all of them if they can be divided.
        self._script.framework = FrameworkInfo(NAME, models, prefers_batch=True)
        return original(accelerator, *more, **options)

    def accumulate(self, original: Any, accelerator: Any, *models: Any) -> Any:
        if self._script.framework.name == NAME and accelerator.gradient_state.in_dataloader:
            self._script.framework.accumulated = accelerator.gradient_accumulation_steps
            self._accumulating = proxy(accelerator)
        return original(accelerator, *models)

    def wait_for_everyone(self, original: Callable[[Any], None], accelerator: Any) -> None:
        original(accelerator)
        if self._script.is_observed:
            self._script.wait_for_main("wait_for_everyone")

    def check_trigger(self, original: Callable[[Any], bool], accelerator: Any) -> bool:
        """Return whether any worker has set the trigger, or the first one has ended the run."""
        is_set = self._script.mean_over_workers(float(original(accelerator))) > 0
        training = self._script.current_training
        return is_set or (training is not None and training.is_over)

    def iterate(self, original: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        """Yield only this worker's batches of each gradient accumulation window of `loader`."""
        if isinstance(loader, DataLoaderDispatcher):  # which loads only at the index 0
            loader.state = SimpleNamespace(**vars(loader.state))
        batches = original(loader)
        for batch in batches:
            training = self._script.current_training
            is_divided = training is not None and training.division.way is SplitMode.ACCUMULATION
            if training is None or not is_divided or not self._trains_on(loader):
                yield batch
                self._script.loaders.complete_sums()  # its last batch is followed by no request
                continue
            accelerator = self._accumulating
            size = accelerator.gradient_accumulation_steps
            group = [batch]
            while (accelerator.step + len(group)) % size and not loader.end_of_dataloader:
                group.append(next(batches))
            own = training.share.own_batches(len(group))
            accelerator.step += len(group) - len(own)
            is_last = loader.end_of_dataloader
            for number in own:
                loader.end_of_dataloader = is_last and number == own[-1]
                yield group[number]

    def _trains_on(self, loader: Any) -> bool:
        script = self._script
        return script.framework.name == NAME and script.loaders.trains_on(loader.base_dataloader)
