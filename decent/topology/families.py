"""The families of graphs by name: ``family("ring", 16)``. Workers count from 0.

A family is a function that returns the edges for n workers and the family's own options. Edges may
be in any order and may be repeated. The docstring of the function is the text that `families()`
shows. The graphs are those that the literature on gossip calls by these names.

A random family also takes a generator. Its graph is drawn again, from a generator seeded with
(seed, attempt), until it is connected.

To add a family, write its function here and add it to `FAMILIES`. If it can have more than two
edges per worker, it calls `_require_few_edges` before it creates any.
"""

import hashlib
import inspect
import math
import reprlib
from collections.abc import Callable, Iterable, Mapping
from itertools import combinations, count

import numpy as np
from numpy.typing import NDArray

from decent.errors import TopologyError, did_you_mean
from decent.inputs.numbers import LARGEST_COUNT
from decent.topology.edges import Edge, check_size, connected, unique_pairs
from decent.topology.graph import Topology

Option = float | int
Random = np.random.Generator
ATTEMPTS = 1000
MAX_PAIRWISE = 200_000
"""Workers of a family that tests every pair of them, which then takes minutes."""
KEYS = ("name", "rounds", "rate", "seed")
"""Keys of the table `topology` in a configuration that are not options of a family."""
COMPLETE_UP_TO = 5
"""So many workers are all joined to each other, if each may have four neighbours."""


def families() -> dict[str, str]:
    """Return the names of all graph families, such as "ring", each with a short description."""
    return {name: inspect.getdoc(edges_of) or "" for name, edges_of in FAMILIES.items()}


def is_random(name: str) -> bool:
    """Return whether `name` is a family whose graph depends on a seed."""
    return name in FAMILIES and "random" in inspect.signature(FAMILIES[name]).parameters


def family(name: str, n: int, rate: float = 1.0, seed: int = 0, **options: Option) -> Topology:
    """Return a topology of `n` workers from the graph family `name`, such as "ring".

    `rate` is the number of exchanges per unit of time on each edge. Only random families
    use `seed`. `options` are the family's own, such as p, radius and degree.
    """
    return build(name, n, rate, seed, options)


def build(name: str, n: int, rate: float, seed: int, options: Mapping[str, Option]) -> Topology:
    """Build a topology of `n` workers from the graph family `name` and a dict of its options."""
    edges_of = FAMILIES.get(name)
    if edges_of is None:
        raise TopologyError(
            f"unknown topology family {name!r}: the families are {', '.join(FAMILIES)}",
            remedy=did_you_mean(name, FAMILIES, "choose one, or list the edges one by one"),
        )
    if isinstance(n, bool) or not isinstance(n, (int, np.integer)) or n < 1:
        raise TopologyError(f"{n} is not a number of workers", remedy="give a whole number from 1")
    check_size(n)
    if seed < 0:
        raise TopologyError(f"seed {seed} is negative", remedy="give a seed of 0 or more")
    arguments = [*inspect.signature(edges_of).parameters]
    known = [each for each in arguments if each not in ("n", "random")]
    options = _checked_options(name, options, known)
    if "random" not in arguments:
        pairs = unique_pairs(int(n), edges_of(int(n), **options))
        return Topology.from_edges(int(n), pairs, rate, family=name)
    for attempt in range(ATTEMPTS):
        random = np.random.default_rng((seed, attempt))
        pairs = unique_pairs(int(n), edges_of(int(n), random=random, **options))
        if connected(n, pairs):
            return Topology.from_edges(int(n), pairs, rate, family=name)
    raise TopologyError(
        f"none of {ATTEMPTS} random {name} graphs of {n} workers was connected "
        f"({options or 'default options'})",
        remedy="raise p, radius or degree",
    )


def check_options_exist(options: Iterable[str]) -> None:
    """Raise TopologyError for an option that no family has."""
    known = {key for each in FAMILIES.values() for key in inspect.signature(each).parameters}
    known -= {"n", "random"}
    for key in options:
        if key not in known:
            remedy = did_you_mean(key, [*known, *KEYS], "remove it")
            raise TopologyError(f"there is no key topology.{key}", remedy=remedy)


