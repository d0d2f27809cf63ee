"""Run in this worker's own process the programs that its command starts.

A command such as `trl sft` does not train. It starts a script, with Python, torchrun or `accelerate
launch`, and waits for it. decent takes the place of these launchers, so the script runs here.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import chdir
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from decent.files.worker_log import say
from decent.inputs.script import PYTHON, Script
from decent.process.attaching import names_used_in_file
from decent.process.environment import RANK_VARIABLES
from decent.process.program import LAUNCHER_MODULES, run_main
from decent.runtime.shared.imports import after_import
from decent.runtime.world import here

LAUNCHERS = (("torchrun",), ("accelerate", "launch"), ("accelerate-launch",))
TRAINS = {"Gossip", "Accelerator", "backward", "optim"}
"""names that only a script for training uses"""
PLAIN_OPTIONS = {"check", "cwd", "env", "text", "universal_newlines", "encoding"}
"""those options of `subprocess.run` with which no other process is necessary"""


def replace_launchers() -> None:
    """Patch torchrun, `accelerate launch` and `subprocess` to run training scripts in-process."""
    after_import(LAUNCHER_MODULES, _replace_launcher)
    system: Any = os
    module: Any = subprocess
    module.run = partial(_patched_subprocess_run, subprocess.run)
    module.call = partial(_patched_subprocess_call, subprocess.call)
    system.execvpe = partial(_patched_exec, os.execvpe)


def _replace_launcher(module: ModuleType) -> None:
    if module.__name__ == "torch.distributed.run":
        vars(module)["run"] = _torchrun
    else:
        vars(module)["launch_command"] = partial(_accelerate_launch, module)


def _torchrun(options: Any) -> None:
    say("decent takes the place of torchrun, whose options are ignored")
    _run_launched(options, {})


def _accelerate_launch(module: Any, options: Any) -> None:
    say(
        "decent takes the place of accelerate launch; its options for several processes are ignored"
    )
    options, *_ = module._validate_launch_command(options)
    options.num_machines = 1
    options.num_processes = 1
    options.gpu_ids = "all"  # of those that this worker sees
    _, variables = module.prepare_simple_launcher_cmd_env(options)
    _run_launched(options, variables)


def _run_launched(options: Any, variables: Mapping[str, str]) -> None:
    """Run the script that the `options` of a launcher name."""
    name = options.training_script
    arguments = tuple(options.training_script_args)
    if options.no_python:
        script = Script(command=name, arguments=arguments)
    elif options.module:
        script = Script(module=name, arguments=arguments)
    else:
        script = Script(file=name, arguments=arguments)
    _run_in_process(script, variables)


def _patched_subprocess_run(run: Callable[..., Any], *given: Any, **options: Any) -> Any:
    code = _try_in_process(given, options)
    if code is None:
        return run(*given, **options)
    done = subprocess.CompletedProcess[bytes](given[0], code)
    if options.get("check"):
        done.check_returncode()
    return done


def _patched_subprocess_call(call: Callable[..., int], *given: Any, **options: Any) -> int:
    code = _try_in_process(given, options)
    return call(*given, **options) if code is None else code


def _patched_exec(
    execute: Callable[..., Any], file: str, words: Sequence[str], variables: Any
) -> None:
    code = _try_in_process([words], {"env": variables})
    if code is None:
        execute(file, words, variables)
    raise SystemExit(code)


def _try_in_process(given: Sequence[Any], options: Mapping[str, Any]) -> int | None:
    """Run a `subprocess` command in this process, if it starts the training script.

    Return its exit code, or None for any other command.
    """
    is_plain = PLAIN_OPTIONS.issuperset(name for name, value in options.items() if value)
    in_main_thread = threading.current_thread() is threading.main_thread()
    if not (is_plain and in_main_thread and len(given) == 1 and isinstance(given[0], list | tuple)):
        return None
    folder = Path(options.get("cwd") or ".")
    script = script_in_command([os.fsdecode(word) for word in given[0]])
    if script is None or not _is_training(script, folder):
        return None
    with chdir(folder):
        try:
            _run_in_process(script, options.get("env") or {})
        except SystemExit as end:
            if isinstance(end.code, str):
                raise
            return end.code or 0
    return 0


def script_in_command(words: Sequence[str]) -> Script | None:
    """Return the script or launcher that a command line starts; None for any other program."""
    name = Path(words[0]).name.removesuffix(".exe") if words else ""
    if any((name, *words[1 : len(each)]) == each for each in LAUNCHERS):
        return Script(command=name, arguments=tuple(words[1:]))
    if not PYTHON.fullmatch(name) or words[0] not in (name, sys.executable):
        return None
    match [*words[2:]] if words[1:2] == ["-u"] else [*words[1:]]:
        case ["-m", module, *arguments]:
            return Script(module=module, arguments=tuple(arguments))
        case [file, *arguments] if file.endswith(".py"):
            return Script(file=file, arguments=tuple(arguments))
    return None


def _is_training(script: Script, folder: Path) -> bool:
    """Return whether `script` is the one that trains, and not a tool such as pip."""
    own = here().config.script
    if here().is_training:
        return False
    if script.command is not None:
        return True
    if script.module is not None:
        package = script.module.partition(".")[0]
        return package in ("torch", "accelerate", own.package)
    if own.command is not None:
        return True
    names = names_used_in_file(folder / str(script.file))
    return any(name in TRAINS or name.endswith("Trainer") for name in names)


def _run_in_process(script: Script, variables: Mapping[str, str]) -> None:
    """Run a script with these environment variables, and then return to the present one."""
    say(f"this worker runs {' '.join(script.words)}")
    os.environ.update({k: v for k, v in variables.items() if k not in RANK_VARIABLES})
    arguments = sys.argv
    main = sys.modules["__main__"]
    try:
        run_main(script)
    finally:
        sys.argv = arguments
        sys.modules["__main__"] = main
