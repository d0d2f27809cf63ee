"""`Topology`: workers, the undirected edges between them, and an exchange rate for each edge.

A rate is a number of exchanges per unit of time; one unit of time is the expected duration of one
local gradient step. A topology may also have what a file says of its workers and links: names,
addresses, public keys, latency in seconds one way, bandwidth in bits per second. So the simulator
and a real run use the same object. It is immutable and always valid: a simple graph, connected by
the edges whose rate is not 0, and all numbers are finite.

`spectrum` has the equations and sources of χ₁ and χ₂.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from decent.errors import TopologyError
from decent.files.keys import is_key
from decent.topology import spectrum
from decent.topology.edges import (
    Edge,
    Pairs,
    as_edges,
    as_pairs,
    check_edges,
    check_size,
    components,
)
from decent.topology.spectrum import Matrix

LARGEST_RATE = 1e15
"""Above this rate, and below its inverse, χ₁ and χ₂ leave the range of floating point."""
LARGEST_SPECTRUM = 20_000
"""Workers up to which χ₁ and χ₂ take at most a minute, on any graph with few edges."""
LARGEST_CHI_2_WORK = 10**8
"""Workers × edges up to which χ₂ takes seconds: it solves a linear system for each worker."""
LISTED = 8
"""Workers that an error message lists."""


@dataclass(frozen=True)
class Link:
    """Properties of the network link of an edge.

    These are the one-way latency in seconds, the bandwidth in bits per second (None: unlimited),
    the standard deviation of the latency's logarithm, the share of messages that are lost, and
    whether the two workers are connected through the relay.
    """

    latency_s: float
    bandwidth_bps: float | None = None
    jitter: float = 0.0
    loss: float = 0.0
    relayed: bool = False

    def __post_init__(self) -> None:
        if not (math.isfinite(self.latency_s) and self.latency_s >= 0):
            raise TopologyError(
                f"latency_s = {self.latency_s} is not a finite time of 0 or more",
                remedy="give the one-way latency in seconds, half of a round trip",
            )
        if self.bandwidth_bps is not None and not self.bandwidth_bps > 0:
            raise TopologyError(
                f"bandwidth_bps = {self.bandwidth_bps} is not above 0",
                remedy="give bits per second, or leave it out if there is no limit",
            )
        for name, largest in (("jitter", 10), ("loss", 1)):
            value = getattr(self, name)
            if not 0 <= value <= largest:
                raise TopologyError(
                    f"{name} = {value} is not between 0 and {largest}",
                    remedy="give a fraction, such as 0.01 for 1%",
                )


@dataclass(frozen=True)
class Topology:
    """A graph of `n` workers with a rate for each edge.

    `edges` are (i, j) with i < j, sorted. `rates` (exchanges per unit of time, which is a local
    step) and `links` are in the order of the edges. `names`, `addresses`, `regions` and public
    `keys` are in the order of the workers; either all workers have a name or none, and the same for
    keys. `source` says where the figures come from. `relay_bps` is the bandwidth of the relay that
    all relayed links share (None: unlimited).

    Raises TopologyError if anything is invalid.
    """

    n: int
    edges: tuple[Edge, ...]
    rates: tuple[float, ...]
    family: str = "custom"
    names: tuple[str, ...] | None = None
    addresses: tuple[str | None, ...] | None = None
    links: tuple[Link, ...] | None = None
    source: str = ""
    regions: tuple[str | None, ...] | None = None
    keys: tuple[str, ...] | None = None
    relay_bps: float | None = None

    @classmethod
    def from_edges(
        cls,
        n: int,
        edges: Iterable[Edge] | Pairs,
        rates: float | Sequence[float] = 1.0,
        links: Sequence[Link] | None = None,
        **fields: Any,
    ) -> Topology:
        """Return a topology with these edges, in any order and direction.

        `rates` and `links` are in the order of `edges`; one number is the rate of all edges.
        """
        pairs = np.sort(as_pairs(edges), axis=1)
        check_size(n, len(pairs))
        if isinstance(rates, (int, float)):
            rates = [rates] * len(pairs)
        _check_lengths("edge", len(pairs), rates=rates, links=links)
        order = np.lexsort((pairs[:, 1], pairs[:, 0])).tolist()
        sorted_rates = tuple(float(rates[k]) for k in order)
        sorted_links = None if links is None else tuple(links[k] for k in order)
        return cls(n, as_edges(pairs[order]), sorted_rates, links=sorted_links, **fields)

    def __post_init__(self) -> None:
        if self.n < 1:
            raise TopologyError(
                f"{self.n} workers are too few for a topology", remedy="give 1 or more"
            )
        check_size(self.n, len(self.edges))
        pairs = as_pairs(self.edges)
        check_edges(self.n, pairs)
        _check_lengths("edge", len(pairs), rates=self.rates, links=self.links)
        _check_lengths(
            "worker",
            self.n,
            names=self.names,
            addresses=self.addresses,
            regions=self.regions,
            keys=self.keys,
        )
        _check_rates(self.edges, self.rates)
        if self.relay_bps is not None and not self.relay_bps > 0:
            raise TopologyError(
                f"relay_bps = {self.relay_bps} is not above 0",
                remedy="give bits per second, or leave it out if there is no limit",
            )
        _check_unique_names(self)
        _check_keys(self)
        _check_connected(self, pairs)

    def name(self, i: int) -> str:
        """Return the name of worker i, or its number if it has no name."""
        return self.names[i] if self.names else str(i)

    def neighbours(self, i: int) -> dict[int, float]:
        """Return the neighbours of worker i, in ascending order, with the rates of their edges."""
        if not 0 <= i < self.n:
            raise TopologyError(
                f"worker {i} is not in this topology, whose workers are 0 to {self.n - 1}",
                remedy="count workers from 0",
            )
        return dict(self._adjacency[i])

    @cached_property
    def _adjacency(self) -> tuple[dict[int, float], ...]:
        neighbours: tuple[dict[int, float], ...] = tuple({} for _ in range(self.n))
        for (i, j), rate in zip(self.edges, self.rates, strict=True):
            neighbours[i][j] = rate
            neighbours[j][i] = rate
        return neighbours  # in ascending order, since edges are

    @cached_property
    def edge_index(self) -> dict[Edge, int]:
        """The position of each edge (i, j), i < j, in `edges`, `rates` and `links`."""
        return {edge: k for k, edge in enumerate(self.edges)}

    def laplacian(self) -> Matrix:
        """Return the rate-weighted Laplacian Λ = Σ_edges rate_e (e_i − e_j)(e_i − e_j)ᵀ, n × n."""
        return spectrum.laplacian(self.n, as_pairs(self.edges), np.asarray(self.rates))

    @cached_property
    def spectral_gap(self) -> float:
        """The Laplacian's second-smallest eigenvalue λ₂, per unit of time; inf for one worker."""
        return spectrum.spectral_gap(self.n, *self._active_edges)

    @cached_property
    def chi_1(self) -> float:
        """The inverse of the spectral gap, χ₁ = 1/λ₂(Λ), in units of time; 0 for one worker."""
        return 1.0 / self.spectral_gap if self.spectral_gap > 0 else math.inf

    @cached_property
    def chi_2(self) -> float:
        """χ₂, half the largest effective resistance of an edge, in steps; 0 for one worker."""
        return spectrum.chi_2(self.n, *self._active_edges)

    @property
    def _active_edges(self) -> tuple[tuple[Edge, ...], tuple[float, ...]]:
        """The edges whose rate is not 0, and their rates."""
        active = [each for each in zip(self.edges, self.rates, strict=True) if each[1] > 0]
        return tuple(edge for edge, _ in active), tuple(rate for _, rate in active)

    def models_per_worker(self) -> float:
        """Return the average traffic of a worker, in whole models sent per unit of time.

        Each exchange sends one model each way, so this is 2·Σ rates / n.
        """
        return 2 * math.fsum(self.rates) / self.n

    def with_rates(self, rates: Sequence[float]) -> Topology:
        """Return the same graph with other rates, one for each edge."""
        return replace(self, rates=tuple(float(rate) for rate in rates))

    def with_models_per_worker(self, rate: float) -> Topology:
        """Return the same graph with all rates scaled by one factor.

        A worker then sends `rate` models per unit of time on average. The topology of one worker
        stays as it is.
        """
        if not (math.isfinite(rate) and rate > 0):
            raise TopologyError(
                f"models_per_worker = {rate} is not a finite number greater than 0",
                remedy="1 sends one model per local step; to send none, use the schedule never",
            )
        scale = rate / self.models_per_worker() if self.edges else 1.0
        return self.with_rates([scale * each for each in self.rates])


