"""Combines a module with everything that it uses of decent in one file.

The source is copied unchanged, and only the parts that are needed. So the file does what decent
does, and can be read on its own. Names must differ between the modules.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable
from copy import copy
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import find_spec
from itertools import zip_longest
from pathlib import Path

import xxhash

from decent.files.writing import write_atomic

OURS = __name__.partition(".")[0]
FUTURE = "from __future__ import annotations"
Imported = ast.Import | ast.ImportFrom


def write_code(folder: Path, module: str, also: Iterable[str] = (), end: str = "") -> str:
    """Write the bundle of `module`, followed by the code `end`, and return its module name."""
    code = (bundle_source(module, also) + end).encode()
    name = f"expert_{module.rpartition('.')[2]}_{xxhash.xxh3_64_hexdigest(code)}"
    write_atomic(folder / f"{name}.py", code)
    return name


def bundle_source(module: str, also: Iterable[str] = ()) -> str:
    """Bundle `module`, the classes in `also` (module:Class) and their dependencies as one source.

    The result imports nothing of decent.
    """
    needed: dict[str, dict[int, str]] = defaultdict(dict)  # module → line → text
    below: dict[str, set[str]] = defaultdict(set)
    imports = set[str]()

    def include_definition(place: str, name: str) -> None:
        statement, text = _definitions(place)[name]
        if isinstance(statement, ast.ImportFrom) and str(statement.module).startswith(f"{OURS}."):
            below[place].add(str(statement.module))
            include_definition(str(statement.module), name)
        elif isinstance(statement, Imported):
            imports.add(text)
        elif statement.lineno not in needed[place]:
            needed[place][statement.lineno] = text
            for used in _names_in_statement(statement) & _definitions(place).keys():
                include_definition(place, used)

    for name, (statement, _) in _definitions(module).items():
        if not isinstance(statement, Imported):
            include_definition(module, name)
    for reference in also:
        include_definition(*reference.split(":"))
    order = TopologicalSorter({place: sorted(below[place]) for place in sorted(needed)})
    parts = [
        "\n".join([f"# {place}\n", *(text for _, text in sorted(needed[place].items()))])
        for place in order.static_order()
        if needed[place]
    ]
    said = ast.get_docstring(ast.parse(_module_source(module)), clean=False)
    head = f'"""{said}"""\n\n{FUTURE}\n\n' + "\n".join(sorted(imports - {FUTURE}))
    return re.sub(r"\n{4,}", "\n\n\n", "\n\n\n".join([head, *parts])).rstrip() + "\n"


def _module_source(module: str) -> str:
    return Path(str(getattr(find_spec(module), "origin", None))).read_text("utf-8")


@cache
def _definitions(module: str) -> dict[str, tuple[ast.stmt, str]]:
    """Map each top-level name of `module` to its defining statement and its source text.

    The text includes a docstring that follows the statement.
    """
    source = _module_source(module)
    lines, body = source.splitlines(), ast.parse(source).body
    found: dict[str, tuple[ast.stmt, str]] = {}
    for statement, behind in zip_longest(body, body[1:]):
        if isinstance(statement, Imported):
            for alias in statement.names:
                alone = copy(statement)
                alone.names = [alias]
                found[alias.asname or alias.name] = alone, ast.unparse(alone)
            continue
        last = behind if isinstance(behind, ast.Expr) else statement
        first = min(each.lineno for each in (statement, *getattr(statement, "decorator_list", ())))
        text = "\n".join(lines[first - 1 : last.end_lineno])
        if isinstance(statement, ast.ClassDef | ast.FunctionDef):
            found[statement.name] = statement, f"\n\n{text}\n\n"
        else:
            found |= dict.fromkeys(_names_in_statement(statement, ast.Store), (statement, text))
    return found


def _names_in_statement(
    statement: ast.stmt, context: type[ast.expr_context] = ast.Load
) -> set[str]:
    """Return the names in `statement` that are read, or with the context Store, defined."""
    return {
        node.id
        for node in ast.walk(statement)
        if isinstance(node, ast.Name) and isinstance(node.ctx, context)
    }
