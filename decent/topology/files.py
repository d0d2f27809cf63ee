"""Topologies in files and as networkx graphs. A TOML file names a family, or lists its edges::

    family = "ring"                   source = "where the figures come from"
    workers = 16                      models_per_worker = 1.0
    options = { }                     [[worker]]
    rate = 1.0                        name = "london"
    seed = 0                          address = "tcp://10.0.0.1:5555"
    models_per_worker = 1.0           region = "eu-gb"
                                      key = "40 characters, public"
                                      [[edge]]
                                      between = ["london", "frankfurt"]
                                      rate = 1.0
                                      round_trip_ms = 15
                                      bandwidth_mbps = 1000
                                      jitter = 0.05
                                      loss = 0.001
                                      relayed = true

Rates are exchanges per unit of time (one local gradient step). Edges without a rate have the `rate`
at the top. `models_per_worker`, if given, scales all rates, so that a worker sends that many models
per unit of time on average. Workers may also be listed for a family. Without a list of workers,
`between` has their numbers, from 0. `relay_mbps` at the top is the bandwidth of the relay that all
`relayed` edges share.

GraphML, node-link JSON and networkx graphs have the same keys, as attributes of the graph, nodes
and edges. Other attributes are ignored, except `weight`, networkx's name for the rate, and one such
as `latency`. Workers are numbered in the order of the nodes. Labels that differ from these numbers
become names. networkx is imported when it is needed.

GML is only read, as are edge lists and adjacency matrices: see `decent.topology.tables`.
"""

from __future__ import annotations

import io
import json
import warnings
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree

import msgspec
import numpy as np

from decent import compat
from decent.errors import InputError, InputWarning, NewerFormat, TopologyError
from decent.files import limits, text_files
from decent.files.text_files import normalise_text
from decent.files.writing import write_atomic
from decent.inputs import finder, toml, validation
from decent.topology import maps
from decent.topology import tables as table_files
from decent.topology.edges import LINK_KEYS, Edge, check_size
from decent.topology.families import FAMILIES, build, family
from decent.topology.graph import Link, Topology, list_workers
from decent.topology.tables.latencies import Latencies, latencies_by_name

if TYPE_CHECKING:
    import networkx

MAX_BYTES = 256 * limits.MIB
"""of TOML, GraphML and JSON: about three million edges, which take minutes to read"""
MAX_TABLE_BYTES = 32 * limits.MIB
"""of edge lists and matrices, which hold as many edges in fewer bytes"""


def get(name: str, n: int | None = None, seed: int = 0, **options: Any) -> Topology:
    """Return the topology called `name`.

    If it is a family, the result is its graph of `n` workers, by default 8; otherwise it is what
    `load` returns.
    """
    if name in FAMILIES:
        return family(name, 8 if n is None else n, seed=seed, **options)
    return load(finder.find_file("topology", name, "topologies", TopologyError, FAMILIES))


def load(path_or_name: str | Path) -> Topology:
    """Return the topology in a file: TOML, GraphML, GML, JSON, an edge list or a matrix.

    A name stands for a topology that comes with decent: ``load("ring16")``. Raises TopologyError,
    which names the file.
    """
    path = finder.find_file("topology", path_or_name, "topologies", TopologyError)
    suffix = text_files.uncompressed_name(path).suffix.lower()
    if suffix not in (*READERS, *table_files.SUFFIXES):
        raise TopologyError(
            f"{path} is not a topology file: its name has to end in one of "
            f"{', '.join([*READERS, *table_files.SUFFIXES])}",
            remedy="save it in one of these formats, a spreadsheet as CSV",
        )
    kind, read = READERS.get(suffix, ("an edge list or a matrix", None))
    try:
        if read is None:
            data = text_files.read_bytes(path, MAX_TABLE_BYTES)
            return from_networkx(table_files.read(path, data))
        data = text_files.read_bytes(path, MAX_BYTES)
        return from_toml(data) if suffix == ".toml" else read(data, latencies_by_name(path))
    except OSError as error:
        raise TopologyError(f"{path}: {error.strerror}", remedy="check the path") from None
    except NewerFormat as error:
        raise NewerFormat(f"{path}: {error.message}", remedy=error.remedy) from None
    except InputError as error:
        raise TopologyError(f"{path}: {error.message}", error.expected, error.remedy) from None
    except Exception as error:  # parsers raise errors of many types for a broken file
        raise TopologyError(
            f"{path} is not readable as {kind} ({type(error).__name__}: {error})",
            remedy="correct the file, or write it again",
        ) from None


