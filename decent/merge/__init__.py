"""Merge operators, such as the weighted mean: arithmetic on vectors, without files or messages.

A *reducible* operator is defined by the weight of each worker. The merged vector is

    x̄ = Σ_i w_i·x_i / Σ_i w_i,        w_i = weight(samples of worker i),

so any reduction of the pairs (w_i·x_i, w_i) computes it: along a tree, a ring or a list of files.
Other operators need all models at once (`joint`); simulations and `decent merge` have them. With
`Apart`, nothing is merged. A user's own operator is named "package.module:object", where the object
is an operator, or a class or function that returns one.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Protocol, runtime_checkable

import numpy as np

from decent.errors import ConfigError, ModelError
from decent.inputs import finder
from decent.merge.joint import Joint
from decent.merge.robust import Clipped, GeometricMedian, Krum, Median, Trimmed
from decent.merge.spherical import Slerp
from decent.merge.tasks import Dare, TaskArithmetic, Ties
from decent.schedule import Never, Schedule


@runtime_checkable
class Merge(Protocol):
    """A merge operator that is a weighted mean, so that an all-reduce can compute it."""

    @property
    def name(self) -> str: ...

    def weight(self, samples: int) -> float:
        """Return the weight of a worker with `samples` samples: finite and not negative."""
        ...


class Mean:
    """The uniform mean: the merge of *A Single Merging Suffices* (Zhu et al., arXiv 2507.06542,
    Algorithm 1, last round)."""

    name: ClassVar[str] = "mean"

    def weight(self, samples: int) -> float:
        return 1.0


class Weighted:
    """The mean weighted by the number of samples, as in federated averaging (McMahan et al.,
    AISTATS 2017, Algorithm 1). Use it if the workers' shares of the data differ in size."""

    name: ClassVar[str] = "weighted"

    def weight(self, samples: int) -> float:
        if samples < 0:
            raise ModelError(f"a worker cannot have {samples} samples")
        return float(samples)


class Apart:
    """No merge: every worker ends with the model that it has trained.

    This is for workers that are independent of each other, such as those that train one expert each
    of a decentralized diffusion model (McAllister et al., arXiv 2501.05450). They exchange nothing
    either, so they need no communicator, and no worker notices if another one fails.
    """

    name: ClassVar[str] = "apart"

    def weight(self, samples: int) -> float:
        return 1.0


SUMS = (Mean, Weighted, Apart)
JOINT = (Median, Trimmed, GeometricMedian, Krum, Clipped, TaskArithmetic, Ties, Dare, Slerp)
BUILT_IN: dict[str, type[Merge]] = {each.name: each for each in (*SUMS, *JOINT)}


def get(name: str, **options: Any) -> Merge:
    """Return the operator called `name`, or the object at "package.module:object"."""
    needs = ["name", "weight"]
    found: Merge = finder.make_by_name("merge operator", name, BUILT_IN, options, ModelError, needs)
    return found


def check_works_over_network(merge: object) -> None:
    """Raise ConfigError for an operator that real workers cannot compute over a network."""
    if isinstance(merge, Joint):
        raise ConfigError(
            f"merge {merge.name!r} needs all models at once, but a real run only computes sums",
            remedy='use "mean" or "weighted", or merge the models of the workers afterwards: '
            f"decent merge --method {merge.name} DIR/workers/*/model.safetensors -o OUT",
        )


def are_workers_independent(merge: object, schedule: Schedule) -> bool:
    """Return whether workers train separate models that are never merged.

    Raises ConfigError if they do, but the schedule has exchanges.
    """
    if isinstance(merge, Apart) and not isinstance(schedule, Never):
        message = f"merge {merge.name!r} needs the schedule 'never', for workers without exchanges"
        raise ConfigError(message, remedy='set schedule = "never", or merge = "mean"')
    return isinstance(merge, Apart)


def average[Array](arrays: Iterable[Array], weights: Sequence[float]) -> Array:
    """Return the weighted mean of `arrays`, x̄ = Σ_i w_i·x_i / Σ_i w_i.

    It is computed in double precision and rounded once. The arrays are numpy's or torch's, and are
    not changed. They may come from a generator: one array and one sum are in memory at a time. An
    array with the weight 0 is left out, whatever it contains.
    """
    shares = check_weights(weights)
    first: Any = None
    total: Any = 0.0
    count = 0
    array: Any
    for array in arrays:
        first = array if first is None else first
        _check_same_shapes(array, first, count)
        if count < len(shares) and shares[count]:
            double = array.double() if hasattr(array, "double") else array.astype(np.float64)
            total = total + double * shares[count]
        count += 1
    if count != len(shares):
        raise ModelError(f"{len(shares)} weights for {count} arrays; each array needs one")
    total = total / sum(shares)
    mean: Array = total.astype(first.dtype) if hasattr(total, "astype") else total.to(first.dtype)
    return mean


def _check_same_shapes(array: Any, first: Any, position: int) -> None:
    floating = getattr(array.dtype, "is_floating_point", None)  # torch has it, numpy does not
    if floating is None:
        floating = np.issubdtype(array.dtype, np.floating)
    if not floating:
        raise ModelError(f"an array of {array.dtype} has no mean; it needs floating-point numbers")
    if array.shape != first.shape or array.dtype != first.dtype:
        given = f"array {position} has shape {tuple(array.shape)} and dtype {array.dtype}"
        raise ModelError(f"{given}, but array 0 has {tuple(first.shape)} and {first.dtype}")


def check_weights(weights: Sequence[float], count: int | None = None) -> list[float]:
    """Return `weights` divided by the largest one. Raise ModelError if they are invalid, or not as
    many as `count` models."""
    if count is not None and len(weights) != count:
        raise ModelError(f"{len(weights)} weights for {count} models; each model needs one")
    for position, weight in enumerate(weights):
        if not (math.isfinite(weight) and weight >= 0):
            message = f"a weight must be a finite number of 0 or more, but weight {position} is"
            raise ModelError(f"{message} {weight}")
    largest = max(weights, default=0.0)
    if not largest:
        message = f"cannot average with the weights {list(weights)}, whose sum is 0"
        raise ModelError(message, remedy="give at least one above 0")
    return [weight / largest for weight in weights]
