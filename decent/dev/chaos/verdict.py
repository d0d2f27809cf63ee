"""Decide whether a run has survived its faults.

It has if

- it did not hang, and no worker ended more often than faults explain,
- the survivors' ledgers are complete and balance (see `decent.observe.audit.balance`),
- both survivors of each edge have mixed the same chunks,
- all survivors were merged, into one model,
- the loss of that model is finite and, if there is a limit, near that of an undisturbed run.

A chunk that was in flight when a worker died may be mixed at the other end only; this is no error.
Neither is a worker whose restart came after the others had finished.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decent.dev.chaos.faults import DAMAGING, MAGNIFYING, RESTARTING, PlannedFault
from decent.dev.chaos.injector import FaultInjector
from decent.dev.chaos.render import LABELS
from decent.errors import InputError
from decent.observe import formatting
from decent.observe.audit.balance import AuditReport, audit
from decent.observe.audit.ledgers import read_entries
from decent.observe.traces import read_events
from decent.worker.ledger.entries import Balance, Entry, Opened

COUNTED = ("started", "answered", *LABELS)
"""the counters of workers that are summed up"""
NOT_FINITE = re.compile(r"not finite|\bis (nan|-?inf)\b")
"""in the error of a worker whose values have overflowed"""
TOO_LATE = re.compile(r"restarted too late|merged without")
"""in the error of a worker whose peers have finished while it was restarted"""
RESTART_S = 60.0
"""A worker that is left out later than this after its last end was not too late."""
End = Mapping[str, Any]
"""a fault or a restart in the outcome of a run"""


class LossLimit(NamedTuple):
    """The loss of a run without faults, and the relative deviation from it that is allowed."""

    undisturbed: float
    within: float


def judge_run(
    run: Path,
    workers: int,
    injector: FaultInjector,
    outcome: Mapping[str, Any],
    hang: str = "",
    limit: LossLimit | None = None,
) -> dict[str, Any]:
    """Decide whether a run has survived its injected faults, and return the content of chaos.json.

    That is `ok`, the problems as `findings`, and statistics. `hang` describes how the run hung, if
    it did.
    """
    restarts = [
        each for each in outcome.get("restarts", ()) if each["worker"] not in injector.killed
    ]
    deaths = [each for each in outcome.get("faults", ()) if each["worker"] not in injector.killed]
    unexplained = _unexplained_exits([*restarts, *deaths], injector.injected)
    lost = {each["worker"] for each in deaths if each not in unexplained}
    survivors = [worker for worker in range(workers) if worker not in {*injector.killed, *lost}]
    restarted = {each["worker"] for each in restarts}
    loss = outcome.get("merged", {}).get("loss")
    results = {each["id"]: each for each in outcome.get("results", ())}
    merged = {me: results.get(me, {}).get("merged_among") or [] for me in survivors}
    findings = [hang] if hang else []
    for each in unexplained:
        when = f"worker {each['worker']} ended after {each['at_s']:.1f} s"
        findings.append(f"{when}, but no fault had killed it: {each['what']}")
    report = None
    try:
        report = audit(_without_damaged_states(read_entries(run), injector.injected))
        findings += _audit_findings({*survivors}, restarted, report)
    except InputError:
        findings.append("there is no ledger")
    if not hang:
        findings += _merge_findings(merged)
        findings += _loss_findings(loss, limit)
    return {
        "ok": not findings,
        "findings": findings,
        "hang": bool(hang),
        **_fault_statistics(injector),
        "killed": sorted(injector.killed),
        "restarts": len(restarts),
        "survivors": survivors,
        "means": _count_averaging_rounds(run, workers),
        "loss": loss if loss is not None and math.isfinite(loss) else None,
        "undisturbed_loss": None if limit is None else limit.undisturbed,
        "exchanges": _exchange_statistics(results.values()),
        "audit": None if report is None else _audit_statistics(report),
        "merged_among": next(iter(merged.values()), []),
    }


# findings


def _unexplained_exits(ends: Iterable[End], injected: Sequence[PlannedFault]) -> list[End]:
    """Return the worker exits that no injected fault explains. A fault explains at most one.

    A huge update explains only an end because of values that are not finite. A restart that came
    too late is no further end.
    """
    certain = Counter(fault.worker for fault in injected if fault.kind in RESTARTING)
    possible = Counter(fault.worker for fault in injected if fault.kind in MAGNIFYING)
    ended_s: dict[int, float] = {}
    unexplained = []
    for end in ends:
        worker = end["worker"]
        restarting = end["at_s"] < ended_s.get(worker, -math.inf) + RESTART_S
        if restarting and TOO_LATE.search(end["what"]):
            continue
        ended_s[worker] = end["at_s"]
        if possible[worker] and NOT_FINITE.search(end["what"]):
            possible[worker] -= 1
        elif certain[worker]:
            certain[worker] -= 1
        else:
            unexplained.append(end)
    return unexplained


def _without_damaged_states(
    entries: Mapping[int, list[Entry]], injected: Sequence[PlannedFault]
) -> dict[int, list[Entry]]:
    """Return the workers' audit logs without the parts that an injected fault made non-finite.

    Such a ledger ends like that of a killed worker. The same state at another worker is a finding.
    """
    kept = dict(entries)
    for worker in {fault.worker for fault in injected if fault.kind in DAMAGING}:
        kept[worker] = []
        finite = True
        for entry in entries[worker]:
            if isinstance(entry, Opened):
                finite = True
            elif isinstance(entry, Balance) and not np.isfinite(entry.held).all():
                finite = False
            if finite:
                kept[worker].append(entry)
    return kept


def _audit_findings(survivors: set[int], restarted: set[int], report: AuditReport) -> Iterator[str]:
    """Yield the audit's errors, and half-applied exchanges or incomplete logs of survivors."""
    for finding in report.findings:
        yield finding.what
    for chunk in report.one_sided:
        if survivors - restarted >= {*chunk.exchange.edge}:
            yield f"{chunk.exchange}: mixed at one end only, but both survived: {chunk.why}"
    for worker in sorted(survivors & {*report.incomplete}):
        yield f"worker {worker} survived, but its ledger is incomplete"