def save(topology: Topology, path: str | Path) -> None:
    """Write the topology as .toml, .graphml or .json, by the path's suffix.

    If this fails, an existing file stays as it was.
    """
    path = Path(path)
    check_suffix(path)
    with TopologyError.about(path, remedy="check the path"):
        write_atomic(path, WRITERS[path.suffix.lower()](topology))


def check_suffix(path: Path) -> None:
    """Raise TopologyError unless the path has the suffix of a format that `save` writes."""
    if path.suffix.lower() not in WRITERS:
        raise TopologyError(
            f"cannot write a topology to {path}: its name has to end in one of "
            f"{', '.join(WRITERS)}",
            remedy="choose another name",
        )


class _WorkerTable(msgspec.Struct, forbid_unknown_fields=True):
    """The schema of a [[worker]] entry in a topology file."""

    name: str | None = None
    address: str | None = None
    region: str | None = None
    key: str | None = None


class _EdgeTable(msgspec.Struct, forbid_unknown_fields=True):
    """The schema of an [[edge]] entry in a topology file."""

    between: tuple[str | int, str | int]
    rate: float | None = None
    round_trip_ms: float | None = None
    bandwidth_mbps: float | None = None
    jitter: float | None = None
    loss: float | None = None
    relayed: bool | None = None


class _TopologyFile(msgspec.Struct, forbid_unknown_fields=True):
    """The schema of a topology file."""

    family: str = "custom"
    workers: int | None = None
    options: dict[str, int | float] = {}
    rate: float = 1.0
    seed: int = 0
    models_per_worker: float | None = None
    source: str = ""
    relay_mbps: float | None = None
    worker: list[_WorkerTable] = []
    edge: list[_EdgeTable] | None = None


COLUMNS = {"name": "names", "address": "addresses", "region": "regions", "key": "keys"}
"""For each key of a worker, the field of `Topology` that has the values of all workers."""


def from_toml(data: bytes) -> Topology:
    """Return the topology in the text of a TOML file."""
    tables = compat.upgrade_data("topology", toml.loads(text_files.decode(data)))
    return _topology_from_file(validation.convert(tables, _TopologyFile, TopologyError))


def to_toml(topology: Topology) -> bytes:
    """Return the text of a TOML file that lists every edge with its rate."""
    return toml.dumps(compat.add_format_number(_as_tables(topology))).encode()


def _topology_from_file(file: _TopologyFile) -> Topology:
    n = _count_workers(file)
    fields: dict[str, Any] = _worker_columns(file.worker) | {"source": file.source}
    if file.relay_mbps is not None:
        fields["relay_bps"] = file.relay_mbps * 1e6
    if file.edge is None:
        graph = build(file.family, n, file.rate, file.seed, file.options)
        topology = replace(graph, **fields)
    elif file.options:
        raise TopologyError(
            f"options = {file.options} belong to a graph family, but this file lists its edges",
            remedy="remove the options, or the list of edges",
        )
    else:
        numbers: dict[str | int, int] = {i: i for i in range(n)}
        named = {each.name: i for i, each in enumerate(file.worker) if each.name is not None}
        numbers.update((normalise_text(name), i) for name, i in named.items())
        numbers.update(named.items())
        pairs = [_edge_ends(k, edge.between, numbers) for k, edge in enumerate(file.edge)]
        rates = [file.rate if edge.rate is None else edge.rate for edge in file.edge]
        links = _edge_links(file.edge)
        topology = Topology.from_edges(n, pairs, rates, links, family=file.family, **fields)
    if file.models_per_worker is None:
        return topology
    return topology.with_models_per_worker(file.models_per_worker)


