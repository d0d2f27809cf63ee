"""Lets a script take part in a run although it has no `Gossip` (see `user_scripts`)."""

import ast
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from decent.errors import ConfigError, DecentError
from decent.files.run_folder import RunFolder
from decent.inputs.notebook import python_sources
from decent.inputs.script import LINES_TO_ADD
from decent.process.written_files import log_written_files
from decent.runtime.shared import moved_classes
from decent.runtime.shared.imports import after_import
from decent.runtime.shared.patching import noting_missing_names
from decent.runtime.shared.project import find_modules
from decent.runtime.world import World
from decent.user_scripts import hooks, limits, main_process
from decent.user_scripts.files import OwnFiles
from decent.user_scripts.script import ScriptObserver
from decent.worker.parts.bounds import PartBounds

FRAMEWORKS = {
    "transformers.trainer": "transformers",
    "accelerate.accelerator": "accelerate",
    "lightning.pytorch.trainer.trainer": "lightning",
    "lightning.pytorch.tuner.tuning": "lightning",
    "lightning.fabric.fabric": "lightning",
    "pytorch_lightning.trainer.trainer": "lightning",
    "pytorch_lightning.tuner.tuning": "lightning",
    "lightning_fabric.fabric": "lightning",
    "fastai.callback.training": "fastai",
    "fastai.learner": "fastai",
    "torchdata.stateful_dataloader.stateful_dataloader": "torchdata",
    "opacus.optimizers.optimizer": "opacus",
    # Keras has no public name for the base of its optimizers
    "keras.src.backend.torch.optimizers.torch_optimizer": "keras",
}
"""a module of a framework → the module of `decent.user_scripts.frameworks` for it"""
_redirections: list[OwnFiles] = []


def names_used_with_decent(world: World) -> set[str]:
    """Return all global names and attributes in the user's code; empty unless it imports decent.

    An import for `decent.log` does not count, so that this changes nothing about the training.
    """
    files = {*find_modules(world.config).values()}
    if world.config.script.file is not None:
        files.add(Path(world.config.script.file))
    if not any(map(_uses_more_than_log, files)):
        return set()
    return set[str]().union(*map(names_used_in_file, files))


def _uses_more_than_log(file: Path) -> bool:
    nodes: list[ast.AST] = []
    with suppress(OSError):
        for source in python_sources(file.read_bytes(), file.name):
            with suppress(SyntaxError, ValueError):
                nodes += ast.walk(ast.parse(source))
    imports = [name for each in nodes if isinstance(each, ast.Import) for name in each.names]
    aliases = {"decent", *(each.asname for each in imports if each.name == "decent")}
    logs = {each.value for each in nodes if isinstance(each, ast.Attribute) and each.attr == "log"}
    taken = {each.name for each in imports}
    for each in nodes:
        if isinstance(each, ast.ImportFrom):
            taken |= {f"{each.module}.{name.name}" for name in each.names}
        elif isinstance(each, ast.Name) and each.id in aliases and each not in logs:
            return True
    return any(name.startswith("decent.") for name in taken - {"decent.log"})


def names_used_in_file(file: Path) -> set[str]:
    """Return the global names, attributes and modules that the code of a file uses."""
    left = []
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    with suppress(OSError):
        for source in python_sources(file.read_bytes(), file.name):
            with suppress(SyntaxError, ValueError):
                left.append(compile(source, file, "exec", flags, dont_inherit=True))
    names = set[str]()
    while left:
        code = left.pop()
        names.update(code.co_names)
        left += [each for each in code.co_consts if isinstance(each, CodeType)]
    return names


def attach(world: World) -> ScriptObserver | None:
    """Observe the script from now on, unless it has a Gossip of its own."""
    follow_files(world, hides=False)
    names = names_used_with_decent(world)
    if "Gossip" in names or world.ranks > 1:
        after_import([moved_classes.OPACUS], partial(_attach_to_framework, None))
    if "Gossip" in names:
        return None
    if world.ranks > 1:
        register_optimizer_step_pre_hook(partial(_refuse_several_processes, world))
        return None
    assert world.folder is not None
    script = ScriptObserver(world)
    if "most" in world.limits:
        most = world.limits["most"]
        start = world.me % world.n / world.n
        script.loaders.fitting = world.limits["first_pass"], PartBounds(start, start, least=most)
    if "world" in names:
        world.asked_for_rank.append("decent.world")
    world.on_own_gossip.append(script.on_own_gossip)
    hooks.install_hooks(script)
    after_import(FRAMEWORKS, partial(_attach_to_framework, script))
    moved_classes.check_after_imports()
    may_catch_up = world.span is not None or world.rejoins or bool(world.here)
    may_catch_up |= world.first_phase > 1
    if (may_catch_up or not main_process.is_main()) and not world.is_trial:
        hidden = RunFolder(world.folder).worker(world.me).hidden
        script.files.begin(world.folder, hidden, main_process.is_main())
        _redirections.append(script.files)
    if world.me:
        main_process.disable_uploads()
    return script


def follow_files(world: World, hides: bool) -> None:
    """Note the files that this process writes, and redirect them if it `hides` them.

    A trial always hides them, and uploads nothing.
    """
    while _redirections:  # of the fork server
        _redirections.pop().end(None)
    if world.folder is None:
        return
    worker = RunFolder(world.folder).worker(world.me)
    if world.is_trial:
        hides = not worker.protected.exists()
        main_process.disable_uploads()
    else:
        log_written_files(world.folder, worker.written)
    if hides:
        _redirections.append(OwnFiles(wait=lambda: None))
        _redirections[-1].begin(world.folder, worker.hidden, is_main=False)


def hides_files() -> bool:
    """Return whether this process's writes are redirected now."""
    return any(each.is_hiding for each in _redirections)


def _attach_to_framework(script: ScriptObserver | None, module: ModuleType) -> None:
    name = FRAMEWORKS[module.__name__]
    with noting_missing_names(module.__name__):
        import_module(f"decent.user_scripts.frameworks.{name}").attach(script, module)


def _refuse_several_processes(world: World, *_: Any) -> None:
    if not world.phases:
        raise ConfigError(
            "with --gpus-per-worker, the script needs a decent.Gossip or its callback. Without "
            "it, -n gives each GPU a worker of its own",
            remedy=f"add these lines:\n{LINES_TO_ADD}",
        )


@contextmanager
def retrying_with_other_parts(world: World, script: ScriptObserver | None) -> Iterator[None]:
    """Ask for a restart if the script fails on its part of a batch (see `user_scripts.limits`)."""
    try:
        yield
    except (Exception, SystemExit) as raised:
        error: BaseException | None = raised
        if isinstance(raised, SystemExit):  # as from Hydra, which prints an error and exits
            error = raised.__context__ if raised.code else None
        if script is None or error is None or world.stop.asked:
            raise
        if isinstance(error, DecentError):
            raise
        restart = None if isinstance(error, OSError) else script.prepare_restart(error)
        if restart is None:
            if not world.phases:
                main_process.restart_as_first()
            raise
        limits.restart(world, *restart)
