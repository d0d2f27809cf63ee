"""The conservation ledger of one worker: what every event has changed in its state.

The changes are measured in a few random directions (see `probes`), and written as entries (see
`entries`). `decent report --audit` adds up the ledgers of a run. The equations of the state are
linear, so for a probe p and a chunk c the sums ⟨p, slot_s[c]⟩ follow the same equations:

    local step      row 0 moves by ⟨p, x_after − x_before⟩, measured during the optimizer's step
    exchange        slot s moves by b[s]·⟨p, m_peer − m_own⟩
    overwriting     one slot moves by ⟨p, new − old⟩, which counts as a local step. So does
                    what the store adds; its updates have entries of their own
    drift, rebase   the same small matrix that is applied to the rows

So the sums that are *expected* are known in double precision without the state, for any constants,
and can be compared with the sums that are *held* by the actual state.

The ledger hears from the exchanges what they have mixed, and from the slots what was added to them,
so an event that only one of the two reports is detected. The entry of an exchange is written when
the next exchange with that peer begins, or at the next balance.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import numpy as np

from decent.dynamics import System, conserved_projection
from decent.worker.context import Context
from decent.worker.instrument import Instrument
from decent.worker.ledger import entries
from decent.worker.ledger.entries import Number, Sums
from decent.worker.ledger.probes import PROBES, RandomProjections, StepMeter, project_scattered
from decent.worker.slots import Array, Slots
from decent.worker.stored_fields import Checkpointed
from decent.worker.wire.messages import Content

EVERY = 100
"""local steps from one balance to the next"""
UPDATES = 50
"""updates of one worker that are added up in one entry"""
MIXED_BEFORE = "mixed before its ledger began"


class MixedChunk(NamedTuple):
    """The audit's record of how one pairwise exchange changed a chunk of parameters."""

    moved: Sums  # ⟨p, m_peer − m_own⟩ [PROBES]; zeros if the chunk is not measured
    size: float  # ‖m_peer − m_own‖
    mix: Sums  # b


NOTHING = MixedChunk(np.zeros(PROBES), 0.0, np.zeros(0))


@dataclass
class ChunkTotals(Checkpointed):
    """The audit's running totals for K chunks since the last check, as random projections."""

    expected: Sums  # [K, S, PROBES], in the relative basis
    sizes: Sums  # [K]: the largest norm of a slot, in the original basis
    steps: Sums  # [K, S, PROBES], in the original basis
    seen: Sums  # [K, PROBES]: the part of the step meter's totals that is in `expected`
    events: Sums  # [K]: number of drifts and exchanges


