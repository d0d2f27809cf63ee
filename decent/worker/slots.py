"""A worker's state: S vectors (*slots*) of d values, such as parameters and momentum, in chunks.

Row 0 of the array holds the parameters: in a simulation the live ones, and in a real run those that
were read last (see `runtime.communicator.host_copy`). The other rows are stored in the system's
relative basis (`System.basis`), w_s = slot_s − (k_s/k_0)·slot_0, in which a gradient step changes
row 0 only. So row 0 may get a step at any time, and no other row has to follow.

To bring chunk c from local time t₀ under system P to time t under system Q takes one small matrix,
T_Q · exp(A_P (t − t₀)) · T_P⁻¹, which is applied to the S rows of the chunk while they are in the
cache.

Each chunk drifts by itself in local time (see `pace`), and only when it is next used, or when a
tenth of the momentum is due.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from decent.dynamics import System
from decent.errors import DynamicsError, ModelError
from decent.worker.instrument import Instrument

Array = np.ndarray[Any, Any]

SAFE_SCALE = 1e-3
"""coefficients from this to its inverse may scale a difference without overflow in float32"""
TILE = 1 << 16
"""values that go through several operations at once, so that they stay in the processor's cache"""
SMALL = 1.0
"""the largest root mean square of a difference that may have to be subtracted again"""
MAX_SPAN = 1 << 20
"""values of a long vector that are processed at once"""


def copy_in_spans(array: Array, between: Callable[[], None], out: Array | None = None) -> Array:
    """Return a copy of `array`, in `out` if it is given. Call `between` after each span."""
    if out is None:
        out = np.empty(array.shape, array.dtype)
    source = array.reshape(-1)
    target = out.reshape(-1)
    for start in range(0, source.size, MAX_SPAN):
        target[start : start + MAX_SPAN] = source[start : start + MAX_SPAN]
        between()
    return out


def _tiles(size: int) -> Iterator[slice]:
    """Yield slices that split a vector of length `size` into cache-sized tiles."""
    return (slice(start, min(start + TILE, size)) for start in range(0, size, TILE))


