"""Check that the ledgers of a run balance: do they explain every change to the workers' states?

    ledger    each ledger balances by itself (see `ledgers`)
    edge      both ends of an exchange mixed the same difference: d_i + d_j = 0, for each chunk
    updates   the updates of the default method have added the same to every worker's common model
    merge     the merged model is the mean of the workers' models before the merge
    total     Σ_i ℓᵀ(state_i − state_i at the start − steps_i) = 0, over the workers with a complete
              ledger

Each has to hold for every probe, up to rounding. Between two ends of an exchange, rounding explains
SLACK·eps·‖d‖, because they add the same numbers in a different order. For chunks whose steps are
not measured, the ledgers have only ‖d‖.

Some differences are no errors. If the initiator of an exchange gave up on a chunk in flight, the
chunk counts as not mixed there, whatever the responder did. The ledger of a worker that died may
lack entries, and so may that of a worker that could not write. All these are reported, and left out
of the total.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decent.dynamics import conserved_projection
from decent.observe.audit.ledgers import (
    SLACK,
    ChunkKey,
    Finding,
    Ledgers,
    RecordedChunk,
    build_ledgers,
    largest_magnitude,
)
from decent.worker.ledger.entries import Balance, Entry, MeanEntry, Sums, Updates
from decent.worker.ledger.ledger import UPDATES
from decent.worker.ledger.probes import PROBES

NORM = 1e-5
"""the relative error of norms, which machines compute in single precision, in different ways"""


@dataclass
class OneSidedChunk:
    """A parameter chunk that only one of two exchanging workers applied, as when its peer died."""

    exchange: ChunkKey
    s: float
    moved: float
    why: str


@dataclass
class EdgeBalance:
    """The audit's totals for all exchanges between one pair of workers.

    `one_sided` counts the chunks that only one end mixed, for a valid reason. `largest` is the
    largest |d|, `off` the largest |d_i + d_j|, and `bound` what rounding explains.
    """

    workers: tuple[int, int]
    exchanges: int = 0
    chunks: int = 0
    one_sided: int = 0
    largest: float = 0.0
    off: float = 0.0
    bound: float = 0.0

    @property
    def ratio(self) -> float:
        return self.off / self.bound if self.bound else 0.0


@dataclass
class AuditReport:
    """The result of an audit.

    `off` is the error of the total, and `bound` the part of it that rounding explains.
    """

    known: list[int]  # all workers
    closed: list[int]  # workers with a complete ledger
    steps: int
    combinations: list[str] = field(default_factory=list)  # of slots, whose total is conserved
    off: float = 0.0
    bound: float = 0.0
    edges: list[EdgeBalance] = field(default_factory=list)  # worst first
    one_sided: list[OneSidedChunk] = field(default_factory=list)
    gaps: list[int] = field(default_factory=list)  # workers that could not write for some time
    findings: list[Finding] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)  # what could not be checked, and why
    updates: int = 0  # compressed ones, which gossip in one bit and the default method send

    @property
    def balanced(self) -> bool:
        return not self.findings

    @property
    def incomplete(self) -> list[int]:
        """Workers without a complete ledger: they died, or were interrupted."""
        return sorted({*self.known} - {*self.closed})


def audit(entries: Mapping[int, Iterable[Entry]], elsewhere: Collection[int] = ()) -> AuditReport:
    """Audit the ledgers with these entries, by worker. Raises DamagedFile for an invalid entry.

    Exchanges with workers whose ledgers are `elsewhere` cannot be compared with their other ends.
    """
    ledgers = build_ledgers(entries)
    all_ = ledgers.values()
    spaces = [ledger.last.conserved for ledger in all_ if isinstance(ledger.last, Balance)]
    report = AuditReport(
        known=sorted(entries),
        closed=[ledger.worker for ledger in all_ if ledger.closed],
        gaps=sorted({ledger.worker for ledger in all_ if ledger.gaps}),
        steps=sum(ledger.last.step - ledger.opened.step for ledger in all_),
    )
    _check_edges(ledgers, report, elsewhere)
    report.findings += [each for ledger in all_ for each in ledger.findings]
    report.findings += _check_merges(ledgers)
    report.findings += _check_averaging_rounds(ledgers)
    report.findings += _check_updates(ledgers)
    report.updates = _count_updates(ledgers)
    report.findings.sort(key=lambda finding: finding.s)
    if spaces:
        space = conserved_projection(np.zeros_like(spaces[0]), *spaces)
        _check_sum_of_states(ledgers, space, report)
    return report


# edges


def _check_edges(ledgers: Ledgers, report: AuditReport, elsewhere: Collection[int]) -> None:
    edges: dict[tuple[int, int], EdgeBalance] = {}
    seen: set[tuple[Any, ...]] = set()
    for key in dict.fromkeys(key for ledger in ledgers.values() for key in ledger.chunks):
        edge = edges.setdefault(key.edge, EdgeBalance(key.edge))
        edge.exchanges += key[:4] not in seen
        seen.add(key[:4])
        edge.chunks += 1
        if not any(worker in elsewhere for worker in key.edge):
            _check_chunk(key, ledgers, edge, report)
    report.edges = sorted(edges.values(), key=lambda edge: (-edge.ratio, edge.workers))


def _check_chunk(key: ChunkKey, ledgers: Ledgers, edge: EdgeBalance, report: AuditReport) -> None:
    """Check that two workers' records of the same exchanged parameter chunk agree."""
    ends = [ledgers[end] for end in key.ends if end in ledgers]
    chunks = {ledger.worker: ledger.chunks[key] for ledger in ends if key in ledger.chunks}
    moved = [recorded.moved for recorded in chunks.values()]
    edge.largest = max(edge.largest, largest_magnitude(moved))
    first = next(iter(chunks.values()))
    if len(chunks) == 1 and (why := _why_one_sided(key, ledgers)):
        edge.one_sided += 1
        report.one_sided.append(OneSidedChunk(key, first.s, largest_magnitude(moved), why))
        return
    off = largest_magnitude(np.sum(moved, axis=0))
    eps = max(ledger.eps if key.chunk in ledger.kept else NORM for ledger in ends)
    bound = SLACK * eps * max(recorded.size for recorded in chunks.values())
    if not edge.bound or off * edge.bound > edge.off * bound:
        edge.off, edge.bound = off, bound
    if not off <= bound or len(chunks) == 1:
        what = f"{key}: {_describe_disagreement(key, chunks)}"
        report.findings.append(Finding(what, list(key[:2]), first.s, off, bound, key))


