"""A library that lacks a name which decent replaces is named, and keeps its other patches."""

import sys
from collections.abc import Callable
from importlib import import_module
from pkgutil import resolve_name
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import pytest
from attached.compare import Comparison
from attached.conftest import project as project
from attached.scripts import Habits
from attached.test_loops import PLAIN, changed
from real.runs import Project

from decent.errors import ConfigError
from decent.process import attaching
from decent.runtime.shared import patching
from decent.user_scripts import hooks
from decent.user_scripts.frameworks import accelerate, keras

RANKS = "__init__ is_global_zero global_rank local_rank"
CLIPPING = "clip_grad_norm_ clip_grad_value_"
KERAS = "keras.src.backend.torch.optimizers.torch_optimizer"
TORCHDATA = "torchdata.stateful_dataloader.stateful_dataloader"
OPACUS = "opacus.optimizers.optimizer"
PATCHED = {
    "torch": {
        "gc": "collect",
        "torch": "save",
        "torch:Tensor": "item tolist numpy __float__ __int__ __bool__",
        "torch:OutOfMemoryError": "__init__",
        "torch._dynamo:OptimizedModule": "__call__",
        "torch.amp:GradScaler": "step scale update",
        "torch.autograd": "backward grad",
        "torch.distributed": f"init_process_group get_rank barrier {hooks.ROOTED}",
        "torch.nn:Module": "train state_dict load_state_dict _apply __getstate__",
        "torch.nn.utils": f"{CLIPPING} clip_grads_with_norm_",
        "torch.nn.utils.clip_grad": CLIPPING,
        "torch.optim:Optimizer": "__init__",
        "torch.optim.lr_scheduler:ReduceLROnPlateau": "step",
        "torch.utils.data:DataLoader": "__iter__ _get_iterator",
        "torch.utils.data:DistributedSampler": "__init__",
    },
    "transformers.trainer": {
        ":Trainer": "train save_model is_world_process_zero is_local_process_zero "
        "create_accelerator_and_postprocess",
        ":TrainingArguments": "should_save",
    },
    "accelerate.accelerator": {
        ":Accelerator": "prepare_model prepare_optimizer accumulate wait_for_everyone "
        "check_trigger prepare_data_loader process_index local_process_index",
        "accelerate.data_loader:DataLoaderShard": "__iter__",
        "accelerate.data_loader:DataLoaderDispatcher": "__iter__",
        "accelerate.state:PartialState": "is_main_process is_local_main_process on_main_process "
        "on_local_main_process on_last_process on_process on_local_process",
    },
    "lightning.pytorch.trainer.trainer": {":Trainer": f"{RANKS} fit"},
    "pytorch_lightning.trainer.trainer": {":Trainer": f"{RANKS} fit"},
    "lightning.pytorch.tuner.tuning": {":Tuner": "lr_find scale_batch_size"},
    "pytorch_lightning.tuner.tuning": {":Tuner": "lr_find scale_batch_size"},
    "lightning.fabric.fabric": {":Fabric": f"{RANKS} barrier"},
    "lightning_fabric.fabric": {":Fabric": f"{RANKS} barrier"},
    "fastai.callback.training": {"fastai.callback.training": "find_bs"},
    "fastai.learner": {
        ":Learner": "fit one_batch",
        "fastai.data.load": "_loaders",
        "fastai.optimizer:Optimizer": "step",
    },
    TORCHDATA: {":StatefulDataLoader": "_get_iterator"},
    OPACUS: {":DPOptimizer": "__init__ add_noise"},
    KERAS: {":TorchOptimizer": "apply learning_rate", "keras:Model": "evaluate save save_weights"},
}
"""a module whose import decent awaits → a module or class, perhaps of that module → its names"""
IMITATED = ("fastai", "torchdata", "keras")
"""libraries that the tests do not install, or that need a backend"""
ROWS = [
    (module, module + owner if owner.startswith(":") else owner, name)
    for module, owners in PATCHED.items()
    for owner, names in owners.items()
    for name in names.split()
]
Patches = set[tuple[object, str]]


class Absent:
    """Hides an attribute of a class, even if a base class has it."""

    def __get__(self, *_: object) -> None:
        raise AttributeError