class Slots:
    """A worker's parameters and momentum vectors: `array` (S, d), float32 or 64, changed in place.

    The array is given in the original basis and converted to the relative basis here.
    """

    def __init__(self, array: Array, system: System, chunk: int) -> None:
        if array.ndim != 2 or len(array) != len(system.slots) or not array.size:
            expected = f"({len(system.slots)}, d), d ≥ 1, for the slots {', '.join(system.slots)}"
            raise ModelError(f"the state has shape {array.shape}, but it must be {expected}")
        _to_relative_basis(array, system)
        self.array = array
        self.chunk = chunk
        self.system = system
        self.values = int(array.shape[1])
        self.chunks = -(-self.values // chunk)
        self.systems = [system] * self.chunks  # the system with which each chunk last drifted
        self.instrument = Instrument()
        self.before_change: Callable[[int], None] = lambda chunk: None
        """is called before row 0 of a chunk changes, so that the driver can pass that on"""
        self.on_replaced: Callable[[], None] = lambda: None
        """is called when all of row 0 has new values that owe nothing to the former ones"""
        self._max_norm = math.sqrt(np.finfo(array.dtype).max)  # its square is still finite
        self._times = [0.0] * self.chunks
        self._resting = [not array[1:].any()] * self.chunks
        self.is_frozen = False

    def slice_of(self, chunk: int) -> slice:
        """Return the slice of the flat parameter vector that `chunk` covers."""
        return slice(chunk * self.chunk, min(self.values, (chunk + 1) * self.chunk))

    def size(self, chunk: int) -> int:
        """Return the number of values in `chunk`."""
        return min(self.chunk, self.values - chunk * self.chunk)

    def slices_within(self, chunks: range) -> Iterator[tuple[int, slice]]:
        """Yield each of the `chunks`, with its slice of a vector that has only their values."""
        for number, chunk in enumerate(chunks):
            start = number * self.chunk
            yield chunk, slice(start, start + self.size(chunk))

    def stale_chunks(self, time: float, age: float) -> list[int]:
        """Return the chunks whose lazily applied momentum or outer step is overdue at `time`.

        Momentum is overdue when it is `age` or more behind, an outer step as soon as it is pending.
        """
        return [
            chunk
            for chunk in range(self.chunks)
            if self._has_pending_update(chunk, time)
            and (time - self._times[chunk] >= age or self.system.steps(self._times[chunk], time))
        ]

    def drift(self, chunk: int, time: float) -> None:
        """Apply the pending momentum and outer steps to `chunk`, up to local `time`."""
        if self.is_frozen:
            return
        old = self.systems[chunk]
        new = self.system
        since = self._times[chunk]
        time = max(time, since)
        rebased = old is not new and not np.array_equal(old.basis, new.basis)
        if rebased or self._has_pending_update(chunk, time):
            matrix = old.relative.passage(since, time)
            if rebased:
                matrix = new.basis @ old.inverse @ matrix
            self._resting[chunk] &= not (rebased or old.steps(since, time))
            change = matrix - np.eye(len(matrix))
            if change.any():
                self._apply_matrix(chunk, change)
        self.systems[chunk] = new
        self._times[chunk] = time

    def freeze(self) -> None:
        """Stop all momentum updates, because a merge reads the parameters as they are now."""
        self.is_frozen = True

    def settle_momentum(self) -> None:
        """Apply all remaining momentum to the parameters, then stop momentum updates.

        Raises DynamicsError if the dynamics never come to rest.
        """
        matrix = self.system.relative.rest
        if matrix is None:
            message = 'merge.of = "rest" needs dynamics that come to rest, such as a2cid2'
            raise DynamicsError(message, remedy='set merge.of = "x"')
        for chunk in range(self.chunks):
            self._apply_matrix(chunk, matrix - np.eye(len(matrix)))
        self.freeze()

    def snapshot(self, chunk: int, time: float, out: Array | None = None) -> Array:
        """Return a copy of the values that an exchange sends for `chunk` at `time`. Use `out` if
        possible."""
        self.drift(chunk, time)
        rows = self.array[:, self.slice_of(chunk)]
        if out is not None and self.sends_parameters:
            np.copyto(out, rows[0])
            return out
        message = _combine_rows(self.system.relative.message, rows)
        assert message is not None  # a system that sends nothing is refused when it is built
        return message

    @property
    def sends_parameters(self) -> bool:
        """Whether an exchange sends the parameters, and not a combination of state vectors."""
        first, *others = self.system.relative.message
        return bool(first == 1) and not any(others)

    def message(self, chunk: int, time: float) -> Array:
        """Return the values that an exchange sends for `chunk`, without a copy if possible. They
        are valid until the state changes."""
        if not self.sends_parameters:
            return self.snapshot(chunk, time)
        self.drift(chunk, time)
        return self.array[0, self.slice_of(chunk)]

    def add(
        self,
        chunk: int,
        time: float,
        difference: Array,
        mix: Array,
        sign: float = 1.0,
        compute: Callable[[slice], object] = lambda tile: None,
    ) -> float | None:
        """Add `mix[s]·sign·difference` to each state vector s of `chunk`; return ‖difference‖².

        `mix` refers to the original basis. The chunk is processed tile by tile, so that its
        values come from memory once. `compute(tile)` may write each tile of the difference just
        before it is used.

        If `compute` raises an error, the tiles before are subtracted again, so nothing has changed
        except by rounding. The same happens, and None is returned, if the result would not be
        finite. A large difference would round the values away, so it is added only when all of it
        is known.
        """
        self.drift(chunk, time)
        coefficients = self.system.basis @ mix
        max_size = self._max_norm / max(1.0, float(np.abs(coefficients).max()))
        rows = self.array[:, self.slice_of(chunk)]
        multiples = _ScaledRowAdder(coefficients)
        squared = 0.0
        added = 0  # values
        try:
            with np.errstate(over="ignore", invalid="ignore"):
                for tile in _tiles(difference.size):
                    compute(tile)
                    values = difference[tile]
                    squared += float(np.dot(values, values))
                    if not math.sqrt(squared) < max_size:
                        return None
                    if squared <= SMALL**2 * tile.stop or tile.stop == difference.size:
                        self.before_change(chunk)
                        known = slice(added, tile.stop)
                        multiples.add(sign, difference[known], rows[:, known])
                        added = tile.stop
        finally:
            if 0 < added < difference.size:
                multiples.add(-sign, difference[:added], rows[:, :added])
        self.instrument.on_mix(chunk, difference, math.sqrt(squared), mix, sign)
        self._resting[chunk] &= not coefficients[1:].any()
        return squared

    def apply_outer_step(self, chunk: int, time: float, sent: Array, mean: Array) -> float | None:
        """Make an outer optimizer step on `chunk`, from the `mean` of what all workers have `sent`.

        The local steps that were made since it was sent stay. Returns None like `add`, if the
        result would not be finite.
        """
        self.drift(chunk, time)
        outer = self.system.relative.outer
        assert outer is not None
        rows = self.array[:, self.slice_of(chunk)]
        difference = mean - sent
        size = float(np.linalg.norm(difference))
        if not size < self._max_norm:
            return None
        steps = rows[0] - sent
        # for the instrument: an outer step of this worker alone, and what the mean changes
        identity = np.eye(len(outer))
        of_mean = self.system.inverse @ outer[:, 0]
        self.instrument.before_drift(chunk, outer - identity)
        alone = self.system.inverse @ identity[0] - of_mean
        self.instrument.on_mix(chunk, steps, float(np.linalg.norm(steps)), alone)
        self.instrument.on_mix(chunk, difference, size, of_mean)
        self.before_change(chunk)
        weights = outer.astype(rows.dtype)
        for tile in _tiles(len(mean)):
            rows[0, tile] = mean[tile]
            rows[:, tile] = weights @ rows[:, tile]
            rows[0, tile] += steps[tile]
        self._resting[chunk] = False
        return size * size

    def read(self, chunk: int, slot: str) -> Array:
        """Return `chunk` of the state vector named `slot`, without a copy if possible."""
        number = self.system.slots.index(slot)
        rows = self.array[:, self.slice_of(chunk)]
        coefficients = self.systems[chunk].inverse[number]
        if np.array_equal(coefficients, np.eye(len(rows))[number]):
            values: Array = rows[number]
            return values
        combined = _combine_rows(coefficients, rows)
        assert combined is not None
        return combined

    def overwrite(self, chunk: int, time: float, slot: str, values: Array) -> None:
        """Set `chunk` of the state vector named `slot` to `values`. The other vectors stay."""
        self.drift(chunk, time)
        number = self.system.slots.index(slot)
        difference = values - self.read(chunk, slot)
        self.instrument.on_overwrite(chunk, number, difference)
        if number == 0:
            self.before_change(chunk)
        _ScaledRowAdder(self.system.basis[:, number]).add(
            1.0, difference, self.array[:, self.slice_of(chunk)]
        )
        self._resting[chunk] = False

    def in_original_basis(self) -> Array:
        """Return a copy of the state vectors, converted from the storage basis to the original."""
        result = self.array.copy()
        for chunk, system in enumerate(self.systems):
            rows = self.array[:, self.slice_of(chunk)]
            result[:, self.slice_of(chunk)] = system.inverse.astype(rows.dtype) @ rows
        return result

    def reset(self, state: Array, time: float) -> None:
        """Replace all state vectors by `state`, given in the original basis, at local `time`."""
        self.array[:] = state
        _to_relative_basis(self.array, self.system)
        self.systems = [self.system] * self.chunks
        self._times = [time] * self.chunks
        self._resting = [not self.array[1:].any()] * self.chunks
        self.on_replaced()

    def replace(self, state: Array, time: float, between: Callable[[], None]) -> None:
        """Do as `reset` in mid-training, where the ledger has to see the change."""
        for chunk in range(self.chunks):
            between()
            for slot, values in zip(self.system.slots, state, strict=True):
                self.overwrite(chunk, time, slot, values[self.slice_of(chunk)])
        self.reset(state, time)  # without the rounding of those differences

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint. Arrays are not copied."""
        used = [*self.systems, self.system]
        systems = list(dict.fromkeys(used))
        return {
            "array": self.array,
            "times": self._times,
            "resting": self._resting,
            "systems": systems,
            "which": [systems.index(each) for each in used],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the state vectors from a checkpoint of the same shape."""
        systems = [System(**{**each, "slots": tuple(each["slots"])}) for each in state["systems"]]
        *self.systems, self.system = (systems[k] for k in state["which"])
        self._times = list(state["times"])
        self._resting = list(state["resting"])
        self.array[:] = state["array"]
        self.on_replaced()

    def _has_pending_update(self, chunk: int, time: float) -> bool:
        """Return whether momentum or an outer step would change `chunk` by local `time`."""
        system = self.systems[chunk]
        since = self._times[chunk]
        drifts = system.drifts and (
            not self._resting[chunk] or bool(system.relative.flow[:, 0].any())
        )
        return (time > since and drifts) or bool(system.steps(since, time))

    def _apply_matrix(self, chunk: int, change: Array) -> None:
        """Compute rows += change @ rows, but write only the rows that change."""
        self.instrument.before_drift(chunk, change)
        self.before_change(chunk)
        rows = self.array[:, self.slice_of(chunk)]
        sums = [_combine_rows(coefficients, rows) for coefficients in change]
        for row, added in zip(rows, sums, strict=True):
            if added is not None:
                row += added


def _to_relative_basis(array: Array, system: System) -> None:
    """Convert state vectors in place to the basis in which a gradient step changes only row 0."""
    for row, share in zip(array[1:], system.basis[1:, 0], strict=True):
        if share:
            row += float(share) * array[0]


class _ScaledRowAdder:
    """Adds multiples of a vector to rows, with one of the `coefficients` for each row.

    Each multiple is computed in place from the one before. The largest comes first, so that no
    ratio overflows.
    """

    def __init__(self, coefficients: Array) -> None:
        order = np.argsort(-np.abs(coefficients))
        self._terms = [(row, float(coefficients[row])) for row in order if coefficients[row]]
        largest = float(coefficients[order[0]])
        self._first = largest if SAFE_SCALE < abs(largest) < 1 / SAFE_SCALE else 1.0

    def add(self, sign: float, vector: Array, rows: Array) -> None:
        """Add `coefficients[s]·sign·vector` to `rows[s]`."""
        scale = self._first
        scaled = vector * (sign * scale)
        for row, coefficient in self._terms:
            if coefficient != scale:
                scaled *= coefficient / scale
                scale = coefficient
            np.add(rows[row], scaled, out=rows[row])


def _combine_rows(coefficients: Array, rows: Array) -> Array | None:
    """Return Σ coefficients[s]·rows[s] as a new array, or None if all coefficients are 0."""
    total: Array | None = None
    for coefficient, row in zip(coefficients, rows, strict=True):
        if coefficient:
            term = row.copy() if coefficient == 1 else float(coefficient) * row
            total = term if total is None else np.add(total, term, out=total)
    return total
