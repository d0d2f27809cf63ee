"""Clustering of features: many fine centroids, which are then grouped into K balanced clusters.

Fine: mini-batch k-means (Sculley, WWW 2010) over features [n, d], with F centroids. A centroid that
is nearest to no sample is moved to the sample farthest from its own centroid.

Coarse: k-means over the F centroids, weighted by their samples, with bounds on the number of
samples n_k of a group,

    min Σ_f w_f |c_f − m_{g(f)}|²    with    n_k = Σ_{f: g(f) = k} w_f,
                                             1/(1 + balance) ≤ n_k·K/n ≤ 1 + balance.

The centroids with most to lose choose first, groups that are too small take the centroids that cost
least, and centroids change groups as long as that reduces the sum. The result is a local minimum,
the best of several starts.

A sample belongs to the group of its nearest fine centroid, which depends on features and centroids
alone. So the bounds hold for the samples too, as far as whole fine clusters allow. MoDE (Ma et al.,
CVPR 2024) and decentralized diffusion (arXiv 2501.05450) do the same, except that there a sample
goes to the nearest coarse centroid and sizes are not bounded.

scikit-learn is imported only when data are clustered: the import takes seconds, and most commands
only read partitions.
"""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decent.errors import TaskError
from decent.schedule import stream

BATCH = 4096
"""samples of a mini-batch"""
RESTARTS = 4
ROUNDS = 30
MOVES = 20
RESEEDS = 10
TOGETHER = 2**16
"""largest number of rows that are all compared to find near-duplicates"""
Rows = NDArray[np.floating[Any]]
Indices = NDArray[np.int64]


def nearest_centroids(features: Rows, centroids: Rows) -> tuple[Indices, NDArray[np.float64]]:
    """Return the nearest of the centroids [F, d] to each row [n, d], and the squared distances."""
    from sklearn.metrics import pairwise_distances_argmin_min

    found, squares = pairwise_distances_argmin_min(
        features, centroids.astype(features.dtype), metric="sqeuclidean"
    )
    return found, squares


def find_fine_centroids(features: Rows, count: int, seed: int) -> NDArray[np.float32]:
    """Return up to `count` centroids [F, d], each nearest to at least one sample.

    There are fewer if rows are equal. Raises TaskError if there are fewer rows than `count`.
    """
    if count > len(features):
        raise TaskError(
            f"{count} fine centroids are too many for {len(features)} samples",
            remedy=f"set partition.fine = {len(features)} or less",
        )
    from sklearn.cluster import MiniBatchKMeans

    state = int(stream(seed, "fine").integers(2**31))
    options = {"n_init": 3, "compute_labels": False, "reassignment_ratio": 0.0}
    model = MiniBatchKMeans(count, batch_size=BATCH, random_state=state, **options)
    return _reseed_empty_clusters(features, model.fit(features).cluster_centers_.astype(np.float32))


def _reseed_empty_clusters(features: Rows, centroids: NDArray[np.float32]) -> NDArray[np.float32]:
    """Move the centroids of empty clusters to the samples farthest from their own centroids.

    Clusters that stay empty are removed.
    """
    for _ in range(RESEEDS):
        found, squares = nearest_centroids(features, centroids)
        empty = np.flatnonzero(np.bincount(found, minlength=len(centroids)) == 0)
        if not len(empty):
            return centroids
        centroids[empty] = features[np.argsort(squares, kind="stable")[::-1][: len(empty)]]
    return centroids[np.unique(nearest_centroids(features, centroids)[0])]


def group_centroids(
    centroids: Rows, weights: NDArray[Any], experts: int, balance: float, seed: int
) -> Indices:
    """Group F k-means centroids into K balanced clusters, and return the cluster of each [F].

    There is one cluster for each expert, and none is empty.

    `weights` [F] are numbers of samples. Raises TaskError if fewer than K of them are above 0.
    """
    if (there := int((weights > 0).sum())) < experts:
        raise TaskError(
            f"the samples form only {there} different clusters, but there are {experts} experts",
            remedy=f"set partition.experts = {there} or less",
        )
    fitting = _BalancedKMeans(centroids.astype(float), weights.astype(float), experts, balance)
    draws = [stream(seed, "coarse", k).integers(2**31) for k in range(RESTARTS)]
    return min((fitting.fit(int(draw)) for draw in draws), key=fitting.cost)