class ChunkAccounts(Checkpointed):
    """Compares the expected with the actual random projections of the audited chunks, `kept`.

    `stepped` has the totals of a `StepMeter`.
    """

    stored_fields = "conserved", "_now", "_stepped"

    def __init__(
        self, slots: Slots, probes: RandomProjections, kept: Sequence[int], stepped: Array
    ) -> None:
        self._slots = slots
        self._probes = probes
        self._stepped = stepped
        self.kept = {chunk: row for row, chunk in enumerate(kept)}
        self.conserved = _time_invariant_projection(slots.system)
        self.latest: dict[int, MixedChunk] = {}  # each chunk's last exchange, until its entry
        self._known_system = slots.system
        self.reopen()

    def reopen(self, between: Callable[[], None] = lambda: None) -> None:
        """Reset the expected projections to the actual state. Call `between` after each chunk."""
        held = []
        sizes = []
        for chunk in self.kept:
            between()
            rows = self._slots.array[:, self._slots.slice_of(chunk)]
            held.append([self._probes(chunk, row) for row in rows])
            norms = [float(np.linalg.norm(row)) for row in rows]
            sizes.append(np.max(np.abs(self._slots.systems[chunk].inverse) @ norms))
        sums: Sums = np.array(held)
        self._now = ChunkTotals(
            expected=sums,
            sizes=np.array(sizes),
            steps=np.zeros_like(sums),
            seen=self._stepped.copy(),
            events=np.zeros(len(held)),
        )

    def balance(self, s: float, step: int, between: Callable[[], None]) -> entries.Balance:
        """Compare the state's actual projections with the expected ones, then reset the latter."""
        for chunk, row in self.kept.items():
            self._account_for_local_steps(row, chunk)
        last = self._now
        self.reopen(between)
        inverse = np.array([self._slots.systems[chunk].inverse for chunk in self.kept])
        expected = inverse @ last.expected
        held = inverse @ self._now.expected
        off = held - expected
        # After a huge step, the step meter's totals round later steps more than the state does.
        precision = np.finfo(self._stepped.dtype).eps / np.finfo(self._slots.array.dtype).eps
        totals = precision * np.abs(self._stepped).max(1)
        sizes = np.max([last.sizes, self._now.sizes, totals], axis=0)
        tolerance = np.where(sizes > 0, sizes * (last.events + 1), 1.0)
        worst = int((np.abs(off).max((1, 2)) / tolerance).argmax())
        events = last.events.astype(int).tolist()
        return entries.Balance(
            s=s,
            step=step,
            steps=last.steps.sum(0),
            expected=expected.sum(0),
            held=held.sum(0),
            size=Number(np.linalg.norm(sizes)),
            events=max(events),
            worst=entries.Worst([*self.kept][worst], off[worst], sizes[worst], events[worst]),
            conserved=self.conserved,
        )

    def before_drift(self, chunk: int, change: Array) -> None:
        """Apply the linear `change` of a momentum or outer step to a chunk's expected sums."""
        system = self._slots.systems[chunk]
        if system is not self._known_system:
            self._known_system = system
            self.conserved = _time_invariant_projection(system, self.conserved)
        self._add_expected_change(chunk, lambda expected: change @ expected)

    def on_mix(
        self, chunk: int, difference: Array, size: float, mix: Array, sign: float = 1.0
    ) -> None:
        """Update a chunk's expected projections after averaging; see `Instrument.on_mix`."""
        moved = NOTHING.moved
        if chunk in self.kept:
            moved = sign * self._probes(chunk, difference)
            self._add_expected_change(
                chunk, lambda _: np.outer(self._slots.system.basis @ mix, moved)
            )
            row = self.kept[chunk]  # a far larger change than the state is rounded more coarsely
            self._now.sizes[row] = max(self._now.sizes[row], size / 2)
        self.latest[chunk] = MixedChunk(moved, size, mix)

    def on_overwrite(self, chunk: int, slot: int, difference: Array) -> None:
        """Record a direct write to one state vector as a local step in the audit."""
        if chunk in self.kept:
            size = float(np.linalg.norm(difference))
            self.add_step(chunk, slot, self._probes(chunk, difference), size)

    def add_step(self, chunk: int, slot: int, moved: Sums, size: float) -> None:
        """Record a write to a measured chunk, by its projections and its norm."""
        self._add_expected_change(chunk, lambda _: self._slots.system.basis[:, slot, None] * moved)
        row = self.kept[chunk]
        self._now.steps[row, slot] += moved
        self._now.sizes[row] = max(self._now.sizes[row], size)

    def _add_expected_change(self, chunk: int, change: Callable[[Sums], Sums]) -> None:
        """Add `change(expected)` to the projections that the audit expects for `chunk`."""
        if chunk in self.kept:
            row = self.kept[chunk]
            self._account_for_local_steps(row, chunk)
            self._now.expected[row] += change(self._now.expected[row])
            self._now.events[row] += 1

    def _account_for_local_steps(self, row: int, chunk: int) -> None:
        """Add the optimizer steps since the last call to a chunk's expected projections.

        This comes before any other change of the chunk.
        """
        step = self._stepped[row] - self._now.seen[row]
        if np.count_nonzero(step):
            self._now.seen[row] += step
            self._now.expected[row, 0] += step
            self._now.steps[row] += self._slots.systems[chunk].inverse[:, :1] * step


def _time_invariant_projection(system: System, *among: Sums) -> Sums:
    """Return the projection onto the part of the state that only gradients and exchanges change."""
    if system.outer is None:
        return conserved_projection(system.flow, *among)
    return conserved_projection(system.flow, *among, system.outer)


