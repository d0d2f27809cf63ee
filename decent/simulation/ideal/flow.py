"""Vectorised updates of worker states: the linear ODE between events (drift), and the events.

The flow matrix A is decomposed as A = V·D·V⁻¹ with real matrices. D has real eigenvalues a on its
diagonal, and a block [[a, b], [−b, a]] for each pair a ± ib. So expm(A·Δt) = V·expm(D·Δt)·V⁻¹ only
needs e^(aΔt), cos(bΔt) and sin(bΔt). The engine stores the coordinates T @ state. There are two
choices for T:

    Modes      T = V⁻¹: drift is a product and a rotation, value by value; gradients and exchanges
               change all slots
    Relative   T = System.basis: a gradient changes only slot 0; drift is a matrix [k, S, S]

Modes are for short vectors, for which matrices would be most of the work. If A has no usable
eigenvectors, the matrix exponential of each A·Δt is computed, in relative coordinates. A row vector
v of the system (probe, residual, message) becomes v·T⁻¹, and a column vector (kick, mix) becomes
T·v. If the result just selects one slot, no product is computed.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.linalg import cdf2rdf
from torch import Tensor

from decent.dynamics import System
from decent.simulation.ideal.events import Floats

ACCURACY = 1e-11
"""The largest error of modes, relative to the matrix exponential."""
LARGEST_CONDITION = 1e6
"""The largest condition number of V with which the state is stored in modes."""
EQUAL = 1e-13
"""Eigenvalues that differ less than this, relative to A, differ only by rounding."""


class EigenbasisSolver:
    """Solves the linear ODE x' = `flow`·x in its eigenbasis. Raises ValueError if it has none."""

    still = False

    def __init__(self, flow: Floats) -> None:
        blocks, self._vectors = cdf2rdf(*_eigendecomposition(flow))
        self.basis = np.linalg.inv(self._vectors)
        self._decay = torch.tensor(blocks.diagonal())
        rotation = blocks - np.diag(blocks.diagonal())
        self._rotation = torch.from_numpy(rotation.sum(1)) if rotation.any() else None
        # For each coordinate, the other one of its block; without a block, the coordinate itself.
        self._partner = torch.from_numpy((np.eye(len(flow)) + 2 * (rotation != 0)).argmax(1))

    def coefficients(self, elapsed: Floats) -> list[Tensor]:
        """Return the decay and rotation factors that advance the ODE by `elapsed` [k] ≥ 0.

        These are the factor of each coordinate itself and, if there are rotations, the factor of
        its partner, [k, S, 1] each.
        """
        times = torch.from_numpy(elapsed)[:, None]  # torch's functions are faster than numpy's
        decay = torch.exp(self._decay * times)[:, :, None]
        if self._rotation is None:
            return [decay]
        angle = (self._rotation * times)[:, :, None]
        return [decay * torch.cos(angle), decay * torch.sin(angle)]

    def apply(self, rows: Tensor, coefficients: Sequence[Tensor]) -> Tensor:
        """Advance the worker states `rows` [k, S, d] by the ODE, in place."""
        if len(coefficients) == 1:
            return rows.mul_(coefficients[0])
        partners = rows.index_select(1, self._partner.to(rows.device))
        return rows.mul_(coefficients[0]).addcmul_(partners, coefficients[1])

    def matrices(self, elapsed: Floats) -> Tensor:
        """Return the ODE's transition matrix expm(A·Δt) for each elapsed time, [k, S, S]."""
        start = torch.from_numpy(self.basis).repeat(len(elapsed), 1, 1)
        drifted = self.apply(start, self.coefficients(elapsed))
        return torch.from_numpy(self._vectors) @ drifted


class RelativeBasisSolver:
    """Solves the workers' linear ODE in a basis where a gradient changes only the parameters."""

    def __init__(self, system: System) -> None:
        self.basis = system.basis
        self._flow = system.relative.flow
        self.still = not self._flow.any()
        self._modes = _well_conditioned_eigenmodes(system.relative)
        # In A²CiD², slot 1 drifts independently of slot 0.
        self._is_triangular = len(self._flow) == 2 and not self._flow[:, 0].any()

    def coefficients(self, elapsed: Floats) -> list[Tensor]:
        """Return the ODE's transition matrix expm(A·Δt) for each elapsed time, [k, S, S]."""
        if self._modes is not None:
            return [self._modes.matrices(elapsed)]
        times = torch.from_numpy(elapsed)[:, None, None]
        return [torch.linalg.matrix_exp(torch.tensor(self._flow) * times)]

    def apply(self, rows: Tensor, coefficients: Sequence[Tensor]) -> Tensor:
        """Return the worker states `rows` [k, S, d] advanced by the ODE; may work in place."""
        [matrices] = coefficients
        if not self._is_triangular:
            return torch.bmm(matrices, rows)
        x, w = rows.unbind(1)
        x.addcmul_(w, matrices[:, 0, 1, None])  # in place, since vectors may be long
        w.mul_(matrices[:, 1, 1, None])
        return rows