def _count_workers(file: _TopologyFile) -> int:
    """Return the number of workers that a topology file states or lists.

    Raises TopologyError if the file has neither, or if the two differ.
    """
    listed = len(file.worker)
    if file.workers is None and not listed:
        raise TopologyError(
            "the number of workers is missing", remedy="add workers = 16, say, or list [[worker]]"
        )
    check_size(file.workers or listed, len(file.edge or ()))
    if file.workers is not None and listed not in (0, file.workers):
        raise TopologyError(
            f"workers = {file.workers}, but the number of [[worker]] tables is {listed}",
            remedy="leave workers out, or correct the list",
        )
    return listed or file.workers or 0


def _edge_ends(k: int, ends: tuple[str | int, str | int], numbers: dict[str | int, int]) -> Edge:
    """Return the numbers of the two workers that edge k names."""
    found = []
    for end in ends:
        number = numbers.get(end)
        if number is None and isinstance(end, str):
            number = numbers.get(normalise_text(end))
        if number is None:
            names = [each for each in numbers if isinstance(each, str)]
            workers = list_workers(names) or f"numbers from 0 to {len(numbers) - 1}"
            raise TopologyError(
                f"edge[{k}].between = {list(ends)}: there is no worker {end!r}; the workers are "
                f"{workers}",
                remedy="list the worker under [[worker]], or correct the edge",
            )
        found.append(number)
    return found[0], found[1]


def _edge_links(edges: list[_EdgeTable]) -> list[Link] | None:
    """Return the links of the edges, or None if no edge describes its link."""
    if all(getattr(edge, key) is None for edge in edges for key in LINK_KEYS):
        return None
    links = []
    for k, edge in enumerate(edges):
        if edge.round_trip_ms is None:
            raise TopologyError(
                f"edge[{k}] between {list(edge.between)} has no round_trip_ms, which is needed on "
                f"every edge if any edge has one of {', '.join(LINK_KEYS)}",
                remedy="add round_trip_ms, in milliseconds there and back",
            )
        bandwidth_bps = None if edge.bandwidth_mbps is None else edge.bandwidth_mbps * 1e6
        latency_s = edge.round_trip_ms / 2000
        optional = edge.jitter or 0.0, edge.loss or 0.0, edge.relayed or False
        links.append(Link(latency_s, bandwidth_bps, *optional))
    return links


def _worker_columns(workers: list[_WorkerTable]) -> dict[str, Any]:
    """Return the workers' names, addresses, regions and keys as columns, omitting empty ones."""
    unnamed = [i for i, worker in enumerate(workers) if worker.name is None]
    if 0 < len(unnamed) < len(workers):
        raise TopologyError(
            f"worker[{unnamed[0]}] has no name, but others have one", remedy="add its name"
        )
    columns = {}
    for key, field in COLUMNS.items():
        column = tuple(getattr(worker, key) for worker in workers)
        if any(value is not None for value in column):
            columns[field] = column
    return columns


def _as_tables(topology: Topology) -> dict[str, Any]:
    """Convert a topology to the schema of a topology file."""
    columns = {key: getattr(topology, field) for key, field in COLUMNS.items()}
    columns = {key: column for key, column in columns.items() if column}
    workers = [{key: column[i] for key, column in columns.items()} for i in range(topology.n)]
    edges = []
    for k, ((i, j), rate) in enumerate(zip(topology.edges, topology.rates, strict=True)):
        ends = [topology.names[i], topology.names[j]] if topology.names else [i, j]
        edge: dict[str, Any] = {"between": ends, "rate": rate, **dict.fromkeys(LINK_KEYS)}
        if topology.links:
            link = topology.links[k]
            edge["round_trip_ms"] = link.latency_s * 2000
            edge["jitter"] = link.jitter or None
            edge["loss"] = link.loss or None
            edge["relayed"] = link.relayed or None
            if link.bandwidth_bps is not None:
                edge["bandwidth_mbps"] = link.bandwidth_bps / 1e6
        edges.append(edge)
    return {
        "family": topology.family,
        "source": topology.source,
        "relay_mbps": topology.relay_bps and topology.relay_bps / 1e6,
        "workers": topology.n,
        "worker": workers if columns else [],
        "edge": edges,
    }