def imitate(library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put a library into `sys.modules` that has only the names in the table."""
    modules: dict[str, Any] = {library: ModuleType(library)}
    modules[library].__version__ = "9.9"
    for _, owner, name in (row for row in ROWS if row[0].startswith(library)):
        path, _, kind = owner.partition(":")
        found = modules.setdefault(path, ModuleType(path))
        if kind:
            found = vars(found).setdefault(kind, type(kind, (), {"__module__": path}))
        setattr(found, name, {"_loaders": [], "learning_rate": property()}.get(name, print))
    for path, module in modules.items():
        monkeypatch.setitem(sys.modules, path, module)


def find(owner: str) -> Any:
    return resolve_name(owner) if ":" in owner else import_module(owner)


@pytest.fixture
def attach(module: str, monkeypatch: pytest.MonkeyPatch) -> Callable[[], Patches]:
    """A function that returns what decent would replace for `module`, and replaces nothing."""
    library = module.partition(".")[0]
    if library in IMITATED:
        imitate(library, monkeypatch)
    imported = import_module(module)
    if module != "torch":
        import_module(f"decent.user_scripts.frameworks.{attaching.FRAMEWORKS[module]}")
    patches: Patches = set()
    monkeypatch.setattr(patching, "missing", [])
    monkeypatch.setitem(vars(patching), "setattr", lambda *given: patches.add(given[:2]))
    monkeypatch.setitem(vars(accelerate), "setattr", Mock())  # for attributes of instances
    monkeypatch.setattr(hooks, "register_module_parameter_registration_hook", Mock())

    def run() -> Patches:
        if module == "torch":
            hooks.install_hooks(Mock())
        else:
            attaching._attach_to_framework(Mock(), imported)
        if module == KERAS:
            keras._observe_models(Mock())
        return patches

    return run


def listed(module: str) -> Patches:
    return {(find(owner), name) for each, owner, name in ROWS if each == module}


def with_version(module: str) -> str:
    library = module.partition(".")[0]
    return f"{library} {sys.modules[library].__version__}"


def test_the_table_has_all_libraries() -> None:
    assert PATCHED.keys() == {"torch", *attaching.FRAMEWORKS}


@pytest.mark.parametrize("module", PATCHED)
def test_the_table_has_all_names(module: str, attach: Callable[[], Patches]) -> None:
    assert attach() == listed(module)
    assert patching.missing == []


@pytest.mark.parametrize(("module", "owner", "name"), [row for row in ROWS if row[1] != "gc"])
def test_a_missing_name_is_named_and_skipped(
    module: str,
    owner: str,
    name: str,
    attach: Callable[[], Patches],
    capsys: pytest.CaptureFixture[str],
) -> None:
    found = find(owner)
    with pytest.MonkeyPatch.context() as patch:
        if isinstance(found, type):
            patch.setattr(found, name, Absent())
        else:
            patch.delattr(found, name)
        patches = attach()
    assert patches == listed(module) - {(found, name)}
    assert patching.missing == [f"{with_version(module)} lacks {found.__name__}.{name}"]
    assert patching.missing[0] in capsys.readouterr().out


CLASSES = [(k, each[1:]) for k, owners in PATCHED.items() for each in owners if each[0] == ":"]


@pytest.mark.parametrize(("module", "kind"), CLASSES)
def test_a_missing_class_is_named(
    module: str, kind: str, attach: Callable[[], Patches], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only without that of Opacus does the run end: its peers could remove the noise."""
    monkeypatch.delattr(sys.modules[module], kind)
    if module == OPACUS:
        with pytest.raises(ConfigError) as raised:
            attach()
        text = str(raised.value)
    else:
        attach()
        [text] = patching.missing
    assert text.startswith(f"{with_version(module)} lacks ")
    assert kind in text


def check_undivided(both: Comparison, because: str) -> None:
    both.run_alone()
    run = both.run_together(2)
    run.check_merged([0, 1])
    both.check_same_result()
    assert any(f"not divided, because {because}" in each for each in run.summary["notices"])
    for worker in (0, 1):
        assert both.together.read(worker).total() >= 0.9 * both.alone.read().total()


@pytest.mark.real
def test_a_run_goes_on_undivided(project: Project) -> None:
    package = project.folder / "torchdata"
    (package / "stateful_dataloader").mkdir(parents=True)
    (package / "__init__.py").write_text("__version__ = '9.9'")
    (package / "stateful_dataloader/stateful_dataloader.py").write_text(
        "class StatefulDataLoader: ..."
    )
    both = Comparison(project, f"import {TORCHDATA}\n{PLAIN}")
    check_undivided(both, "torchdata 9.9 lacks StatefulDataLoader._get_iterator")


HIDDEN_UNTIL_TRAINING = """class Own(Trainer):
    def __getattribute__(self, name):
        if name == {name!r} and not self.is_in_train:
            raise AttributeError(name)
        return super().__getattribute__(name)
"""


@pytest.mark.long
@pytest.mark.real
@pytest.mark.parametrize("name", ["get_batch_samples", "training_step"])
def test_a_trainer_without_a_method_trains_on_all_batches(project: Project, name: str) -> None:
    script = Habits("transformers", size=4, accumulated=2).script()
    script = changed(script, "class Own(Trainer):\n", HIDDEN_UNTIL_TRAINING.format(name=name))
    library = with_version(import_module("transformers").__name__)
    check_undivided(Comparison(project, script), f"{library} lacks Own.{name}")