def _eigendecomposition(flow: Floats) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the eigenvalues [S] and eigenvectors [S, S] of the flow matrix.

    If an eigenvalue occurs several times (as 0 does for DADAO), the eigenvectors that LAPACK finds
    may be almost parallel. They are replaced by a basis of the eigenspace, if there is one.
    """
    eigenvalues, vectors = np.linalg.eig(flow)
    merged = eigenvalues.copy()
    near = EQUAL * np.abs(flow).max()
    for value in eigenvalues:
        centre = value.real if abs(value.imag) <= near else value
        same = np.abs(eigenvalues - centre) <= near
        if np.count_nonzero(same) > 1:
            merged[same] = centre
            right = np.linalg.svd(flow - centre * np.eye(len(flow)))[2]
            vectors[:, same] = right[-np.count_nonzero(same) :].conj().T
    return merged, vectors


def _well_conditioned_eigenmodes(system: System) -> EigenbasisSolver | None:
    """Return an eigenbasis solver for the system's ODE; None if it would be inaccurate.

    They are compared over the time scales of the flow.
    """
    times = np.array([0.0, 1e-3, 1.0, 30.0]) / max(np.abs(system.flow).max(), 1e-300)
    with np.errstate(all="ignore"):
        try:
            modes = EigenbasisSolver(system.flow)
        except ValueError:
            return None
    exact = np.stack([system.propagator(float(time)) for time in times])
    error = np.abs(modes.matrices(times).numpy() - exact).max((1, 2))
    largest = np.maximum(1.0, np.abs(exact).max((1, 2)))
    return modes if (error <= ACCURACY * largest).all() else None


def choose_ode_solver(system: System, short: bool) -> EigenbasisSolver | RelativeBasisSolver:
    """Choose the solver for a system's ODE: the eigenbasis for `short` vectors, if it is stable."""
    if short and system.flow.any():
        modes = _well_conditioned_eigenmodes(system)
        if modes is not None and np.linalg.cond(modes.basis) < LARGEST_CONDITION:
            return modes
    return RelativeBasisSolver(system)


class LinearCombination:
    """A linear combination of a worker's state vectors, with the coefficients `vector`."""

    def __init__(self, vector: NDArray[np.float64], like: Tensor) -> None:
        self.weights = torch.from_numpy(vector).to(like.device, like.dtype)
        used = np.flatnonzero(vector)
        self.slot: int | None = None  # the slot that is selected, if the combination is just a slot
        if len(used) == 1 and vector[used[0]] == 1:
            self.slot = int(used[0])

    def __call__(self, rows: Tensor) -> Tensor:
        """Combine the S state vectors in `rows` […, S, d]; a view if only one is selected."""
        if self.slot is not None:
            return rows[..., self.slot, :]
        return torch.matmul(self.weights, rows)


class StateJumps:
    """How gradient steps and exchanges change a worker's state, in the coordinates `basis`.

    A displacement of the parameters changes the state by the displacement times `kick` [S, 1].
    """

    def __init__(self, system: System, basis: NDArray[np.floating], like: Tensor) -> None:
        inverse = np.linalg.inv(basis)
        self.probe = LinearCombination(_snap_to_integers(system.probe @ inverse), like)
        self.message = LinearCombination(_snap_to_integers(system.message @ inverse), like)
        residual = _snap_to_integers(system.residual @ inverse)
        self.residual = LinearCombination(residual, like) if residual.any() else None
        kick = _snap_to_integers(basis @ system.kick) / (system.kick[0] or 1.0)
        mix = _snap_to_integers(basis @ system.mix)
        self.plain = self.probe.slot == 0 and not kick[1:].any()
        """Whether gradients are taken at slot 0 and change only slot 0."""
        self.kick = torch.from_numpy(kick).to(like.device, like.dtype)[:, None]
        self.mix = torch.from_numpy(mix).to(like.device, like.dtype)[:, None]

    def exchange(self, ends: Tensor) -> None:
        """Apply e pairwise exchanges in place; `ends` [2, e, S, d] has both partners' states.

        Each end changes by b·(the other's message − its own).
        """
        messages = self.message(ends)
        ends.addcmul_((messages.flip(0) - messages)[:, :, None], self.mix)


def _snap_to_integers(vector: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the vector, with values rounded if they are whole numbers up to rounding errors."""
    whole = np.rint(vector)
    rounding = 1e-14 * np.abs(vector).max(initial=0)
    return np.where(np.abs(vector - whole) <= rounding, whole, vector)
