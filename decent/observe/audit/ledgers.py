"""Read the ledgers of a run (see `decent.worker.ledger`), and check that each balances by itself:

    worker    held = expected, for each slot, from one balance to the next
    entries   ℓᵀ(expected − opening − steps) = ℓᵀ Σ b·d over the exchanges, where ℓᵀA = 0, so that
              drift changes nothing

Each has to hold for every probe (see `probes`), up to rounding. An event rounds each value by eps
of itself, so a sum over d values with random signs changes by at most eps·√d·scale = eps·‖slot‖.
The bound is SLACK times that, times the number of events between two balances.

An invalid entry raises `DamagedFile`, with its file and line. Sums that are not finite are null in
the file, and are read as NaN.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decent.errors import DamagedFile, InputError
from decent.files import journal
from decent.files.run_folder import RunFolder
from decent.observe.traces import check_run_folder
from decent.worker.ledger import entries as schema
from decent.worker.ledger.entries import Entry, Sums
from decent.worker.ledger.probes import PROBES

SLACK = 16.0

WorkerEpoch = tuple[int, int]
"""a worker and its epoch: a restarted worker begins a new ledger"""


class ChunkKey(NamedTuple):
    """Identifies a parameter chunk of one exchange in the ledgers of both workers."""

    initiator: int
    responder: int
    epochs: tuple[int, int]
    seq: int
    chunk: int

    @property
    def ends(self) -> tuple[WorkerEpoch, WorkerEpoch]:
        return (self.initiator, self.epochs[0]), (self.responder, self.epochs[1])

    @property
    def edge(self) -> tuple[int, int]:
        return min(self[:2]), max(self[:2])

    def __str__(self) -> str:
        edge = f"edge {self.edge[0]}–{self.edge[1]}"
        return f"{edge}, exchange {self.seq} of worker {self.initiator}, chunk {self.chunk}"


@dataclass
class RecordedChunk:
    """One worker's ledger record of a parameter chunk that it has exchanged.

    At time `s`, the checksums of state buffer k changed by mix[k]·moved.
    """

    s: float
    mix: Sums  # [S]
    size: float
    moved: Sums = field(default_factory=lambda: np.zeros(PROBES))


@dataclass
class Finding:
    """An inconsistency in the files of a run.

    `off` is the size of the error, and `bound` the part of it that rounding explains.
    """

    what: str
    workers: list[int] = field(default_factory=list)
    s: float = 0.0
    off: float = 0.0
    bound: float = 0.0
    exchange: ChunkKey | None = None


class SkippedCheck(str):
    """A message about something that could not be checked, and why."""


class WorkerLedger:
    """One worker's log of changes to its model until a restart; `closed` if it is complete."""

    def __init__(self, opened: schema.Opened) -> None:
        self.opened = opened
        self.worker = opened.worker
        self.eps = opened.eps
        self.kept = frozenset(opened.kept)  # chunks whose local steps are measured
        self.last: schema.Opened | schema.Balance = opened
        self.chunks: dict[ChunkKey, RecordedChunk] = {}
        self.in_flight: dict[ChunkKey, str] = {}  # → why it is not in this ledger
        self.means: dict[int, schema.MeanEntry] = {}  # by number
        self.updates: list[schema.Updates] = []
        self.merge: schema.MergeEntry | None = None
        self.closed = False
        self.gaps = 0  # places where entries are missing, because they could not be written
        self.steps = np.zeros_like(check_shape(opened.held, len(opened.slots), PROBES))
        self.bound = 0.0  # what rounding explains, for all balances together
        self.findings: list[Finding] = []
        self._since: dict[ChunkKey, RecordedChunk] = {}  # measured ones since the last balance
        self._means = 0  # how many means there were at the last balance
        self._gaps = 0  # how many gaps there were

    def add(self, entry: Entry) -> None:
        """Add an entry. Raises ValueError if it does not belong to this ledger."""
        match entry:
            case schema.ExchangeEntry():
                self._add_exchange(entry)
            case schema.InFlight():
                for chunk in entry.chunks:
                    self.in_flight[self._chunk_key(entry, entry.mine, chunk)] = entry.reason
            case schema.Balance():
                self._add_balance(entry)
            case schema.MeanEntry():
                check_shape(entry.mix, len(self.opened.slots))
                check_shape(entry.moved, PROBES)
                self.means[entry.number] = entry
            case schema.Updates():
                check_shape(entry.added, PROBES)
                self.updates.append(entry)
            case schema.MergeEntry():
                check_shape(entry.before, PROBES)
                check_shape(entry.after, PROBES)
                if entry.rounded is not None:
                    check_shape(entry.rounded, PROBES)
                self.merge = entry
            case schema.Closed():
                self.closed = True
            case schema.Gap():
                self.gaps += 1

    def checksum_change(self, changes: Iterable[RecordedChunk | schema.MeanEntry]) -> Sums:
        """Return how chunks or means changed the checksums of the S slots, as [S, PROBES]."""
        return sum((np.outer(each.mix, each.moved) for each in changes), np.zeros_like(self.steps))

    def _chunk_key(self, entry: schema.Chunks, mine: bool, chunk: int) -> ChunkKey:
        initiator, responder = (self.worker, entry.peer) if mine else (entry.peer, self.worker)
        if initiator == responder:
            raise ValueError("a worker cannot exchange with itself")
        if entry.epochs[not mine] != self.opened.epoch:
            raise ValueError("the exchange and its ledger are from different restarts (epochs)")
        return ChunkKey(initiator, responder, entry.epochs, entry.seq, chunk)

    def _add_exchange(self, entry: schema.ExchangeEntry) -> None:
        slots = len(self.opened.slots)
        mix = check_shape(entry.mix, slots) if entry.mix.size else np.zeros(slots)
        for chunk, moved in zip(entry.chunks, entry.moved, strict=True):
            key = self._chunk_key(entry, entry.mine, chunk)
            recorded = self.chunks.setdefault(key, RecordedChunk(entry.s, mix, entry.size))
            recorded.moved = recorded.moved + check_shape(moved, PROBES)
            recorded.size = max(recorded.size, entry.size)
            if chunk in self.kept:
                self._since[key] = recorded

    def _add_balance(self, entry: schema.Balance) -> None:
        for each in (entry.steps, entry.expected, entry.held, entry.worst.off):
            check_shape(each, *self.steps.shape)
        if not np.isfinite(check_shape(entry.conserved, *2 * [len(self.steps)])).all():
            raise ValueError("the ledger entry's projection matrix contains NaN or infinity")
        self.findings += self._check_balance(entry)
        self.steps = self.steps + entry.steps
        self.bound += self._rounding_bound(entry)
        self.last = entry
        self._since = {}
        self._gaps = self.gaps
        self._means = len(self.means)

    def _rounding_bound(self, entry: schema.Balance | schema.Worst) -> float:
        """Return the largest error in this entry's checksums that rounding can explain."""
        return SLACK * self.eps * entry.size * (entry.events + 1)

    def _check_balance(self, entry: schema.Balance) -> Iterator[Finding]:
        """Yield a finding if the state's checksums do not follow from the changes recorded."""
        last, worst = self.last, entry.worst
        when = f"{last.s:.6g}–{entry.s:.6g} s"
        where = f"worker {self.worker}, steps {last.step}–{entry.step} ({when})"
        off, bound = largest_magnitude(worst.off), self._rounding_bound(worst)
        if not off <= bound:
            what = f"{where}, chunk {worst.chunk}: {self._probable_cause(entry, bound)}"
            yield Finding(what, [self.worker], entry.s, off, bound)
        moved = entry.expected - last.held - entry.steps
        moved -= self.checksum_change(self._since.values())
        moved -= self.checksum_change([*self.means.values()][self._means :])
        off, bound = largest_magnitude(entry.conserved @ moved), self._rounding_bound(entry)
        if not off <= bound and self.gaps == self._gaps:
            what = f"{where}: its state has changed more than the exchanges in its ledger explain"
            yield Finding(what, [self.worker], entry.s, off, bound)

    def _probable_cause(self, entry: schema.Balance, bound: float) -> str:
        """Return the likely cause of a checksum mismatch, such as an exchange applied twice."""
        if not np.isfinite(entry.worst.off).all():
            return "its state is not finite"
        off = entry.conserved @ entry.worst.off
        for key, recorded in self._since.items():
            moved = entry.conserved @ self.checksum_change([recorded])
            near = bound + 1e-3 * largest_magnitude(moved)
            if key.chunk != entry.worst.chunk or largest_magnitude(moved) <= 2 * bound:
                continue
            if largest_magnitude(off + moved) < near:
                return f"{key} is in the ledger, but was not applied to the state"
            if largest_magnitude(off - moved) < near:
                return f"{key} was applied twice"
        return "its state was changed, but not by a step, an exchange or drift"


