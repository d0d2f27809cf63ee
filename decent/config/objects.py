"""Gives Python objects names that a configuration can hold, so that other processes find them.

A graph becomes a topology file. Anything else is pickled, next to a Python file that loads it, and
so counts as the user's own code. The files are named after their content, and are kept for runs
that resume.
"""

import hashlib
import keyword
import re
import sys
from collections.abc import Mapping
from datetime import date
from pathlib import Path
from typing import Any, Protocol

import cloudpickle
import numpy as np

from decent.errors import ConfigError, describe_exception
from decent.files.writing import write_atomic
from decent.inputs import finder
from decent.topology import Topology
from decent.topology.files import from_networkx, to_toml

FOLDER = ".decent/objects"
TABLES = "task", "schedule", "dynamics", "merge", "method", "compressor", "topology"
"""whose name may be an object, as may the keys `OPTIONS`"""
OPTIONS = "base", "intensity"
LOADER = """\
import pathlib as _pathlib, pickle as _pickle, sys as _sys
_sys.path += [each for each in {path!r} if each not in _sys.path]
{name} = _pickle.loads(_pathlib.Path(__file__).with_suffix(".pickle").read_bytes())
"""


class Graph(Protocol):
    """A graph of NetworkX."""

    def adjacency(self) -> Any: ...


def with_names(settings: Mapping[str, Any], above: str = "") -> dict[str, Any]:
    """Return nested `settings` with names in the place of objects. A graph also sets `workers`."""
    named = {key: _as_plain(f"{above}{key}", value) for key, value in settings.items()}
    graph = settings.get("topology", settings.get("topology.name"))
    if _is_graph(graph):
        named.setdefault("workers", _as_topology(graph).n)
    return named


def _as_plain(key: str, value: Any) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, Path):
        return str(value)
    if value is None or isinstance(value, str | int | float | date):
        return value
    if isinstance(value, Mapping):
        return with_names(value, f"{key}.")
    if isinstance(value, list | tuple | range):
        return [_as_plain(key, each) for each in value]
    if _is_graph(value):
        graph = _as_topology(value)
        return str(_store(_as_name(graph.family) + ".toml", to_toml(graph)))
    table = key.removesuffix(".name").rpartition(".")[2]
    is_of_torch = isinstance(value, type) and value.__module__.startswith("torch.optim.")
    if table == "optimizer" and is_of_torch:
        return value.__name__
    if table == "task" and not hasattr(value, "data") and hasattr(value, "named_parameters"):
        remedy = "give a class with the methods of decent.Task, or run your script"
        raise ConfigError(f"{key} is a model, which has no data and no loss", remedy=remedy)
    if table in (*TABLES, *OPTIONS):
        return _name_object(key, value)
    raise ConfigError(
        f"{key} is a {type(value).__name__}, which a configuration cannot hold",
        remedy=f"give a number or a text. Objects are possible for {', '.join(TABLES)}",
    )


def _is_graph(value: Any) -> bool:
    return isinstance(value, Topology) or hasattr(value, "adjacency")


def _as_topology(graph: Any) -> Topology:
    return graph if isinstance(graph, Topology) else from_networkx(graph)


def _as_name(text: str) -> str:
    name = re.sub(r"\W", "", text)
    return name if name.isidentifier() and not keyword.iskeyword(name) else "own"


def _name_object(key: str, value: Any) -> str:
    name = _as_name(getattr(value, "__name__", type(value).__name__))
    try:
        pickled = cloudpickle.dumps(value)
    except Exception as error:
        raise ConfigError(
            f"{key} cannot be handed to other processes ({describe_exception(error)})",
            remedy="open files and connections inside it, or put it into a file: file.py:name",
        ) from error
    file = _store(f"{name}.pickle", pickled).with_suffix(".py")
    path = [str(Path(each).resolve()) for each in sys.path]
    write_atomic(file, LOADER.format(name=name, path=path).encode())
    finder.provide(file, name, value)
    return f"{file}:{name}"


def _store(name: str, content: bytes) -> Path:
    folder = Path.home() / FOLDER
    file = folder / hashlib.sha256(content).hexdigest()[:16] / name
    with ConfigError.about(folder, remedy="set HOME to a folder that you can write to"):
        folder.mkdir(0o700, parents=True, exist_ok=True)
        file.parent.mkdir(exist_ok=True)
        write_atomic(file, content)
    return file