class Ledger(Instrument):
    """An audit log of every change to one worker's state. Entries are passed to `record`.

    `kept` are the chunks whose local steps are measured, by default all. With `resumed`, the
    ledger writes nothing until `restore` continues an earlier one. `written` is the number of
    entries that earlier processes of the worker have left.
    """

    def __init__(
        self,
        record: Callable[[entries.Entry], None],
        seed: int,
        kept: Sequence[int] | None = None,
        every: int = EVERY,
        resumed: bool = False,
        written: int = 0,
    ) -> None:
        self.probes = RandomProjections(seed)
        self.every = every
        self.due_step = every
        self._record = record
        self._kept = kept
        self._exchanges: dict[tuple[int, bool], entries.ExchangeEntry] = {}
        """the latest, by peer and by whether this worker has started it"""
        self._updates: dict[tuple[int, int], entries.Updates] = {}  # the latest, by root and origin
        self._closed = resumed
        self._written = written

    def attach(self, context: Context, slots: Slots) -> None:
        """Start to record the changes of the worker's state, `slots`."""
        kept = range(slots.chunks) if self._kept is None else self._kept
        stepped = np.zeros((len(kept), PROBES))
        self._context = context
        self._slots = slots
        self._accounts = ChunkAccounts(slots, self.probes, kept, stepped)
        self._step_meter = StepMeter(slots.array[0], slots.chunk, kept, self.probes, stepped)
        context.instrument = self
        slots.instrument = self
        if not self._closed:
            self._write_opening_entry()

    def on_restart(self, late: bool = False) -> None:
        """Start a new audit log after a restart. With `late`, earlier steps are in no log."""
        self._exchanges.clear()
        self._accounts.reopen()
        self.due_step = self._context.clock.steps + self.every
        self._closed = False
        self._write_opening_entry(late)

    def _write_opening_entry(self, late: bool = False) -> None:
        slots = self._slots
        step = self._context.clock.steps
        self._write(
            entries.Opened(
                worker=self._context.me,
                epoch=self._context.epoch,
                slots=slots.system.slots,
                eps=float(np.finfo(slots.array.dtype).eps),
                kept=list(self._accounts.kept),
                held=self._accounts.balance(0.0, step, self._context.keep_alive).held,
                step=step,
                values=slots.values,
                chunk=slots.chunk,
                seed=self.probes.seed,
                late=late,
            )
        )

    # what the worker reports

    def measured_step(self, span: slice = slice(None)) -> AbstractContextManager[object]:
        return self._step_meter.restrict_to(span)

    def on_steps(self, steps: int) -> None:
        """Log the expected and the actual state if a check is due, once the state is unlocked."""
        if not self._closed and steps >= self.due_step:
            self.due_step = steps + self.every
            self._context.deferred.run("balance", self._write_balance_entry, self._context.now_s)

    def before_drift(self, chunk: int, change: Array) -> None:
        self._accounts.before_drift(chunk, change)

    def on_mix(
        self, chunk: int, difference: Array, size: float, mix: Array, sign: float = 1.0
    ) -> None:
        self._accounts.on_mix(chunk, difference, size, mix, sign)

    def on_overwrite(self, chunk: int, slot: int, difference: Array) -> None:
        self._accounts.on_overwrite(chunk, slot, difference)

    def on_update(self, content: Content, check: int, positions: Array, values: Array) -> None:
        if self._closed:
            return
        key = content.root, content.origin
        entry = self._updates.get(key)
        if entry is None or entry.last + 1 != content.number:
            entry = self._updates[key] = entries.Updates(
                0.0, content.root, content.origin, content.number, 0, 0, Number(0), np.zeros(PROBES)
            )
        entry.s = self._rounded_time_s
        entry.last = content.number
        entry.check = check
        entry.size = Number(entry.size + np.linalg.norm(values))
        entry.added += project_scattered(positions, values)
        if content.number % UPDATES == 0:
            self._write(self._updates.pop(key))

    def on_exchange(
        self, peer: int, peer_epoch: int, initiator: bool, seq: int, chunks: list[int]
    ) -> None:
        if self._closed or not chunks:
            return
        epochs = self._epochs_of_exchange(peer_epoch, initiator)
        entry = self._exchanges.get((peer, initiator))
        if entry is None or (entry.epochs, entry.seq) != (epochs, seq):
            if entry is not None:
                self._write(entry)
            entry = entries.ExchangeEntry(
                s=self._rounded_time_s,
                peer=peer,
                epochs=epochs,
                seq=seq,
                chunks=[],
                mine=initiator,
                mix=np.zeros(0),
                size=Number(0),
                moved=[],
            )
            self._exchanges[peer, initiator] = entry
        for chunk in chunks:
            moved, size, mix = self._accounts.latest.pop(chunk, NOTHING)
            if chunk not in self._accounts.kept:
                moved = np.array([size if initiator else -size, *moved[1:]])
            if mix.size:
                entry.mix = mix
            entry.size = Number(max(entry.size, size))
            entry.chunks.append(chunk)
            entry.moved.append(moved)

    def on_abandoned(
        self, peer: int, peer_epoch: int, seq: int, chunks: list[int], reason: str
    ) -> None:
        if not self._closed and chunks:
            epochs = self._epochs_of_exchange(peer_epoch, initiator=True)
            self._write(entries.InFlight(self._rounded_time_s, peer, epochs, seq, chunks, reason))

    def on_mean(
        self, number: int, among: tuple[int, ...], weight: float, chunks: Iterable[int]
    ) -> None:
        if self._closed:
            return
        total = np.zeros(PROBES)
        mix = np.zeros(0)
        squares = 0.0
        for chunk in chunks:
            moved, _, mix = self._accounts.latest.pop(chunk, NOTHING)
            total = total + moved
            squares += np.linalg.norm(self._slots.array[0, self._slots.slice_of(chunk)]) ** 2
        size = Number(squares**0.5)
        self._write(
            entries.MeanEntry(
                self._rounded_time_s, number, weight, list(among), mix, size, moved=total
            )
        )

    def sums_of(self, chunk: int, values: Array) -> Array:
        return self.probes(chunk, values)

    def on_merge(
        self,
        own: Array,
        rounded: Array | None,
        result: Array,
        weight: float,
        among: tuple[int, ...],
    ) -> None:
        if self._closed:
            return
        self._write_balance_entry()
        self._write(
            entries.MergeEntry(
                s=self._rounded_time_s,
                weight=weight,
                among=list(among),
                size=Number(np.linalg.norm(own)),
                before=self._random_projections(own),
                after=self._random_projections(result),
                rounded=rounded,
            )
        )
        self._write_closing_entry()

    def close(self) -> None:
        if not self._closed:
            self._write_balance_entry()
            self._write_closing_entry()

    # entries

    @property
    def _rounded_time_s(self) -> float:
        return round(self._context.now_s, 6)

    def _epochs_of_exchange(self, peer_epoch: int, initiator: bool) -> tuple[int, int]:
        """Return the restart counters (epochs) of an exchange's initiator and responder."""
        own = self._context.epoch
        return (own, peer_epoch) if initiator else (peer_epoch, own)

    def _write_balance_entry(self) -> None:
        if not self._closed:
            for entry in self._exchanges.values():
                self._write(entry)
            self._exchanges.clear()
            step = self._context.clock.steps
            self._write(
                self._accounts.balance(self._rounded_time_s, step, self._context.keep_alive)
            )

    def _write_closing_entry(self) -> None:
        while self._updates:
            self._write(self._updates.popitem()[1])
        self._write(entries.Closed(self._rounded_time_s))
        self._closed = True

    def _write(self, entry: entries.Entry) -> None:
        self._record(entry)
        self._written += 1

    def _random_projections(self, vector: Array) -> Sums:
        """Return the random projections of a whole parameter vector."""
        total = np.zeros(PROBES)
        for chunk in range(self._slots.chunks):
            self._context.keep_alive()
            total += self.probes(chunk, vector[self._slots.slice_of(chunk)])
        return total

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return this ledger's state for a checkpoint."""
        return {
            "entries": list(self._exchanges.values()),
            "due": self.due_step,
            "lines": self._written,
            "accounts": self._accounts.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue the audit log from a checkpoint.

        If `state` has no accounts, begin a new one; then `answered` has the chunks that were mixed
        here, and perhaps not at the peer.
        """
        if "accounts" not in state:
            self.on_restart(late=True)
            for chunks in state["answered"]:
                self._write(entries.InFlight(s=0.0, **chunks, reason=MIXED_BEFORE, mine=False))
            return
        kind = list[entries.ExchangeEntry]
        stored = msgspec.convert(state["entries"], kind, dec_hook=entries.decode_array)
        self._exchanges = {(entry.peer, entry.mine): entry for entry in stored}
        self.due_step = state["due"]
        self._written = state["lines"]
        self._closed = False
        self._accounts.restore(state["accounts"])