Ledgers = Mapping[WorkerEpoch, WorkerLedger]


def largest_magnitude(values: Any) -> float:
    """Return the largest absolute value, or 0 if there are no values."""
    return float(np.abs(np.asarray(values)).max(initial=0.0))


def check_shape(sums: Sums, *shape: int) -> Sums:
    """Return the checksum array `sums`. Raises ValueError unless it has the given `shape`."""
    if sums.shape != shape:
        raise ValueError(f"the sums have the shape {sums.shape} instead of {shape}")
    return sums


def build_ledgers(entries: Mapping[int, Iterable[Entry]]) -> dict[WorkerEpoch, WorkerLedger]:
    """Return the ledgers by worker and epoch. Raises DamagedFile for an invalid entry."""
    found: dict[WorkerEpoch, WorkerLedger] = {}
    for worker, own in sorted(entries.items()):
        ledger: WorkerLedger | None = None
        for number, entry in enumerate(own, 1):
            where = f"workers/{worker}/ledger.jsonl, line {number}"
            with DamagedFile.about(where, "an entry of a ledger"):
                if isinstance(entry, schema.Opened):
                    ledger = found[worker, entry.epoch] = _open_ledger(worker, entry, found)
                elif ledger is None:
                    raise ValueError("the first entry, which opens the ledger, is missing")
                else:
                    ledger.add(entry)
    return found