def _why_one_sided(key: ChunkKey, ledgers: Ledgers) -> str:
    """Return a valid reason why only one of two workers applied this chunk, or an empty string."""
    initiator = ledgers.get(key.ends[0])
    if initiator is not None and key in initiator.in_flight:
        return f"given up in flight by worker {key.initiator}: {initiator.in_flight[key]}"
    responder = ledgers.get(key.ends[1])
    if responder is not None and key in responder.in_flight:
        return f"worker {key.responder}: {responder.in_flight[key]}"
    for end in key.ends:
        if end in ledgers and ledgers[end].gaps and key not in ledgers[end].chunks:
            return f"worker {end[0]} could not write some entries; its log says why"
    incomplete = [end for end in key.ends if end not in ledgers or not ledgers[end].closed]
    return f"the ledger of worker {incomplete[0][0]} is incomplete" if incomplete else ""


def _describe_disagreement(key: ChunkKey, chunks: dict[int, RecordedChunk]) -> str:
    if len(chunks) == 1:
        [there] = chunks
        [here] = {*key[:2]} - {there}
        return f"mixed at worker {there}, and not at worker {here}"
    less, more = sorted(chunks, key=lambda me: largest_magnitude(chunks[me].moved))
    ours, theirs = chunks[less].moved, chunks[more].moved
    if not ours.any():
        return f"mixed at worker {more}, and without effect at worker {less}"
    if np.allclose(theirs, -2 * ours, rtol=1e-6):
        return f"mixed twice at worker {more}"
    return f"the ends mixed different values: {ours} at worker {less}, {theirs} at worker {more}"


# the merge and the total


def _check_merges(ledgers: Ledgers) -> Iterator[Finding]:
    """Compare each worker's merged model with the mean of the models before the merge.

    If some ledgers lack the model before the merge, compare the merged models with each other.
    """
    merges = {each.worker: each.merge for each in ledgers.values() if each.merge is not None}
    for among in sorted({tuple(each.among) for each in merges.values()}):
        inside = {me: each for me, each in merges.items() if tuple(each.among) == among}
        recorded = list(inside.values())
        weights = [each.weight for each in recorded] if inside.keys() == {*among} else None
        if weights is not None and not sum(weights) > 0:
            what = f"the merge of workers {among} has only weights of 0"
            yield Finding(what, [*among], recorded[0].s)
            continue
        values = [each.contributed if weights else each.after for each in recorded]
        mean = np.average(values, axis=0, weights=weights)
        eps = max(ledger.eps for ledger in ledgers.values())
        bound = SLACK * eps * max(each.size for each in recorded) * (len(among) + 1)
        for me, each in inside.items():
            off = largest_magnitude(each.after - mean)
            if not off <= bound:
                what = f"its merged model is not the mean of {len(among)} workers' models"
                yield Finding(f"worker {me}: {what}", [me], each.s, off, bound)


