"""Gives Python objects names that a configuration can hold, so that other processes find them.

A fixed graph or a `Config` becomes a TOML file. Anything else is pickled, next to a Python file
that loads it, and so counts as the user's own code. The files are named after their content, and
are kept for runs that resume.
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

from decent.config import NAMED, Config
from decent.errors import ConfigError, TopologyError, describe_exception
from decent.files.writing import write_atomic
from decent.inputs import finder, trust
from decent.topology import Optimum, Topology, Varying
from decent.topology.files import from_matrix, from_networkx, to_toml

FOLDER = ".decent/objects"
TABLES = "task", "schedule", "dynamics", "merge", "method", "compressor", "topology"
"""whose name may be an object, as may the keys `OPTIONS`"""
OPTIONS = "base", "intensity"
MAX_NAME = 60
"""characters of a name, which is also that of a file"""
LOADER = """\
import pathlib as _pathlib, pickle as _pickle, sys as _sys
_sys.path += [each for each in {path!r} if each not in _sys.path]
{name} = _pickle.loads(_pathlib.Path(__file__).with_suffix(".pickle").read_bytes())
"""


class NetworkXGraph(Protocol):
    """A graph of NetworkX."""

    def adjacency(self) -> Any: ...


class AdjacencyMatrix(Protocol):
    """A matrix of NumPy, SciPy, pandas or torch."""

    @property
    def shape(self) -> tuple[int, ...]: ...


Graph = Topology | Varying | Optimum | NetworkXGraph | AdjacencyMatrix


def with_names(settings: Mapping[str, Any], above: str = "") -> dict[str, Any]:
    """Return nested `settings` with names in the place of objects. A graph also sets `workers`."""
    named: dict[str, Any] = {}
    for key, value in settings.items():
        if key in ("topology", "topology.name") and _is_graph(f"{above}{key}", value):
            named[key], workers = _name_graph(f"{above}{key}", value)
            named.setdefault("workers", workers)
        else:
            named[key] = _as_plain(f"{above}{key}", value)
    return named


def _as_plain(key: str, value: Any) -> Any:
    if _is_graph(key, value):
        return _name_graph(key, value)[0]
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
    if isinstance(value, Config):
        return str(_store("config.toml", value.to_toml().encode()))
    if _takes_graph(key):
        raise TopologyError(
            f"{key} is a {type(value).__name__}, which is no graph",
            remedy="give a Topology, a Varying, a graph of NetworkX or an adjacency matrix",
        )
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


def _takes_graph(key: str) -> bool:
    """Return whether a dotted key is that of a run's graph. A task's option may have its name."""
    above, _, last = key.removesuffix(".name").rpartition(".")
    return key == "graphs" or (last == "topology" and above.rpartition(".")[2] not in NAMED)


def _is_graph(key: str, value: Any) -> bool:
    if isinstance(value, type):
        return False
    if isinstance(value, Topology | Varying | Optimum) or hasattr(value, "adjacency"):
        return True
    has_names = isinstance(value, np.ndarray | np.generic) and value.dtype.kind == "U"
    return _takes_graph(key) and hasattr(value, "shape") and not has_names


def _name_graph(key: str, graph: Any) -> tuple[str, int]:
    """Store a graph. Return its name for a configuration, and its number of workers."""
    if isinstance(graph, Varying):
        reference = _name_object(key, graph, graph.name)
        trust.add_trusted(reference)
        return reference, graph.n
    name = ""
    if isinstance(graph, Optimum):
        name = "optimised"
        graph = graph.optimised
    elif hasattr(graph, "shape"):
        name = "matrix"
        graph = from_matrix(graph)
    elif not isinstance(graph, Topology):
        name = str(graph.name)
        graph = from_networkx(graph)
    return str(_store(_as_name(name or graph.family) + ".toml", to_toml(graph))), graph.n


def _as_name(text: str) -> str:
    name = "_".join(re.findall(r"\w+", text[:MAX_NAME]))
    return name if name.isidentifier() and not keyword.iskeyword(name) else "own"


def _name_object(key: str, value: Any, name: str = "") -> str:
    name = _as_name(name or getattr(value, "__name__", type(value).__name__))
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
