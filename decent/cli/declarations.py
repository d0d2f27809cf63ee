"""Reads how settings are declared, for flags, their help, and the tables in the documentation.

A setting is a field of a class, and the string below it is the description:

    class RuntimeTable(Strict, frozen=True):
        restarts: Whole = 0
        \"""How many times a failed worker is restarted.\"""

Python does not keep that string, so the source is parsed. Nothing is imported, because `--help` has
to be fast.
"""

import ast
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

PACKAGE = Path(__file__).resolve().parents[1]
FILES = {
    "Config": ("inputs/script.py", "config/__init__.py"),
    "Settings": ("learning/recipe.py", "experts/model/settings.py"),
}
"""the class that has all settings → the files that declare it and its tables"""


@dataclass(frozen=True)
class DeclaredSetting:
    """The type, default and description of a configuration setting, read from its source code."""

    type: str
    """its annotation, such as "Whole | None\""""
    default: Any
    description: str


@cache
def all_settings(root: str = "Config") -> dict[str, DeclaredSetting]:
    """Return all settings by their dotted keys, such as runtime.restarts.

    `root` is "Config" for a run, or "Settings" for an ensemble of experts.
    """
    classes = {}
    for file in FILES[root]:
        tree = ast.parse((PACKAGE / file).read_text(encoding="utf-8"))
        classes.update({node.name: node for node in tree.body if isinstance(node, ast.ClassDef)})
    return _declared_settings(classes, root)


def _declared_settings(classes: dict[str, ast.ClassDef], name: str) -> dict[str, DeclaredSetting]:
    found: dict[str, DeclaredSetting] = {}
    for base in classes[name].bases:
        if isinstance(base, ast.Name) and base.id in classes:
            found |= _declared_settings(classes, base.id)
    for field, below in pairwise([*classes[name].body, ast.Pass()]):
        if not isinstance(field, ast.AnnAssign) or not isinstance(field.target, ast.Name):
            continue
        key = field.target.id
        names = {node.id for node in ast.walk(field.annotation) if isinstance(node, ast.Name)}
        tables = names & classes.keys()
        if tables:
            inner = _declared_settings(classes, tables.pop())
            found |= {f"{key}.{inner_key}": setting for inner_key, setting in inner.items()}
            continue
        description = ""
        if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant):
            description = " ".join(str(below.value.value).split())
        if not description and key in found:  # a class that only changes the default
            description = found[key].description
        default = None
        if field.value is not None:
            with suppress(ValueError):  # an expression, such as math.inf
                default = ast.literal_eval(field.value)
        found[key] = DeclaredSetting(ast.unparse(field.annotation), default, description)
    if "name" in found:
        found.pop("options", None)  # options are written next to the name, as keys of their own
    return found
