"""Run a training script as a program of its own, like `python SCRIPT.py`, `python -m MODULE`, a
notebook, or a command that a package has installed.

A worker is a fork of a server process, in which Python itself runs no program. So this module does
what Python does around one: the script is the module `__main__` until the process ends, an error
goes to `sys.excepthook`, and at the end threads are awaited, the functions of `atexit` run, and
open files are flushed.
"""

import atexit
import builtins
import multiprocessing
import runpy
import sys
import threading
from contextlib import suppress
from importlib import import_module
from importlib.machinery import SourceFileLoader
from io import BufferedRandom, BufferedWriter, TextIOWrapper
from multiprocessing import process
from pathlib import Path
from types import ModuleType

from decent.files.script_logs import open_files
from decent.inputs.notebook import is_notebook
from decent.inputs.script import Script, find_command
from decent.process.notebook.cells import run_notebook
from decent.runtime.shared.processes import StopSignalHandler
from decent.runtime.world import here

LAUNCHER_MODULES = "torch.distributed.run", "accelerate.commands.launch"
"""`launchers` changes these when they are imported. Run as `__main__`, they would stay unchanged"""


def run_main(script: Script) -> None:
    """Run the script as the module `__main__`.

    The module stays: functions of `atexit` may pickle objects of its classes.
    """
    main = ModuleType("__main__")
    sys.modules["__main__"] = main
    sys.argv = [script.program, *script.arguments_of(here().me)]
    if script.command is not None:
        sys.exit(find_command(script.command).load()())
    elif script.module in LAUNCHER_MODULES:
        import_module(str(script.module)).main()
    elif script.file is None:
        sys.path.insert(0, str(Path.cwd()))
        runpy._run_module_as_main(str(script.module))  # type: ignore[attr-defined]
    elif is_notebook(script.file):
        sys.path[:0] = [str(Path(script.file).resolve().parent), ""]  # "" follows `%cd`
        run_notebook(script.file, main)
    else:
        sys.path.insert(0, str(Path(script.file).resolve().parent))
        loader = SourceFileLoader("__main__", script.file)
        code = loader.source_to_code(loader.get_data(script.file), script.file)
        vars(main).update(__file__=script.file, __loader__=loader, __builtins__=builtins)
        exec(code, vars(main))


def pose_as_main_process() -> None:
    """Let this process look like one that was not started by another Python process.

    Scripts compare the name of the process, or ask for its parent, to tell whether they run in a
    helper process.
    """
    multiprocessing.current_process().name = "MainProcess"
    process._parent_process = None  # type: ignore[attr-defined]


def show_error(error: BaseException) -> None:
    """Report an uncaught exception through `sys.excepthook`, which the script may have set.

    The traceback of a script begins in the script, as it does without decent.
    """
    entry = error.__traceback__
    while entry is not None and entry.tb_frame.f_code is not run_main.__code__:
        entry = entry.tb_next
    if entry is not None:
        error.__traceback__ = entry.tb_next
    sys.excepthook(type(error), error, error.__traceback__)


def end_program(stop: StopSignalHandler) -> None:
    """Wait for the threads of the script, call the functions of `atexit`, and flush its files.

    After a request to `stop`, wait only for the thread that trains.
    """
    try:
        if not stop.leave:
            threading._shutdown()  # type: ignore[attr-defined]
    finally:
        if stop.leave:
            stop.wait_for_trainer()
        atexit._run_exitfuncs()
        for file in open_files(TextIOWrapper, BufferedWriter, BufferedRandom):
            with suppress(OSError):
                file.flush()