def to_networkx(topology: Topology) -> networkx.Graph:
    """Convert a topology to a networkx graph over 0 … n − 1, with its properties as attributes."""
    import networkx

    def attributes(table: dict[str, Any]) -> dict[str, Any]:
        return {k: value for k, value in table.items() if value is not None and k != "between"}

    tables = _as_tables(topology)
    about = {key: tables[key] for key in ("family", "source", "relay_mbps")}
    graph = networkx.Graph(**attributes(about))
    workers = tables["worker"] or [{} for _ in range(topology.n)]
    graph.add_nodes_from((i, attributes(worker)) for i, worker in enumerate(workers))
    for (i, j), edge in zip(topology.edges, tables["edge"], strict=True):
        graph.add_edge(i, j, **attributes(edge))
    return graph


def from_networkx(graph: networkx.Graph, latencies: Latencies | None = None) -> Topology:
    """Convert an undirected networkx graph to a topology. Its weights may be `latencies`."""
    if graph.is_directed():
        raise TopologyError(
            "the graph is directed, but exchanges go both ways",
            remedy="convert it first: graph.to_undirected()",
        )
    graph = maps.simplified(maps.with_round_trips(graph, latencies))
    numbers = {label: i for i, label in enumerate(graph)}
    named = any(
        str(label) != str(i) or "name" in graph.nodes[label] for label, i in numbers.items()
    )
    workers = []
    for label in graph:
        worker = {"name": str(label)} if named else {}
        workers.append(worker | _known_attributes(graph.nodes[label], _WorkerTable))
    edges = []
    for a, b, attributes in graph.edges(data=True):
        rate = attributes.get("rate")
        weight = attributes.get("weight")
        if rate is not None and weight is not None and rate != weight:
            raise TopologyError(
                f"edge {a}–{b} has rate = {rate} and weight = {weight}, which mean the same",
                remedy="remove the weight",
            )
        edges.append({"rate": weight, **attributes, "between": (numbers[a], numbers[b])})
    tables = compat.upgrade_data("topology", {**graph.graph, "edge": edges})
    tables["edge"] = [_known_attributes(edge, _EdgeTable) for edge in tables["edge"]]
    tables["worker"] = workers
    known = _known_attributes(tables, _TopologyFile)
    return _topology_from_file(validation.convert(known, _TopologyFile, TopologyError))


def from_matrix(matrix: Any) -> Topology:
    """Convert an adjacency matrix of relative rates, dense or sparse, to a topology.

    As in a file, it is symmetric or has one triangle filled, and its diagonal is ignored.
    """
    from scipy import sparse

    remedy = "give a square matrix with 0 where there is no edge, or use Topology.from_edges"
    with TopologyError.about("the adjacency matrix", remedy=remedy):
        rates = matrix.astype(float) if sparse.issparse(matrix) else np.asarray(matrix, float)
    shape = rates.shape
    if len(shape) != 2 or shape[0] != shape[1]:
        raise TopologyError(f"the adjacency matrix has the shape {shape}", remedy=remedy)
    rates = sparse.csr_array(rates)
    upper = sparse.triu(rates, 1, "csr")
    lower = sparse.triu(rates.T, 1, "csr")
    for wrong in (*upper.data, *lower.data):
        if not 0 <= wrong < np.inf:
            raise TopologyError(f"the adjacency matrix has the entry {wrong:g}", remedy=remedy)
    larger = upper.maximum(lower)
    if upper.sum() and lower.sum() and (abs(upper - lower) > 1e-6 * larger).sum():
        raise TopologyError(
            "the adjacency matrix is not symmetric, but exchanges go both ways",
            remedy="make it symmetric, or fill only one triangle",
        )
    if rates.diagonal().any():
        message = "the matrix's diagonal is ignored: its entries are rates, not mixing weights"
        warnings.warn(message, InputWarning, stacklevel=2)
    i, j, values = sparse.find(larger)
    return Topology.from_edges(shape[0], np.stack([i, j], axis=1), values.tolist())


