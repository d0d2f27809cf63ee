"""The engine of ideal simulations: exchanges take no time, and events run in batches.

The state of all workers is one tensor [n, S, d], in the coordinates that `flow` chooses. A batch
gathers the rows of its workers, lets them drift to the times of their events, applies gradients to
some and exchanges to others, and puts the rows back. The effect on each worker is that of `System`,
up to rounding.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import repeat

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.dynamics import Dynamics, System
from decent.errors import ModelError, RuntimeFault
from decent.learning.local_optimizer import SGD, LocalOptimizer
from decent.learning.objective import Objective
from decent.schedule import EVERYONE
from decent.simulation.ideal.batches import EventBatches, batch_events, group_batches
from decent.simulation.ideal.events import Events, EventSource, Floats
from decent.simulation.ideal.flow import EigenbasisSolver, StateJumps, choose_ode_solver

GROUP_ROWS = 8192
"""Visits of workers for which the coefficients of drift are computed together."""
WINDOW = (1 << 16, 1 << 20)
"""The smallest and the largest number of visits that are planned at a time."""
VISITS_PER_WORKER = 16
"""Visits planned at a time for each worker, between these limits."""
VISITS_PER_WORKER_LONG = 4
"""Visits planned at a time for each worker if vectors are long. Planning time is negligible then,
and short windows show progress more often."""
LONG = 1000
"""The length from which vectors are long."""
SHORT = 64
"""The length up to which the state can be kept in the modes of the flow."""
TILE_BYTES = 24 << 20
"""The working set of a batch on a CPU. Larger batches are split, so that rows stay in cache."""


class GradientSteps:
    """Takes the local steps of so many `workers`, and keeps their latest `losses`."""

    def __init__(
        self, objective: Objective, optimizer: LocalOptimizer, workers: int, device: torch.device
    ) -> None:
        self.objective = objective.to(device)
        self.optimizer = optimizer
        self.losses = torch.full((workers,), torch.nan, device=device)
        self._to_check: list[Tensor] = []  # a number for each gradient, finite if the gradient is

    def take(self, rows: Tensor, workers: Tensor, drawn: Tensor, jumps: StateJumps) -> None:
        """Apply a gradient and a step of the optimizer to each of `rows`."""
        points = jumps.probe(rows)
        local = workers if self.objective.n == len(self.losses) else workers % self.objective.n
        gradients, losses = self.objective.gradients(points, local, drawn)
        if losses is None:
            self._to_check.append(gradients.sum(-1))
        else:
            self._to_check.append(losses)
            self.losses.index_copy_(0, workers, losses.to(self.losses.dtype))
        if jumps.residual is not None:
            gradients += jumps.residual(rows)
        if jumps.plain:
            self.optimizer.step(points, gradients, workers)
        else:
            moved = self.optimizer.displacement(gradients, workers, points)
            rows.addcmul_(moved[:, None], jumps.kick)

    def were_finite(self) -> Tensor:
        """Return for each gradient since the last call whether it was finite."""
        finite = torch.isfinite(torch.cat(self._to_check)) if self._to_check else torch.ones(0)
        self._to_check.clear()
        return finite


class Engine:
    """Simulates n workers on one tensor, with gradient steps and instantaneous exchanges.

    One unit of time is an expected local step, as in the papers. `state` [S, n, d] has all slots as
    the papers define them; `initial_state` makes it from parameters. If the source has more workers
    than `objective`, their number has to be a multiple: then these are replicas. Without an
    `optimizer`, a gradient is applied as the system defines (k, γ). `clock` gives the time that
    counts for drift, if drift is to be faster while exchanges are more frequent.
    """

    def __init__(
        self,
        objective: Objective,
        system: System,
        source: EventSource,
        state: Tensor,
        *,
        optimizer: LocalOptimizer | None = None,
        device: torch.device | str = "cpu",
        patient: bool | None = None,
        clock: Callable[[Floats], Floats] = lambda time: time,
    ) -> None:
        slots, workers, size = state.shape
        expected = (len(system.slots), source.workers, objective.size)
        if (slots, workers, size) != expected:
            raise ModelError(
                f"the state has the shape {tuple(state.shape)} instead of {expected}",
                remedy="give a state [slots, workers, d] for this system, source and objective",
            )
        if workers % objective.n:
            raise ModelError(
                f"{workers} workers are not a multiple of the {objective.n} workers of the "
                "objective",
                remedy="use the same number, or a whole number of replicas",
            )
        self.system = system
        self.source = source
        self.workers = workers
        self.device = torch.device(device)
        optimizer = optimizer or SGD(-float(system.kick[0]))
        self.steps = GradientSteps(objective, optimizer, workers, self.device)
        self.time = 0.0
        self.finished = False
        self.last = np.zeros(workers)  # for each worker, the time that its row is as of
        self.tally = np.zeros((3, workers), dtype=np.int64)  # steps; exchanges started, answered
        self.weights = torch.ones(objective.n)
        """The weight of each worker in a mean over all."""
        self.means = np.zeros(1, dtype=np.int64)  # the number of means over all so far
        self.left = Events.none()  # events that wait for the next window
        self._clock = clock
        self._drift = choose_ode_solver(system, short=size <= SHORT)
        self._patient = size >= LONG if patient is None else patient
        self._tile = workers
        if self.device.type == "cpu":
            self._tile = objective.tile or max(
                1, TILE_BYTES // (slots * size * state.element_size())
            )
        self._outer_done = 0.0  # all outer steps before this time are done
        self.rows = _transform_state_vectors(
            state.transpose(0, 1).to(self.device), self._drift.basis
        )
        if self.rows.data_ptr() == state.data_ptr():
            self.rows = self.rows.clone()  # do not change the caller's tensor
        self._buffer = self.rows[:0]
        self._jumps = StateJumps(system, self._drift.basis, self.rows)

    @property
    def basis(self) -> Floats:
        """The change-of-basis matrix [S, S] with which a worker's S state vectors are stored."""
        return np.array(self._drift.basis, np.float64)

    @property
    def has_modes(self) -> bool:
        """Whether the workers' states are stored in the eigenbasis of their ODE.

        Another kind of processor may find other eigenvectors, and then cannot continue with these
        states.
        """
        return isinstance(self._drift, EigenbasisSolver)

    def convert_rows(self, rows: Tensor, basis: Floats) -> Tensor:
        """Convert worker states from the coordinates `basis` to those that this engine uses."""
        if np.array_equal(basis, self.basis):
            return rows
        return _transform_state_vectors(rows, self.basis @ np.linalg.inv(basis))

    @property
    def gradients(self) -> int:
        return int(self.tally[0].sum())

    @property
    def exchanges(self) -> int:
        return int(self.tally[1].sum())

    @property
    def window(self) -> float:
        """The span of simulated time whose events are drawn and batched together."""
        least, most = WINDOW
        visits = min(max(VISITS_PER_WORKER * self.workers, least), most)
        if self.steps.objective.size >= LONG:
            visits = VISITS_PER_WORKER_LONG * self.workers
        return max(visits / (self.workers * max(self.source.rate, 1e-9)), 1e-6)

    def run(self, until: float, watch: Callable[[], object] | None = None) -> None:
        """Simulate all events before the time `until`, and call `watch` periodically.

        Raises RuntimeFault, with worker and time, at the first value that is not finite.
        """
        while self.time < until and not self.finished:
            target = min(until, self.time + self.window)
            events = self.left.then(self.source.until(target))
            end = self.source.end
            self.finished = end is not None and target >= end
            self.time = target if end is None else min(target, end)
            self._apply_events(events, whole=self.finished or self.time >= until)
            if watch is not None:
                watch()

    def _apply_events(self, events: Events, whole: bool) -> None:
        """Apply gradient steps, exchanges, global averages and outer steps in time order.

        Unless `whole`, some of the last events wait for the next window.
        """
        means = np.sort(events.time[events.peer == EVERYONE]).tolist()
        events = events.select(events.peer != EVERYONE)
        outer_steps = self.system.steps(self._outer_done, self.time)
        self._outer_done = self.time
        # Of a mean and an outer step at the same time, the mean comes first.
        common = [(at, 0, self._average_all_workers) for at in means]
        common += [(at, 1, self._take_outer_step) for at in outer_steps]
        for at, _, act in sorted(common, key=lambda each: each[:2]):
            before = events.time <= at
            self._apply_in_batches(events.select(before), whole=True)
            self.rows, self.last = self._advance_states_by_ode(self.rows, self.last, at)
            act()
            events = events.select(~before)
        self._apply_in_batches(events, whole)

    def _advance_states_by_ode(
        self, rows: Tensor, since: Floats, time: float | Floats
    ) -> tuple[Tensor, Floats]:
        """Advance each worker's state by its linear ODE, from the times `since` to `time`.

        Returns the rows and the times that they are now as of.
        """
        elapsed = np.maximum(0.0, self._clock(np.atleast_1d(time)) - since)
        if not self._drift.still:
            rows = self._drift.apply(rows, self._drift_coefficients(elapsed))
        return rows, since + elapsed

    def _take_outer_step(self) -> None:
        self.rows = self._after_outer_step(self.rows)

    def _after_outer_step(self, rows: Tensor) -> Tensor:
        """Return all workers' states after a step of the outer optimizer, as in DiLoCo."""
        assert self.system.outer is not None
        basis = self._drift.basis
        return _transform_state_vectors(rows, basis @ self.system.outer @ np.linalg.inv(basis))

    def _average_all_workers(self) -> None:
        """Average over all workers, separately in each replica of the simulation.

        An exchange moves two workers by `mix` times the difference of their messages. The mean
        moves each worker by 2·`mix` times its difference from the mean message. So where two
        workers would come to their mean, all workers come to the mean over all.
        """
        messages = self._jumps.message(self.rows)
        shares = (self.weights / self.weights.sum()).to(messages)
        by_replica = messages.view(-1, len(shares), messages.shape[1])
        means = torch.einsum("n,rnd->rd", shares, by_replica)
        change = means.repeat_interleave(len(shares), 0) - messages
        self.rows.addcmul_(change[:, None], 2 * self._jumps.mix)
        self.means += 1
        if self.system.at_means:
            self._take_outer_step()

    def state(self, time: float | Floats | None = None) -> Tensor:
        """Return the S state vectors of each worker, such as parameters and momentum, [S, n, d].

        Workers drift to a common `time`, or to one for each worker. By default each worker is as of
        its latest event.
        """
        return self._state_vectors_at(slice(None), time).transpose(0, 1)

    def points(self, time: float | None = None) -> Tensor:
        """Return the parameters of all workers at `time`, by default the present time, [n, d]."""
        return self._state_vectors_at(slice(1), self.time if time is None else time)[:, 0]

    def _state_vectors_at(self, which: slice, time: float | Floats | None) -> Tensor:
        """Return the state vectors `which` of all workers at `time`, [workers, vectors, d]."""
        rows = self.rows.clone()
        since = self.last
        if time is not None and not np.ndim(time):
            for at in self.system.steps(self._outer_done, float(time)):
                rows, since = self._advance_states_by_ode(rows, since, at)
                rows = self._after_outer_step(rows)
        if time is not None:
            rows, _ = self._advance_states_by_ode(rows, since, time)
        return _transform_state_vectors(rows, np.linalg.inv(self._drift.basis)[which])

    def _drift_coefficients(self, elapsed: Floats) -> list[Tensor]:
        """Return the coefficients that advance the state's ODE by `elapsed`, on the device."""
        return [each.to(self.device, self.rows.dtype) for each in self._drift.coefficients(elapsed)]

    def _apply_in_batches(self, events: Events, whole: bool) -> None:
        """Apply gradient steps and exchanges; unless `whole`, the last few may be deferred."""
        planned, self.left = batch_events(
            events, self.last, patient=self._patient, whole=whole, clock=self._clock
        )
        for span, sizes in group_batches(planned, GROUP_ROWS):
            self._run_batch_group(planned, span, sizes)
        self._check_finite(planned)
        counts = np.bincount(
            self.workers * planned.side + planned.worker, minlength=self.tally.size
        )
        self.tally += counts.reshape(self.tally.shape)

    def _run_batch_group(
        self, planned: EventBatches, span: slice, sizes: list[tuple[int, int]]
    ) -> None:
        """Run successive batches of events, with data and ODE coefficients prepared once."""
        worker = planned.worker[span]
        is_gradient = planned.side[span] == 0
        workers = torch.from_numpy(worker).to(self.device)
        rows = [g + 2 * e for g, e in sizes]
        drawn: Sequence[Tensor] = [workers] * len(sizes)  # not used without gradients
        if is_gradient.any():
            local = torch.from_numpy(worker[is_gradient] % self.steps.objective.n).to(self.device)
            drawn = torch.split(self.steps.objective.draw(local), [g for g, _ in sizes])
        drifts: Iterable[tuple[Tensor, ...]] = repeat(())
        if not self._drift.still:
            coefficients = self._drift_coefficients(planned.elapsed[span])
            drifts = zip(*(torch.split(each, rows) for each in coefficients), strict=True)
        batches = zip(sizes, torch.split(workers, rows), drifts, drawn, strict=False)
        for (g, e), batch, batch_drifts, batch_drawn in batches:
            if g + e <= self._tile:
                self._run_batch(batch, batch_drifts, batch_drawn, g, e)
            else:
                self._run_in_tiles(batch, batch_drifts, batch_drawn, g, e)

    def _run_in_tiles(
        self, workers: Tensor, drifts: Sequence[Tensor], drawn: Tensor, g: int, e: int
    ) -> None:
        """Apply `g` gradient steps and `e` exchanges, in tiles that fit into the cache.

        The order of events does not matter within a batch.
        """
        positions = torch.arange(len(workers), device=self.device)
        for tile in torch.split(positions[:g], self._tile):
            tile_drifts = [each[tile] for each in drifts]
            self._run_batch(workers[tile], tile_drifts, drawn[tile], len(tile), 0)
        for tile in torch.split(positions[:e], self._tile):
            both_ends = torch.cat([g + tile, g + e + tile])
            tile_drifts = [each[both_ends] for each in drifts]
            self._run_batch(workers[both_ends], tile_drifts, drawn, 0, len(tile))

    def _run_batch(
        self, workers: Tensor, drifts: Sequence[Tensor], drawn: Tensor, g: int, e: int
    ) -> None:
        """Apply a batch of `g` gradient steps and `e` pairwise exchanges.

        `workers` has those of the gradients, then the first ends and the second ends of exchanges.
        """
        rows = torch.index_select(self.rows, 0, workers, out=self._row_buffer(len(workers)))
        if drifts:
            rows = self._drift.apply(rows, drifts)
        if g:
            self.steps.take(rows[:g], workers[:g], drawn, self._jumps)
        if e:
            self._jumps.exchange(rows[g:].view(2, e, *rows.shape[1:]))
        self.rows.index_copy_(0, workers, rows)

    def _row_buffer(self, count: int) -> Tensor:
        """Return memory for `count` rows, which is reused because allocation would be slow."""
        if len(self._buffer) < count:
            self._buffer = self.rows.new_empty(count, *self.rows.shape[1:])
        return self._buffer[:count]

    def _check_finite(self, planned: EventBatches) -> None:
        """Raise RuntimeFault if a value is not finite, with the first such worker and its time."""
        finite = self.steps.were_finite()
        if not bool(finite.all()):
            wrong = np.flatnonzero(planned.side == 0)[~finite.cpu().numpy()]
            first = wrong[np.argmin(planned.time[wrong])]
            worker = int(planned.worker[first])
            when = f"at time {planned.time[first]:.6g}"
        elif not bool(torch.isfinite(self.rows.sum())):
            finite = torch.isfinite(self.rows.sum((1, 2)))
            worker = int((~finite).int().argmax())
            when = f"by time {self.time:.6g}"
        else:
            return
        raise RuntimeFault(
            f"worker {worker}, {when}: a value is no longer finite. Lower the learning rate, check "
            "the data, or, with DADAO, check that the exchange rates are not far below those "
            "that its constants assume"
        )


def initial_state(dynamics: Dynamics, points: Tensor) -> Tensor:
    """Return the initial state [vectors, n, d] of workers whose parameters are `points` [n, d]."""
    flat = points.reshape(-1).cpu().numpy()
    return torch.from_numpy(dynamics.initial(flat)).reshape(-1, *points.shape)


def _transform_state_vectors(rows: Tensor, matrix: NDArray[np.floating]) -> Tensor:
    """Multiply each worker's S state vectors, `rows` [n, S, d], by `matrix` [T, S]."""
    if np.array_equal(matrix, np.eye(rows.shape[1])):
        return rows.contiguous()
    transformed = rows.new_zeros(len(rows), len(matrix), rows.shape[2])
    for t, weights in enumerate(matrix.tolist()):
        for s, weight in enumerate(weights):
            if weight:
                transformed[:, t].add_(rows[:, s], alpha=weight)
    return transformed
