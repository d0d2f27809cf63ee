"""A linear system with jumps: the common form of all asynchronous methods here.

A worker has S named slots, each a flat vector of length d, in the array `state[S, d]`. The unit of
time is the expected duration of one local gradient step. Between events the state drifts, and
events make it jump:

    drift over Δt      state ← expm(A·Δt) @ state
    gradient           res = ∇f(e @ state) + r @ state;   slot_s ← slot_s + k_s · res
    exchange with j    diff = m @ state_i − m @ state_j;  slot_s ← slot_s − b_s · diff at i, + at j
    outer step         state ← O @ state,  if the method has one: after every H-th unit of time, or
                       with `at_means` after each mean over all workers

An exchange sends one vector, m @ state, for any S. It does not change Σ_i state_i, for any slot and
any constants. The form generalises eq. 3 of DADAO (Nabli & Oyallon, ICML 2023). The functions below
define it, in the simplest way; faster code is tested against them.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from decent.errors import DynamicsError
from decent.topology import Topology

Array = NDArray[np.float64]
State = NDArray[np.floating[Any]]

_TAYLOR = 18  # 1/19! is below the rounding error of float64
_NEGLIGIBLE = 1e-9
_SETTLED = 45.0  # e^−45 is below the rounding error of float64


@dataclass(frozen=True, eq=False)
class System:
    """The coefficients of a linear update rule: how time, gradients and exchanges change a worker's
    state vectors (*slots*). They are validated and read-only.

    With S = len(slots), `flow` A and `outer` O are [S, S]; `probe` e, `residual` r, `kick` k,
    `message` m and `mix` b are [S]; `every` H is in units of time. Raises DynamicsError for other
    shapes, and for numbers that are not finite.
    """

    slots: tuple[str, ...]
    flow: Array
    probe: Array
    residual: Array
    kick: Array
    message: Array
    mix: Array
    outer: Array | None = None
    every: float = math.inf
    at_means: bool = False

    def __post_init__(self) -> None:
        size = len(self.slots)
        if size == 0 or len(set(self.slots)) < size:
            message = "a System needs at least one slot, all with different names"
            raise DynamicsError(f"{message}; got {self.slots!r}")
        object.__setattr__(self, "flow", _checked_constant("flow", self.flow, (size, size)))
        for name in ("probe", "residual", "kick", "message", "mix"):
            object.__setattr__(self, name, _checked_constant(name, getattr(self, name), (size,)))
        if self.outer is not None:
            object.__setattr__(self, "outer", _checked_constant("outer", self.outer, (size, size)))
        if not self.every > 0:
            raise DynamicsError(
                f"the outer step interval `every` must be a positive number, not {self.every}"
            )
        if self.outer is None and self.every != math.inf:
            raise DynamicsError(
                f"the interval every = {self.every} without an outer step has no effect"
            )
        if self.outer is not None and self.every == math.inf and not self.at_means:
            message = "a system with an outer step needs the number of steps between two of them"
            raise DynamicsError(message, remedy="set every")
        if not np.isfinite(self._kick_ratio_matrix).all():
            problem = "the first entry of kick (the gradient's coefficients) is 0 or negligible"
            remedy = "list the slot at which the gradient is computed first"
            raise DynamicsError(f"{problem}: {self.kick.tolist()}", remedy=remedy)

    @cached_property
    def _kick_ratio_matrix(self) -> Array:
        """A matrix whose column 0 has the gradient's relative effect on each state vector.

        The shape is [S, S], and the entries are k_s/k_0 for s > 0.
        """
        shear = np.zeros_like(self.flow)
        if self.kick.any():
            with np.errstate(divide="ignore", invalid="ignore", over="ignore"):
                shear[1:, 0] = self.kick[1:] / self.kick[0]
        return shear

    @cached_property
    def basis(self) -> Array:
        """The change of basis T [S, S] after which a gradient step changes only state vector 0: w_0
        = slot_0, w_s = slot_s − (k_s/k_0)·slot_0."""
        return _read_only(np.eye(len(self.slots)) - self._kick_ratio_matrix)

    @cached_property
    def inverse(self) -> Array:
        """The inverse of the change-of-basis matrix `basis`, T⁻¹ [S, S]."""
        return _read_only(np.eye(len(self.slots)) + self._kick_ratio_matrix)

    @cached_property
    def relative(self) -> System:
        """This system in the coordinates of `basis`, where a gradient changes only row 0."""
        identity = np.eye(len(self.slots))
        inverse = self.inverse
        return System(
            self.slots,
            flow=self.basis @ self.flow @ inverse,
            probe=self.probe @ inverse,
            residual=self.residual @ inverse,
            kick=self.kick * identity[0],
            message=self.message @ inverse,
            mix=self.basis @ self.mix,
            outer=None if self.outer is None else self.basis @ self.outer @ inverse,
            every=self.every,
            at_means=self.at_means,
        )

    @cached_property
    def rest(self) -> Array | None:
        """The matrix [S, S] that gives the state after infinite time without events, lim expm(A·t),
        or None if there is no limit. For A²CiD², both slots become (x + x̃)/2."""
        speeds = np.abs(np.linalg.eigvals(self.flow))
        moving = speeds[speeds > _NEGLIGIBLE * max(1.0, float(speeds.max(initial=0.0)))]
        if not len(moving):
            return None if self.flow.any() else _read_only(np.eye(len(self.slots)))
        with np.errstate(over="ignore", invalid="ignore"):
            limit = _matrix_exponential(self.flow * (_SETTLED / float(moving.min())))
            at_rest = np.abs(limit @ limit - limit) <= _NEGLIGIBLE * np.abs(limit).max()
        return _read_only(limit) if np.isfinite(limit).all() and at_rest.all() else None

    @cached_property
    def drifts(self) -> bool:
        """Whether the state changes all the time, and not only by steps and exchanges."""
        return bool(self.flow.any())

    def propagator(self, dt: float) -> Array:
        """Return expm(A·dt) [S, S], the effect of `dt` units of time on the state."""
        if not 0 <= dt < math.inf:
            raise DynamicsError(f"drift needs a finite time of 0 or more, not {dt!r}")
        return _matrix_exponential(self.flow * dt)

    def steps(self, start: float, end: float) -> list[float]:
        """Return the times of the outer optimizer steps in [`start`, `end`).

        A step at `end` is left out, because it comes after all other events of that time.
        """
        first = max(1, math.ceil(start / self.every))
        last = math.ceil(end / self.every)
        return [self.every * k for k in range(first, last)]

    def passage(self, start: float, end: float) -> Array:
        """Return the matrix [S, S] that applies momentum and outer steps from `start` to `end`."""
        effect = np.eye(len(self.slots))
        for at in self.steps(start, end):
            assert self.outer is not None
            effect = self.outer @ self.propagator(at - start) @ effect
            start = at
        whole: Array = self.propagator(max(0.0, end - start)) @ effect
        return whole

    def drift(self, state: State, dt: float, since: float = 0.0) -> None:
        """Advance `state[S, d]` in place by `dt` from time `since`: momentum and outer steps."""
        state[:] = self.passage(since, since + dt) @ state

    def gradient_point(self, state: State) -> Array:
        """Return the parameters [d] at which the gradient is computed."""
        point: Array = self.probe @ state
        return point

    def kick_by(self, state: State, gradient: State) -> None:
        """Apply a gradient event to `state[S, d]`; `gradient[d]` is that at `gradient_point`."""
        state += np.outer(self.kick, gradient + self.residual @ state)


def exchange(system: System, state_i: State, state_j: State) -> None:
    """Apply one gossip exchange to the states of two workers, in place."""
    step = np.outer(system.mix, system.message @ state_i - system.message @ state_j)
    state_i -= step
    state_j += step


def conserved_projection(flow: Array, *among: Array) -> Array:
    """Return the projection [S, S] onto the quantities that the linear ODE `flow` conserves.

    These are the combinations ℓ of slots with ℓᵀA = 0. If other such projections are given, ℓ must
    be in all of them.
    """
    sizes = np.abs(flow).max(axis=0)
    identity = np.eye(len(flow))
    scaled = flow / np.where(sizes > 0, sizes, 1.0)
    effects = np.hstack([scaled, *(identity - each for each in among)])
    left, singular_values, _ = np.linalg.svd(effects, full_matrices=False)
    kernel = left[:, int((singular_values > _NEGLIGIBLE).sum()) :]
    projection = kernel @ kernel.T
    cleaned: Array = np.where(np.abs(projection) > _NEGLIGIBLE, projection, 0.0)
    return cleaned


def _matrix_exponential(matrix: Array) -> Array:
    """Return expm by scaling and squaring: exp(M/2ⁿ)^(2ⁿ), with a Taylor series for |M/2ⁿ| < 1."""
    identity = np.eye(len(matrix))
    norm = float(np.abs(matrix).sum(axis=0).max())
    if norm == 0:
        return identity
    halvings = max(0, math.frexp(norm)[1])
    small = matrix / 2.0**halvings
    power = identity
    for order in range(_TAYLOR, 0, -1):
        power = identity + small @ power / order
    for _ in range(halvings):
        power = power @ power
    return power


def _checked_constant(name: str, value: Any, shape: tuple[int, ...]) -> Array:
    """Return a read-only copy of `value`, which must be finite and have this shape."""
    try:
        array = np.array(value, dtype=np.float64)
    except (TypeError, ValueError, OverflowError) as error:
        raise DynamicsError(f"{name} must be an array of numbers, not {value!r}") from error
    if array.shape != shape:
        message = f"{name} must have the shape {shape}, one row for each slot, not {array.shape}"
        raise DynamicsError(message)
    if not np.isfinite(array).all():
        raise DynamicsError(f"{name} must have finite numbers, not {array.tolist()}")
    return _read_only(array)


def _read_only(array: Array) -> Array:
    array.setflags(write=False)
    return array


@runtime_checkable
class Dynamics(Protocol):
    """A training method: how an exchange and a gradient change the state of a worker.

    It returns a `System` for a graph. The graph matters only through two numbers of its Laplacian
    Λ, weighted by the achieved rates of the edges (exchanges per unit of time):

        χ₁ = 1/λ₂(Λ)                                            the slowest mode
        χ₂ = max over edges of ½ (e_i − e_j)ᵀ Λ⁺ (e_i − e_j)    the largest effective resistance

    (DADAO, Nabli & Oyallon, ICML 2023, §3). Both are times: if all rates are halved, both double.
    So for `ratio` times the rates, call `system` again with (χ₁, χ₂)/ratio. A single worker has
    χ₁ = χ₂ = 0.
    """

    @property
    def name(self) -> str:
        """The name in reports and configurations."""

    def system(self, chi_1: float, chi_2: float) -> System:
        """Return the update rule for a graph with the spectral constants χ₁ and χ₂."""

    def initial(self, x: State) -> State:
        """Return a worker's initial state [slots, d] for the parameters `x`, with zero momentum."""