def _graph_with_format_version(topology: Topology) -> networkx.Graph:
    graph = to_networkx(topology)
    graph.graph[compat.KEY] = compat.FORMAT
    return graph


def _known_attributes(attributes: Any, kind: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the graph attributes whose names are fields of the struct `kind`."""
    return {key: attributes[key] for key in kind.__struct_fields__ if key in attributes}


class _NodeCounter:
    """The target of an XML parser that counts GraphML's nodes, and refuses deep nesting."""

    def __init__(self) -> None:
        self.nodes = 0
        self._depth = 0

    def start(self, tag: str, attributes: dict[str, str]) -> None:
        self._depth += 1
        if self._depth > limits.MAX_DEPTH:
            raise limits.too_deep()
        if tag.rpartition("}")[2] == "node":
            self.nodes += 1

    def end(self, tag: str) -> None:
        self._depth -= 1


def from_graphml(data: bytes, latencies: Latencies | None = None) -> Topology:
    """Return the topology in the text of a GraphML file, as networkx writes it."""
    import networkx

    counter = _NodeCounter()
    ElementTree.fromstring(data, ElementTree.XMLParser(target=counter))
    graph = networkx.read_graphml(io.BytesIO(data))
    _check_nodes_listed(graph, counter.nodes)
    return from_networkx(graph, latencies)


def _from_gml(data: bytes, latencies: Latencies | None = None) -> Topology:
    return from_networkx(maps.parse_gml(text_files.decode(data)), latencies)


def to_graphml(topology: Topology) -> bytes:
    """Return the text of a GraphML file."""
    import networkx

    stream = io.BytesIO()
    networkx.write_graphml_xml(_graph_with_format_version(topology), stream)
    return stream.getvalue()


def from_json(data: bytes, latencies: Latencies | None = None) -> Topology:
    """Return the topology in the text of a node-link JSON file.

    Its edges are under `edges`, or under `links` as networkx wrote them before 3.6.
    """
    import networkx

    parsed = limits.parse_json(text_files.decode(data))
    graph = networkx.node_link_graph(parsed, edges="links" if "links" in parsed else "edges")
    _check_nodes_listed(graph, len(parsed["nodes"]))
    return from_networkx(graph, latencies)


def to_json(topology: Topology) -> bytes:
    """Return the text of a node-link JSON file."""
    import networkx

    data = networkx.node_link_data(_graph_with_format_version(topology), edges="edges")
    return (json.dumps(data, indent=1, ensure_ascii=False) + "\n").encode()


def _check_nodes_listed(graph: networkx.Graph, count: int) -> None:
    """Raise TopologyError if the graph has more nodes than the `count` that the file lists.

    networkx adds a node for every end of an edge that is not listed.
    """
    added = [*graph][count:]
    if added:
        raise TopologyError(
            f"an edge ends at {added[0]!r}, which is not among the nodes",
            remedy="list the node, or correct the edge",
        )


WRITERS = {".toml": to_toml, ".graphml": to_graphml, ".json": to_json}
READERS: dict[str, tuple[str, Callable[..., Topology]]] = {
    ".toml": ("TOML", from_toml),
    ".graphml": ("GraphML", from_graphml),
    ".json": ("node-link JSON", from_json),
    ".gml": ("GML", _from_gml),
}
