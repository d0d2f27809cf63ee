"""Read the code cells of a Jupyter notebook, which workers run in the place of a script."""

import ast
import json
import re
import warnings
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from decent.errors import ConfigError
from decent.files import text_files

SUFFIX = ".ipynb"
SKIPPED = "skip-execution"
MAY_FAIL = "raises-exception"
"""the tags of cells that `jupyter execute` follows"""
SHELL_MAGIC = re.compile(r"\s*%%(bash|sh|script|cmd)\b")
SAVE_AGAIN = "open it in Jupyter, and save it again"


class Cell(NamedTuple):
    """A cell with code. Its `number` is the one that Jupyter shows after running all cells."""

    number: int
    source: str
    may_fail: bool = False


def is_notebook(file: str | Path) -> bool:
    """Return whether a file has the name of a notebook."""
    return str(file).endswith(SUFFIX)


def is_shell_cell(source: str) -> bool:
    """Return whether a whole cell is the input of another program, as with `%%bash`."""
    return SHELL_MAGIC.match(source) is not None


def read_cells(file: str | Path) -> list[Cell]:
    """Return the cells of a notebook that run. Raises ConfigError if it is unusable."""
    return parse_cells(Path(file).read_bytes(), str(file))


def parse_cells(data: bytes, name: str) -> list[Cell]:
    """Return the cells that run, from the content of the notebook `name`. Raises ConfigError."""
    import nbformat  # late, because scripts do not need it

    with ConfigError.about(f"{name} is not a notebook", remedy=f"restore it, or {SAVE_AGAIN}"):
        text = text_files.decode(data, name)
        json.loads(text)  # its error names the line, and that of nbformat does not
        # `nbformat.reads` would also validate the outputs, and log their faults
        notebook = nbformat.convert(nbformat.reader.reads(text), 4)
        _check_language(notebook.metadata, name)
        code = [each for each in notebook.cells if each.cell_type == "code" and each.source.strip()]
        tags = [each.metadata.get("tags", ()) for each in code]
        return [
            Cell(number, cell.source.replace("\r\n", "\n"), MAY_FAIL in own)
            for number, (cell, own) in enumerate(zip(code, tags, strict=True), 1)
            if SKIPPED not in own
        ]


def _check_language(metadata: dict[str, Any], name: str) -> None:
    kernel = metadata.get("kernelspec") or {}
    info = metadata.get("language_info") or {}
    language = kernel.get("language") or info.get("name") or metadata.get("language") or "python"
    if "python" not in language.lower():
        raise ConfigError(
            f"{name} is a notebook in {language}, and decent runs only Python",
            remedy="if its code is Python, choose a Python kernel in Jupyter, and save it",
        )


def only_code(data: bytes, name: str) -> bytes:
    """Return a notebook with only the cells that run, under the same numbers. Raises ConfigError.

    Outputs may show private data, and change whenever Jupyter saves the notebook.
    """
    by_number = {each.number: each for each in parse_cells(data, name)}
    cells = []
    for number in range(1, max(by_number, default=0) + 1):
        cell = by_number.get(number)
        if cell is None:
            cells.append(_stored_cell("# skipped", [SKIPPED]))
        else:
            cells.append(_stored_cell(cell.source, [MAY_FAIL] if cell.may_fail else []))
    notebook = {"nbformat": 4, "nbformat_minor": 4, "metadata": {}, "cells": cells}
    return json.dumps(notebook, indent=1).encode()


def _stored_cell(source: str, tags: list[str]) -> dict[str, Any]:
    return {
        "cell_type": "code",
        "execution_count": None,
        "metadata": {"tags": tags},
        "outputs": [],
        "source": source.splitlines(keepends=True),
    }


def has_ipython() -> bool:
    """Return whether IPython is installed, which runs magics and shell commands."""
    return find_spec("IPython") is not None


def find_syntax_error(source: str) -> SyntaxError | None:
    """Return why a cell is not plain Python, or None if it is."""
    try:
        with warnings.catch_warnings(action="ignore"):  # they are shown when it runs
            compile(source, "cell", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    except SyntaxError as error:
        return error
    except (ValueError, RecursionError) as error:
        return SyntaxError(str(error))
    return None


def check_notebook(file: str) -> None:
    """Raise ConfigError if this machine cannot run the notebook."""
    cells = read_cells(file)
    if not cells:
        raise ConfigError(f"{file} has no code to run", remedy="save it in Jupyter first")
    for cell in () if has_ipython() else cells:
        error = find_syntax_error(cell.source)
        if error is not None:
            raise ConfigError(
                f"{file}, cell {cell.number}, line {error.lineno or 1} is not plain Python "
                f"({error.msg})",
                remedy="for lines with % or !, run: pip install ipython",
            )


def python_sources(data: bytes, name: str) -> list[bytes]:
    """Return the code of a script, or that of each cell, to find the names and modules in it.

    A cell that needs IPython counts as importing it. A damaged notebook has no code.
    """
    if not is_notebook(name):
        return [data]
    try:
        cells = parse_cells(data, name)
    except ConfigError:
        return []
    return [_as_python(each.source).encode(errors="replace") for each in cells]


def _as_python(source: str) -> str:
    if find_syntax_error(source) is None or not has_ipython():
        return source
    if source.lstrip().startswith("%%"):  # below %%time and others, there is Python
        return "import IPython\n" + _as_python(source.lstrip().partition("\n")[2])
    from IPython.core.inputtransformer2 import TransformerManager

    try:
        return f"import IPython\n{TransformerManager().transform_cell(source)}"
    except SyntaxError, RuntimeError:
        return ""


def readable_text(data: bytes, name: str) -> str:
    """Return the text of a file for a person to read: of a notebook, the code that would run."""
    if is_notebook(name):
        with suppress(ConfigError):
            cells = parse_cells(data, name)
            return "\n".join(f"# cell {each.number}\n{each.source}\n" for each in cells)
    return data.decode("utf-8-sig", "backslashreplace")
