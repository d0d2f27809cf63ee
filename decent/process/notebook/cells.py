"""Run the cells of a notebook one after another in the module `__main__`.

IPython, if it is installed, translates magics and shell commands. It does not run the cells,
because it would catch their exceptions, which have to end the worker as those of a script do.
"""

from __future__ import annotations
import __future__

import ast
import asyncio
import builtins
import inspect
import linecache
import sys
import traceback
from functools import cached_property
from types import FunctionType, ModuleType, TracebackType
from typing import TYPE_CHECKING

from decent.inputs.notebook import Cell, has_ipython, read_cells
from decent.process.notebook import output
from decent.process.notebook.pickling import send_definitions_to_new_processes

if TYPE_CHECKING:
    from decent.process.notebook.shell import WorkerShell


def run_notebook(file: str, main: ModuleType) -> None:
    """Run the notebook `file` with the variables of `main`, up to its first error."""
    cells = read_cells(file)
    output.replace_figures_and_bars()
    send_definitions_to_new_processes()
    runner = CellRunner(file, main)
    sys.excepthook = runner.show_error
    for cell in cells:
        try:
            runner.run(cell)
        except Exception as error:
            if not cell.may_fail:
                raise
            runner.show_error(type(error), error, error.__traceback__)
        output.close_figures()


class CellRunner:
    """Runs cells of the notebook `file`, and prints the value of their last expression."""

    def __init__(self, file: str, main: ModuleType) -> None:
        self._prefix = f"{file}, cell "
        self._variables = vars(main)
        self._variables["__builtins__"] = builtins
        self._flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        self._shell: WorkerShell | None = None
        if has_ipython():
            from decent.process.notebook.shell import start_shell

            self._shell = start_shell(main)
        else:
            vars(builtins)["display"] = output.display

    def run(self, cell: Cell) -> None:
        """Run one cell, and raise its exception."""
        name = f"{self._prefix}{cell.number}"
        _remember_source(name, cell.source)
        if self._shell is None:
            self._run_python(cell.source, name)
            return
        source = self._shell.translate(cell.source, name)
        if not cell.source.lstrip().startswith("%%"):  # whose translation is a single line
            _remember_source(name, source)
        self._run_python(source, name)
        self._shell.raise_caught_error()

    def _run_python(self, source: str, name: str) -> None:
        tree = compile(source, name, "exec", self._flags | ast.PyCF_ONLY_AST, dont_inherit=True)
        assert isinstance(tree, ast.Module)
        for number, statement in enumerate(tree.body, 1):
            is_result = number == len(tree.body) and isinstance(statement, ast.Expr)
            if is_result and not source.rstrip().endswith(";"):
                self._execute(ast.Interactive([statement]), name, "single")
            else:
                self._execute(ast.Module([statement], []), name, "exec")
            if self._shell is not None:
                self._shell.commands.end_statement(f"{name}, statement {number}")

    def _execute(self, tree: ast.Module | ast.Interactive, name: str, mode: str) -> None:
        code = compile(tree, name, mode, self._flags, dont_inherit=True)
        self._flags |= code.co_flags & __future__.annotations.compiler_flag  # for later cells
        if code.co_flags & inspect.CO_COROUTINE:
            self._loop.run_until_complete(FunctionType(code, self._variables)())
        else:
            exec(code, self._variables)

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of all cells that use `await`."""
        return asyncio.new_event_loop()

    def show_error(
        self, kind: type[BaseException], error: BaseException, entry: TracebackType | None
    ) -> None:
        """Print a traceback that begins in a cell. Python's own hook shows only lines of files."""
        report = traceback.TracebackException(kind, error, entry)
        places = [each.filename.startswith(self._prefix) for each in report.stack]
        if True in places:
            del report.stack[: places.index(True)]
        elif isinstance(error, SyntaxError):
            report.stack.clear()
        report.print()


def _remember_source(name: str, source: str) -> None:
    """Let tracebacks and `inspect` find the lines of a cell, which TorchScript and Triton need."""
    lines = [f"{line}\n" for line in source.split("\n")]
    linecache.cache[name] = len(source), None, lines, name