def list_workers(names: Sequence[str]) -> str:
    """Return the first names, and the number of the others, for an error message."""
    text = ", ".join(names[:LISTED])
    if len(names) > LISTED:
        text += f" and {len(names) - LISTED} more"
    return text


def _check_lengths(kind: str, count: int, **columns: Sequence[object] | None) -> None:
    """Raise TopologyError if a column does not have one entry for each edge or worker."""
    for name, column in columns.items():
        if column is not None and len(column) != count:
            raise TopologyError(
                f"{name} has {len(column)} entries for {count} {kind}s",
                remedy=f"give one for each {kind}, in their order",
            )


def _check_rates(edges: Sequence[Edge], rates: Sequence[float]) -> None:
    values = np.asarray(rates, np.float64)
    valid = (values >= 1 / LARGEST_RATE) & (values <= LARGEST_RATE) | (values == 0)
    if not valid.all():
        k = int(np.argmin(valid))
        raise TopologyError(
            f"rate {rates[k]} of edge {edges[k]} is not a finite number of 0 or more, "
            f"up to {LARGEST_RATE:g}",
            remedy="give exchanges per unit of time; 0 keeps the edge silent",
        )


def _check_unique_names(topology: Topology) -> None:
    seen: set[str] = set()
    for name in topology.names or ():
        if name in seen:
            raise TopologyError(f"two workers have the name {name!r}", remedy="change one name")
        seen.add(name)