def _checked_options(
    name: str, options: Mapping[str, Option], known: list[str]
) -> dict[str, Option]:
    """Validate the options of a graph family, and return them with whole numbers as int.

    Raises TopologyError for an option that the family does not have or that is not a number.
    """
    for key, value in options.items():
        if key not in known:
            has = f"its options are {', '.join(known)}" if known else "it has no options"
            raise TopologyError(
                f"topology.{key} is not an option of the {name} family: {has}",
                remedy=did_you_mean(key, [*known, *KEYS], "remove it"),
            )
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            raise TopologyError(
                f"option {key} of the {name} family is not a number: {value!r}",
                remedy="write a number, without quotes",
            )
        if isinstance(value, int) and abs(value) > LARGEST_COUNT:
            raise TopologyError(
                f"option {key} = {reprlib.repr(value)} of the {name} family is too large",
                remedy=f"change {key}",
            )
    return {k: int(v) if float(v).is_integer() else v for k, v in options.items()}


def _require_size(name: str, n: int, possible: Callable[[int], bool], rule: str) -> None:
    """Raise TopologyError if a graph family has no graph of `n` workers; suggest other sizes."""
    if possible(n):
        return
    below = next(filter(possible, range(n - 1, 0, -1)), None)
    above = next(filter(possible, count(n + 1)))
    nearest = f"{below} or {above}" if below else str(above)
    raise TopologyError(
        f"the {name} family has no graph of {n} workers: their number has to be {rule}",
        remedy=f"the nearest possible: {nearest} workers",
    )


def _require_option(name: str, key: str, value: Option, valid: bool, rule: str) -> None:
    """Raise TopologyError with the violated `rule` if a graph family's option is not `valid`."""
    if not valid:
        raise TopologyError(
            f"option {key} = {value} of the {name} family has to be {rule}", remedy=f"change {key}"
        )


def _require_few_edges(name: str, n: int, edges: float) -> None:
    """Raise TopologyError if a graph has too many `edges`; for a random one, on average."""
    check_size(n, round(edges), f"the {name} graph")


def _require_few_pairs(name: str, n: int, share: float) -> None:
    """Raise TopologyError if a family that joins this `share` of all pairs has too much to do."""
    if n > MAX_PAIRWISE:
        raise TopologyError(
            f"{n:,} workers are too many for the {name} family, which tests every pair of them",
            remedy=f"use at most {MAX_PAIRWISE:,}, or the family random_regular",
        )
    _require_few_edges(name, n, share * math.comb(n, 2))


def ring(n: int) -> Iterable[Edge]:
    """each worker is joined to the next, the last to the first"""
    return ((i, (i + 1) % n) for i in range(n) if n > 1)


def line(n: int) -> Iterable[Edge]:
    """each worker is joined to the next"""
    return ((i, i + 1) for i in range(n - 1))


def star(n: int) -> Iterable[Edge]:
    """worker 0 is joined to every other"""
    return ((0, i) for i in range(1, n))


def complete(n: int) -> Iterable[Edge]:
    """every worker is joined to every other"""
    _require_few_edges("complete", n, math.comb(n, 2))
    return combinations(range(n), 2)


def _grid_columns(name: str, n: int, shortest: int) -> int:
    """Return the columns of the squarest n = rows × columns, each side at least `shortest`."""

    def rows(size: int) -> int:
        """Return the rows of the squarest grid of `size` workers, or 0 if there is no grid."""
        sides = range(math.isqrt(size), shortest - 1, -1)
        return next((side for side in sides if size % side == 0), 0)

    rule = f"rows × columns, each side at least {shortest}"
    _require_size(name, n, lambda size: rows(size) > 0, rule)
    return n // rows(n)


def grid(n: int) -> Iterable[Edge]:
    """rows × columns, as square as possible, at least 2 × 2; neighbours in a row or column"""
    columns = _grid_columns("grid", n, shortest=2)
    across = ((i, i + 1) for i in range(n) if (i + 1) % columns)
    return [*across, *((i, i + columns) for i in range(n - columns))]