def _check_averaging_rounds(ledgers: Ledgers) -> Iterator[Finding]:
    """Check that each averaging round left the weighted sum of the models unchanged."""
    told: dict[tuple[int, tuple[int, ...]], dict[int, MeanEntry]] = {}
    for ledger in ledgers.values():
        for number, mean in ledger.means.items():
            told.setdefault((number, tuple(mean.among)), {})[ledger.worker] = mean
    eps = max(ledger.eps for ledger in ledgers.values())
    for (number, among), each in told.items():
        whole = sum(mean.weight for mean in each.values()) or 1.0
        moved = [mean.weight / whole * mean.moved for mean in each.values()]
        off = largest_magnitude(np.sum(moved, axis=0))
        # a worker that has diverged meanwhile, or was left out, says nothing about the rounding
        sizes = [mean.size for mean in each.values() if mean.weight and np.isfinite(mean.size)]
        bound = SLACK * eps * max(sizes, default=np.inf) * (len(among) + 1)
        if len(each) == len(among) and not off <= bound:
            what = f"mean {number} over {len(among)} workers has changed the sum of their models"
            yield Finding(what, [*among], min(mean.s for mean in each.values()), off, bound)


def _count_updates(ledgers: Ledgers) -> int:
    """Count the updates in the ledgers. One that several workers have recorded counts once."""
    numbers: dict[tuple[int, int], set[int]] = {}
    for ledger in ledgers.values():
        for entry in ledger.updates:
            first = max(entry.first, entry.last - UPDATES)  # a damaged entry may claim any number
            known = numbers.setdefault((entry.root, entry.origin), set())
            known.update(range(first, entry.last + 1))
    return sum(map(len, numbers.values()))


def _check_updates(ledgers: Ledgers) -> Iterator[Finding]:
    """Check that each broadcast update changed the common model equally at all workers."""
    first_seen: dict[tuple[int, ...], tuple[int, Updates]] = {}
    for ledger in ledgers.values():
        for entry in ledger.updates:
            key = entry.root, entry.origin, entry.first, entry.last, entry.check
            worker, expected = first_seen.setdefault(key, (ledger.worker, entry))
            off = largest_magnitude(entry.added - expected.added)
            bound = SLACK * ledger.eps * entry.size
            if not off <= bound:
                what = (
                    f"updates {entry.first}–{entry.last} of worker {entry.origin} have changed the "
                    f"common model differently at workers {worker} and {ledger.worker}"
                )
                yield Finding(what, [worker, ledger.worker], entry.s, off, bound)


def _preserves_sum(mean: MeanEntry, closed: Ledgers) -> bool:
    """Return whether an averaging round is expected to preserve the sum of the models.

    It is if all its workers have recorded it in complete ledgers, with equal weights.
    """
    told = [ledger for ledger in closed.values() if mean.number in ledger.means]
    told = [ledger for ledger in told if ledger.means[mean.number].among == mean.among]
    alike = len({ledger.means[mean.number].weight for ledger in told}) == 1
    return alike and {ledger.worker for ledger in told} >= {*mean.among}


def _check_sum_of_states(ledgers: Ledgers, space: Sums, report: AuditReport) -> None:
    """Check that the sum of the workers' states equals their initial sum plus their local steps.

    Only workers with complete ledgers count, and the changes by other workers are subtracted.

    An error in the total is a finding only if nothing else explains it.
    """
    closed = {end: ledger for end, ledger in ledgers.items() if ledger.closed}
    excused = {each.exchange for each in report.one_sided}
    rows = space[space.any(1)]
    first = np.take_along_axis(rows, (rows != 0).argmax(1)[:, None], 1)
    combinations = rows / (np.sign(first) * np.abs(rows).sum(1, keepdims=True))
    total = np.zeros((len(rows), PROBES))
    for ledger in closed.values():
        outside = [
            recorded
            for key, recorded in ledger.chunks.items()
            if key.chunk in ledger.kept and (key in excused or not closed.keys() >= {*key.ends})
        ]
        lost = [each for each in ledger.means.values() if not _preserves_sum(each, closed)]
        moved = ledger.last.held - ledger.opened.held - ledger.steps
        moved -= ledger.checksum_change(outside)
        moved -= ledger.checksum_change(lost)
        total += combinations @ moved
        report.bound += ledger.bound
    slots = next(iter(ledgers.values())).opened.slots
    for row in combinations:  # such as "0.5 x + 0.5 x̃"
        terms = [(f"{c:.3g}", slot) for c, slot in zip(row, slots, strict=True) if c]
        name = " + ".join(slot if c == "1" else f"{c} {slot}" for c, slot in terms)
        name = name.replace("+ -", "− ")
        report.combinations += [name] if name not in report.combinations else []
    report.off = largest_magnitude(total)
    if not report.off <= report.bound and not report.findings and not report.gaps:
        what = "total: the workers' states are not the sum of their start and their local steps"
        end_s = max(ledger.last.s for ledger in closed.values())
        report.findings.append(Finding(what, report.closed, end_s, report.off, report.bound))