def system_on(dynamics: Dynamics, topology: Topology, pace: float = 1.0) -> System:
    """Return the update rule of `dynamics` on `topology`, with edge rates multiplied by `pace`.

    The χ's take some time to compute for thousands of workers, so they are left out if the dynamics
    has `uses_chi = False`. Raise DynamicsError if a user's dynamics does not follow the protocol.
    """
    uses_chi = getattr(dynamics, "uses_chi", True)
    chi = (topology.chi_1 / pace, topology.chi_2 / pace) if uses_chi else (1.0, 1.0)
    call = f"system(χ₁, χ₂) of dynamics {dynamics.name!r}"
    system = _call_user_method(call, lambda: dynamics.system(*chi))
    if not isinstance(system, System):
        raise DynamicsError(f"{call} returned a {type(system).__name__}, not a System")
    call = f"initial(x) of dynamics {dynamics.name!r}"
    x = np.array([1.0, -2.0, 0.5])
    slots = len(system.slots)
    state = _call_user_method(call, lambda: dynamics.initial(x.copy()))
    if not isinstance(state, np.ndarray) or state.shape != (slots, len(x)):
        given = f"a {type(state).__name__} of shape {np.shape(state)} for x of length 3"
        expected = f"an array of shape ({slots}, 3), with one row for each slot"
        raise DynamicsError(f"{call} returned {given}, not {expected}")
    if not np.isfinite(state.astype(np.float64)).all():
        raise DynamicsError(f"{call} returned numbers that are not finite: {state.tolist()}")
    if not np.array_equal(state[0], x):
        problem = f"must have x = {x.tolist()} in row 0, but returned {state.tolist()}"
        raise DynamicsError(f"{call} {problem}")
    return system


def _call_user_method(call: str, function: Callable[[], Any]) -> Any:
    """Call a method of a user's dynamics, and turn its errors into DynamicsError."""
    try:
        return function()
    except DynamicsError:
        raise
    except Exception as error:
        raise DynamicsError(f"{call} failed with {type(error).__name__}: {error}") from error


def check_positive(name: str, value: float) -> None:
    """Raise DynamicsError unless `value` is a finite number above 0."""
    if not isinstance(value, (int, float)) or not 0 < value < math.inf:
        raise DynamicsError(f"{name} must be a finite number above 0, not {value!r}")


def check_chi(chi_1: float, chi_2: float) -> None:
    """Raise DynamicsError if the spectral constants χ₁ and χ₂ show a disconnected graph.

    Both must be positive and finite, or both 0 for a single worker.
    """
    if not (0 < chi_1 < math.inf and 0 < chi_2 < math.inf) and not chi_1 == chi_2 == 0:
        message = f"the topology is not connected: χ₁ = {chi_1!r}, χ₂ = {chi_2!r}"
        remedy = "make sure that edges with a rate above 0 connect all the workers"
        raise DynamicsError(message, remedy=remedy)