def _open_ledger(worker: int, entry: schema.Opened, before: Ledgers) -> WorkerLedger:
    if entry.worker != worker:
        raise ValueError(f"this is the ledger of worker {entry.worker}, not of worker {worker}")
    if (worker, entry.epoch) in before:
        raise ValueError("the ledger is opened twice without a restart of the worker")
    first = next(iter(before.values()), None)
    if first is not None and first.opened.slots != entry.slots:
        raise ValueError(
            f"this ledger lists the state buffers {entry.slots}, but the ledger of worker "
            f"{first.worker} lists {first.opened.slots}"
        )
    return WorkerLedger(entry)


def read_entries(run: Path) -> dict[int, list[Entry]]:
    """Return the entries of the ledgers in a run folder, by worker. A worker may have none.

    Raises InputError if there is no ledger at all, and DamagedFile for one that cannot be read.
    """
    found: dict[int, list[Entry]] = {}
    for worker in RunFolder(run).existing_workers():
        entries = journal.read(worker.ledger, "ledger", schema.ANY, hook=schema.decode_array)
        found[worker.me] = list(entries)
    if not any(found.values()):
        check_run_folder(run)
        message = f"{run} has no ledger, so it cannot be audited"
        without = "a single worker, an ideal simulation, --record and runtime.ledger = false"
        raise InputError(message, remedy=f"{without} write none")
    return found