def _merge_findings(merged: Mapping[int, Sequence[int]]) -> Iterator[str]:
    """Yield an error for each surviving worker whose merged model lacks another survivor.

    `merged` has for each survivor the workers whose models are in its merged model.
    """
    if not merged:
        yield "no worker has survived"
    for worker, among in merged.items():
        missing = sorted({*merged} - {*among})
        if missing:
            without = formatting.format_workers(missing)
            yield f"the merged model of worker {worker} is without {without}"
    if len({tuple(among) for among in merged.values()}) > 1:
        yield f"the survivors have different merged models, of these workers: {merged}"


def _loss_findings(loss: float | None, limit: LossLimit | None) -> Iterator[str]:
    if loss is None:
        if limit is not None:
            yield "the loss of the merged model is unknown"
    elif not math.isfinite(loss):
        yield f"the loss of the merged model is {loss}"
    elif limit and abs(loss - limit.undisturbed) > limit.within * abs(limit.undisturbed):
        yield (
            f"the loss of the merged model, {loss:.4g}, is not within {100 * limit.within:g} % of "
            f"that of an undisturbed run, {limit.undisturbed:.4g}"
        )


# figures


def _fault_statistics(injector: FaultInjector) -> dict[str, Any]:
    """Count the injected faults by kind, and the messages that the proxy has forwarded."""
    injected = Counter(fault.kind for fault in injector.injected)
    links = injector.network.links.values()
    affected = sum((link.affected for link in links), Counter[str]())
    kinds = {
        kind: {"injected": injected[kind], "messages": affected.get(kind)}
        for kind in sorted(injected)
    }
    return {
        "faults": {
            "injected": len(injector.injected),
            "missed": len(injector.missed),
            "kinds": kinds,
        },
        "messages": {
            "passed": sum(link.passed for link in links),
            "dropped": sum(link.dropped for link in links),
        },
    }


def _count_averaging_rounds(run: Path, workers: int) -> int:
    """Count the completed global averages from traces, since counters reset on a restart."""
    events = (event for worker in range(workers) for event in read_events(run, worker))
    return len({event.number for event in events if event.event == "mean"})


def _exchange_statistics(results: Iterable[Mapping[str, Any]]) -> dict[str, float]:
    """Sum the exchange counters of all workers that have a result."""
    stats = [each.get("stats") or {} for each in results]
    return {name: round(sum(each.get(name, 0) for each in stats), 3) for name in COUNTED}


def _audit_statistics(report: AuditReport) -> dict[str, Any]:
    return {
        "balanced": report.balanced,
        "off": report.off,
        "bound": report.bound,
        "exchanges": sum(edge.exchanges for edge in report.edges),
        "chunks": sum(edge.chunks for edge in report.edges),
        "one_sided": len(report.one_sided),
        "incomplete": report.incomplete,
    }