def torus(n: int) -> Iterable[Edge]:
    """a grid of at least 3 × 3 whose opposite borders are joined"""
    columns = _grid_columns("torus", n, shortest=3)
    across = ((i, i - i % columns + (i + 1) % columns) for i in range(n))
    return [*across, *((i, (i + columns) % n) for i in range(n))]


def hypercube(n: int) -> Iterable[Edge]:
    """workers whose binary numbers differ in one digit are joined; n is a power of two"""
    _require_size("hypercube", n, lambda size: size & (size - 1) == 0, "a power of two")
    _require_few_edges("hypercube", n, n * (n.bit_length() - 1) // 2)
    return ((i, i ^ (1 << k)) for i in range(n) for k in range(n.bit_length() - 1))


def exponential(n: int) -> Iterable[Edge]:
    """worker i is joined to i + 1, i + 2, i + 4, … around a ring"""
    hops = [1 << k for k in range((n - 1).bit_length())]
    offsets = {*hops, *(n - hop for hop in hops)}  # from a worker to each of its neighbours
    _require_few_edges("exponential", n, n * len(offsets) // 2)
    return ((i, (i + hop) % n) for i in range(n) for hop in hops)


def circulant(n: int) -> Iterable[Edge]:
    """a ring with chords from i to i + s, for the s that mixes fastest; at most 4 neighbours"""
    if n <= COMPLETE_UP_TO:
        return complete(n)
    chord = best_chord(n)
    return ((i, (i + step) % n) for i in range(n) for step in (1, chord))


def best_chord(n: int) -> int:
    """Return the least s, 1 < s < n/2, that gives a ring with chords the largest spectral gap.

    The Laplacian has the eigenvalues 4·sin²(πk/n) + 4·sin²(πks/n), and the gap is the least with
    0 < k < n. There, ks is nearer to a multiple of n than for any smaller k. Euclid's algorithm on
    n and s visits all such k, with that distance as its remainder, so this takes O(n·log n).
    """
    chords = np.arange(2, (n + 1) // 2)
    gaps = np.full(len(chords), np.inf)
    active = np.arange(len(chords))
    before = np.stack([np.zeros_like(chords), np.full_like(chords, n)])  # rows: ±k, remainder
    now = np.stack([np.ones_like(chords), chords])
    while active.size:
        eigenvalues = 4 * (np.sin(np.pi * now / n) ** 2).sum(axis=0)
        gaps[active] = np.minimum(gaps[active], np.where(now[0] % n, eigenvalues, np.inf))
        goes_on = now[1] > 0
        active, before, now = active[goes_on], before[:, goes_on], now[:, goes_on]
        before, now = now, before - before[1] // now[1] * now
    # Equal gaps differ by rounding, and all machines have to choose the same graph.
    return int(chords[np.argmax(gaps >= gaps.max() * (1 - 1e-9))])


def rings(n: int) -> Iterable[Edge]:
    """two rings, one of them in a scattered order; at most 4 neighbours"""
    if n <= COMPLETE_UP_TO:
        return complete(n)
    orders = range(n), sorted(range(n), key=scattered)
    return ((order[k - 1], order[k]) for order in orders for k in range(n))


def scattered(worker: int, ring: int = 1) -> int:
    """Return a number that looks random, and is the same on all machines and in all versions."""
    return int.from_bytes(hashlib.blake2b(f"{ring}/{worker}".encode(), digest_size=8).digest())


def tree(n: int) -> Iterable[Edge]:
    """a balanced binary tree: worker i is joined to 2i + 1 and 2i + 2"""
    return (((i - 1) // 2, i) for i in range(1, n))


def barbell(n: int) -> Iterable[Edge]:
    """two cliques of n/2 joined by one edge"""
    _require_size("barbell", n, lambda size: size >= 4 and size % 2 == 0, "an even number from 4")
    half = n // 2
    _require_few_edges("barbell", n, 2 * math.comb(half, 2) + 1)
    cliques = [*combinations(range(half), 2), *combinations(range(half, n), 2)]
    return [*cliques, (half - 1, half)]


def lollipop(n: int, clique: int = 0) -> Iterable[Edge]:
    """a clique of `clique` workers, by default half of them, with the others as a path"""
    clique = clique or (n + 1) // 2
    valid = clique in range(1, n + 1)
    _require_option("lollipop", "clique", clique, valid, f"a whole number from 1 to {n}")
    _require_few_edges("lollipop", n, math.comb(clique, 2) + n - clique)
    return [*combinations(range(clique), 2), *((i, i + 1) for i in range(clique - 1, n - 1))]


def erdos_renyi(n: int, random: Random, p: float | None = None) -> Iterable[Edge]:
    """each edge with probability `p`, by default 2·ln n / n, twice the threshold to be connected"""
    if p is None:
        p = min(1.0, 2 * math.log(n) / n)
    _require_option("erdos_renyi", "p", p, 0 <= p <= 1, "a probability, 0 to 1")
    _require_few_pairs("erdos_renyi", n, p)
    return _edges_from_adjacency(random.random(n) < p for _ in range(n))


def random_geometric(n: int, random: Random, radius: float | None = None) -> Iterable[Edge]:
    """random points of the unit square nearer than `radius`, by default √(2·ln n / (π·n))"""
    if radius is None:
        radius = math.sqrt(2 * math.log(n) / (math.pi * n))
    _require_option("random_geometric", "radius", radius, radius >= 0, "a distance, 0 or more")
    r = min(radius, 1.0)  # at 1, the share is 97 % already
    share = math.pi * r**2 - 8 / 3 * r**3 + r**4 / 2  # of pairs in the square that are nearer
    _require_few_pairs("random_geometric", n, share)
    x, y = random.random((2, n))
    return _edges_from_adjacency(np.hypot(x[i] - x, y[i] - y) <= radius for i in range(n))


def _edges_from_adjacency(rows: Iterable[NDArray[np.bool_]]) -> Iterable[Edge]:
    return ((i, j) for i, row in enumerate(rows) for j in np.flatnonzero(row).tolist() if j > i)


def watts_strogatz(n: int, random: Random, degree: int = 4, p: float = 0.1) -> Iterable[Edge]:
    """a ring of the `degree` nearest; each edge moves to a random end with probability `p`"""
    rule = f"an even number of 2 or more, less than the {n} workers"
    _require_option("watts_strogatz", "degree", degree, degree in range(2, n, 2), rule)
    _require_option("watts_strogatz", "p", p, 0 <= p <= 1, "a probability, 0 to 1")
    _require_few_edges("watts_strogatz", n, n * degree // 2)
    import networkx

    edges: Iterable[Edge] = networkx.watts_strogatz_graph(n, degree, p, seed=random).edges
    return edges


def random_regular(n: int, random: Random, degree: int = 3) -> Iterable[Edge]:
    """every worker has `degree` random neighbours; n·degree is even"""
    rule = f"a whole number of 1 or more, less than the {n} workers"
    _require_option("random_regular", "degree", degree, degree in range(1, n), rule)
    rule = f"even, since degree = {degree} is odd"
    _require_size("random_regular", n, lambda size: size * degree % 2 == 0, rule)
    _require_few_edges("random_regular", n, n * degree // 2)
    import networkx

    if 2 * degree < n:
        graph = networkx.random_regular_graph(degree, n, seed=random)
    else:  # it is faster to draw the missing edges
        missing = networkx.random_regular_graph(n - 1 - degree, n, seed=random)
        graph = networkx.complement(missing)
    edges: Iterable[Edge] = graph.edges
    return edges


FAMILIES: dict[str, Callable[..., Iterable[Edge]]] = {
    edges_of.__name__: edges_of
    for edges_of in (
        ring,
        line,
        star,
        complete,
        grid,
        torus,
        hypercube,
        exponential,
        circulant,
        rings,
        tree,
        barbell,
        lollipop,
        erdos_renyi,
        random_geometric,
        watts_strogatz,
        random_regular,
    )
}