def _check_keys(topology: Topology) -> None:
    """Raise TopologyError if two workers share a key, one has none, or a key is invalid."""
    owners: dict[str, int] = {}
    for i, key in enumerate(topology.keys or ()):
        if key is not None and owners.setdefault(key, i) != i:
            raise TopologyError(
                f"workers {topology.name(owners[key])} and {topology.name(i)} have the same key",
                remedy="change one key",
            )
    for i, key in enumerate(topology.keys or ()):
        remedy = "make a key with `decent keygen`"
        if key is None:
            raise TopologyError(
                f"worker {topology.name(i)} has no key, but others have one", remedy=remedy
            )
        if not is_key(key):
            raise TopologyError(
                f"worker {topology.name(i)}: not a valid public key, which has 40 characters as in "
                "NAME.pub",
                remedy=remedy,
            )


def _check_connected(topology: Topology, pairs: Pairs) -> None:
    active = pairs[np.asarray(topology.rates) > 0]
    component = components(topology.n, active)
    separate = [topology.name(i) for i in np.flatnonzero(component).tolist()]
    if not separate:
        return
    workers = list_workers(separate)
    kind = "worker" if len(separate) == 1 else "workers"
    raise TopologyError(
        f"the graph is not connected: {kind} {workers} cannot be reached from worker "
        f"{topology.name(0)} over edges whose rate is above 0",
        remedy=f"add an edge with a rate to {separate[0]}",
    )