class _BalancedKMeans:
    """Divides points [F, d] with a `mass` [F] into groups whose mass is bounded."""

    def __init__(self, points: Rows, mass: Rows, experts: int, balance: float) -> None:
        self.points = points
        self.mass = mass
        self.experts = experts
        even = float(mass.sum()) / experts
        self.least = max(even / (1 + balance), 1)
        self.most = even * (1 + balance)

    def fit(self, seed: int) -> Indices:
        """Run Lloyd's algorithm within the bounds until nothing changes."""
        from sklearn.cluster import kmeans_plusplus

        means, _ = kmeans_plusplus(
            self.points, self.experts, sample_weight=self.mass, random_state=seed
        )
        groups = np.full(len(self.points), -1)
        for _ in range(ROUNDS):
            before = groups
            squares = _squared_distances(self.points, means)
            groups = self._assign_groups(squares)
            self._fill_small_groups(squares, groups)
            self._move_to_nearer_groups(squares, groups)
            if (before == groups).all():
                break
            means = self._weighted_means(groups)
        return groups

    def cost(self, groups: Indices) -> tuple[float, float]:
        """Score a clustering: its violation of the size limits, then its k-means objective."""
        sizes = self._group_sizes(groups)
        squares = _squared_distances(self.points, self._weighted_means(groups))
        spread = float(self.mass @ squares[np.arange(len(groups)), groups])
        return float(np.abs(sizes - sizes.clip(self.least, self.most)).sum()), spread

    def _group_sizes(self, groups: Indices) -> NDArray[np.float64]:
        return np.bincount(groups, self.mass, self.experts).astype(float)

    def _weighted_means(self, groups: Indices) -> NDArray[np.float64]:
        """Return the weighted means [K, d]."""
        belongs = (groups == np.arange(self.experts)[:, None]) * self.mass
        sizes = belongs.sum(1, keepdims=True).clip(min=1e-300)
        means: NDArray[np.float64] = belongs @ self.points / sizes
        return means

    def _assign_groups(self, squares: Rows) -> Indices:
        """Assign a group to each point, given the squared distances [F, K].

        This is the nearest group with room, or the smallest group if none has room.
        """
        ordered = np.sort(squares, 1)
        stakes = self.mass * (ordered[:, min(1, self.experts - 1)] - ordered[:, 0])
        sizes = np.zeros(self.experts)
        groups = np.empty(len(squares), np.int64)
        for f in np.lexsort((-self.mass, -stakes)):
            fits = sizes + self.mass[f] <= self.most
            costs = np.where(fits, squares[f], np.inf) if fits.any() else sizes
            groups[f] = costs.argmin()
            sizes[groups[f]] += self.mass[f]
        return groups

    def _fill_small_groups(self, squares: Rows, groups: Indices) -> None:
        """Move points from groups that can spare them to groups that are too small or empty."""
        for _ in range(len(groups)):
            sizes = self._group_sizes(groups)
            k = int(sizes.argmin())
            spared = sizes[groups] - self.mass >= min(self.least, sizes[k] + 1)
            spare = (groups != k) & (self.mass > 0) & spared
            if sizes[k] >= self.least or not spare.any():
                break
            costs = self.mass * (squares[:, k] - squares[np.arange(len(groups)), groups])
            groups[np.where(spare, costs, np.inf).argmin()] = k

    def _move_to_nearer_groups(self, squares: Rows, groups: Indices) -> None:
        """Move points to a nearer group if both groups stay within bounds, until none can move."""
        sizes = self._group_sizes(groups)
        for _ in range(MOVES):
            moved = False
            for f, here in enumerate(groups):
                fits = sizes + self.mass[f] <= self.most
                fits &= sizes[here] - self.mass[f] >= self.least
                fits[here] = True
                there = np.where(fits, squares[f], np.inf).argmin()
                if there != here:
                    sizes[[here, there]] += -self.mass[f], self.mass[f]
                    groups[f] = there
                    moved = True
            if not moved:
                break


def group_near_duplicates(features: Rows, share: float) -> Indices:
    """Return groups [n] of near-duplicates.

    Rows are in one group if a chain of steps joins them, each shorter than `share` of the features'
    spread, √E|f − E f|². A split keeps each group together. Of more than `TOGETHER` rows, only
    those on the same side of some medians are compared: this finds all exact copies and nearly all
    near-duplicates.
    """
    from sklearn.cluster import DBSCAN

    spread = math.sqrt(np.var(features, 0, dtype=np.float64).sum())
    reach = max(share * spread, np.finfo(np.float32).tiny)
    groups = np.zeros(len(features), np.int64)
    found = 0
    every_row = np.arange(len(features))
    parts = [every_row] if len(features) <= TOGETHER else _split_at_medians(features, every_row)
    for part in parts:
        rows, which = np.unique(features[part], axis=0, return_inverse=True)  # each copy once
        labels = DBSCAN(eps=reach, min_samples=1, algorithm="kd_tree").fit(rows).labels_
        groups[part] = found + labels[which.reshape(-1)]
        found += int(labels.max()) + 1
    return groups


def _split_at_medians(features: Rows, rows: Indices) -> Iterator[Indices]:
    """Split `rows` recursively at the median of the widest feature, like a k-d tree.

    Each part has at most 2 · BATCH rows, but a part of equal rows may be larger.
    """
    if len(rows) > 2 * BATCH:
        some = features[rows[:: len(rows) // BATCH]]
        column = features[rows, some.std(0).argmax()]
        low = column <= np.median(column)
        if not low.all():
            yield from _split_at_medians(features, rows[low])
            yield from _split_at_medians(features, rows[~low])
            return
    yield rows


def choose_held_out(groups: Indices, share: float, seed: int) -> NDArray[np.bool_]:
    """Return whether each sample [n] is held out: whole groups in random order, up to `share`."""
    order = stream(seed, "validation").permutation(int(groups.max()) + 1)
    sizes = np.bincount(groups)
    left = int(share * len(groups))
    chosen = np.zeros(len(sizes), bool)
    for group in order:
        if sizes[group] <= left:
            chosen[group] = True
            left -= int(sizes[group])
    return chosen[groups]


def _squared_distances(points: Rows, centroids: Rows) -> NDArray[np.float64]:
    """Return the squared distances [n, F], clipped to be at least 0."""
    products = points @ centroids.T
    squares = (points**2).sum(1)[:, None] - 2 * products + (centroids**2).sum(1)
    return np.asarray(squares.clip(min=0), np.float64)
