"""The IPython shell of a worker, which carries out a notebook's magics and shell commands."""

import ast
import atexit
import shutil
import subprocess
import sys
import tempfile
from types import CodeType, ModuleType
from typing import Any

from IPython.core.compilerop import CachingCompiler
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from decent.inputs.notebook import is_shell_cell
from decent.process.notebook.commands import CommandOrder
from decent.process.notebook.output import BACKEND
from decent.system import WINDOWS


def start_shell(main: ModuleType) -> WorkerShell:
    """Return the shell for the variables of `main`. It leaves the user's IPython profile alone."""
    config = Config()
    config.HistoryManager.enabled = False
    config.InteractiveShell.display_page = True  # `name?` starts no pager
    config.DisplayFormatter.active_types = ["text/plain"]
    folder = tempfile.mkdtemp(prefix="decent-ipython-")
    try:
        shell: WorkerShell = WorkerShell.instance(
            user_module=main, ipython_dir=folder, config=config, compiler_class=_CellCompiler
        )
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    atexit.unregister(shell.atexit_operations)  # it deletes the variables, which others may need
    for name in ("exit", "quit"):  # Python's own end the program
        vars(main).pop(name, None)
    shell.commands = CommandOrder()
    return shell


class _CellCompiler(CachingCompiler):
    """Gives the code below `%%time` the name and line numbers of its cell."""

    cell_name = ""
    first_line = 0
    """of the code below the cell's magic; 0 if it has none"""

    def __call__(self, source: Any, filename: str, *more: Any, **options: Any) -> CodeType:
        if self.first_line and filename.startswith("<timed") and isinstance(source, ast.AST):
            ast.increment_lineno(source, self.first_line - 1)
            filename = self.cell_name
        code: CodeType = super().__call__(source, filename, *more, **options)
        return code


class WorkerShell(InteractiveShell):
    """A shell that opens no window, reads no input, and hides no error."""

    commands: CommandOrder
    _caught: BaseException | None = None

    def translate(self, source: str, name: str) -> str:
        """Return the cell `name` as Python, with the same line numbers."""
        if is_shell_cell(source) and self.commands.skips_command():
            return "pass"
        skipped = _count_blank_lines(source)
        magic, _, body = source.lstrip().partition("\n")
        self.compile.cell_name = name
        self.compile.first_line = 0
        if magic.startswith("%%"):
            self.compile.first_line = skipped + 2 + _count_blank_lines(body)
        python: str = self.transform_cell(source)
        return "\n" * skipped + python

    def showtraceback(self, exc_tuple: Any = None, *_: Any, **__: Any) -> None:
        """Keep an error that a magic such as `%run` has caught, for the end of the cell."""
        self._caught = self._caught or (exc_tuple or sys.exc_info())[1]

    def showsyntaxerror(self, *_: Any, **__: Any) -> None:
        self.showtraceback()

    def showindentationerror(self) -> None:
        self.showtraceback()

    def raise_caught_error(self) -> None:
        """Raise the first error that a magic has caught since the last call, if any."""
        error = self._caught
        self._caught = None
        if error is not None:
            raise error

    def system(self, command: str) -> None:
        """Run the command of a line with `!`. If it asks a question, it gets no answer."""
        command = self.var_expand(command, depth=1)
        code = 0
        if not self.commands.skips_command():
            is_captured = sys.stdout is not sys.__stdout__
            sys.stdout.flush()
            done = subprocess.run(
                command,
                shell=True,
                executable=None if WINDOWS else shutil.which("bash"),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if is_captured else None,
                stderr=subprocess.STDOUT,
                errors="replace",
            )
            sys.stdout.write(done.stdout or "")
            code = done.returncode
        self.user_ns["_exit_code"] = code

    def enable_matplotlib(self, gui: str | None = None) -> tuple[None, str]:
        """Keep the backend that opens no window, whichever `%matplotlib` names."""
        return None, BACKEND

    def enable_gui(self, gui: str | None = None) -> None:
        """Start no event loop for windows."""

    def init_virtualenv(self) -> None:
        """Leave `sys.path` alone, even if another environment is active in the user's shell."""


def _count_blank_lines(source: str) -> int:
    """Return the number of blank lines at the start of `source`, which IPython removes."""
    return source.removesuffix(source.lstrip()).count("\n")
