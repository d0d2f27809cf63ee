"""Audit a run folder, and render the result: as one line, as a table, or as a dictionary."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from decent.files.run_folder import RunFolder
from decent.observe.audit.balance import AuditReport, EdgeBalance, audit
from decent.observe.audit.files import check_files
from decent.observe.audit.ledgers import SkippedCheck, build_ledgers, read_entries
from decent.observe.formatting import format_count, format_workers, make_table
from decent.observe.summary import without_non_finite

MOST = 12
"""the most edges and findings that are shown, unless all are wanted"""


def audit_run(run: Path) -> AuditReport:
    """Audit the ledgers and the other files in a run folder.

    Raises InputError if there is no ledger, and DamagedFile for a file that cannot be read.
    """
    entries = read_entries(run)
    elsewhere = [me for me in entries if RunFolder(run).ran_elsewhere(me)]
    report = audit({me: own for me, own in entries.items() if me not in elsewhere}, elsewhere)
    took_part = [me for me in elsewhere if RunFolder(run).worker(me).result.exists()]
    if took_part:
        report.unchecked.append(f"not checked: {format_workers(took_part)}, on other machines")
    for each in check_files(run, build_ledgers(entries)):
        if isinstance(each, SkippedCheck):
            report.unchecked.append(each)
        else:
            report.findings.append(each)
    return report


def summarise(report: AuditReport) -> str:
    """Return one line that says whether the run passed, with the main figures."""
    word = "passed" if report.balanced else "failed"
    exchanges = sum(edge.exchanges for edge in report.edges)
    traffic = f"{format_count(exchanges, 'exchange')} on {format_count(len(report.edges), 'edge')}"
    if report.updates and not report.edges:
        traffic = format_count(report.updates, "compressed update")
    parts = [
        f"audit {word}: {format_count(len(report.known), 'worker')}, "
        f"{format_count(report.steps, 'local step')}, {traffic}"
    ]
    if report.combinations:
        sums = " and ".join(f"Σ({each})" for each in report.combinations)
        parts.append(f"{sums} off by {report.off:.2g}, rounding explains {report.bound:.2g}")
    if report.one_sided:
        chunks = format_count(len(report.one_sided), "chunk")
        parts.append(f"{chunks} mixed by one worker only, as allowed")
    if report.gaps:
        workers = format_workers(report.gaps)
        parts.append(f"entries are missing at {workers}, which could not write them")
    if report.incomplete:
        parts.append(f"incomplete ledgers of {format_workers(report.incomplete)}")
    parts += report.unchecked
    return "; ".join(parts)


def render_details(report: AuditReport, everything: bool = False) -> RenderableType:
    """Return the findings, the chunks that only one worker mixed, and the edges, worst first."""
    most = None if everything else MOST
    parts: list[RenderableType] = []
    for each in report.findings[:most]:
        text = each.what
        if each.bound:
            at = f"at {each.s:.6g} s, " if each.exchange is not None else ""
            text += f" ({at}off by {each.off:.3g}, rounding explains {each.bound:.2g})"
        parts.append(Text(text, "red"))
    hidden = len(report.findings) - len(parts)
    if hidden > 0:
        parts.append(Text(f"… and {hidden:,} more", "dim"))
    reasons: dict[tuple[tuple[int, int], str], list[float]] = {}
    for chunk in report.one_sided:
        reasons.setdefault((chunk.exchange.edge, chunk.why), []).append(chunk.moved)
    for ((i, j), why), moved in reasons.items():
        chunks = format_count(len(moved), "chunk")
        line = f"edge {i}–{j}: {chunks} mixed by one worker only (up to {max(moved):.3g}): {why}"
        parts.append(Text(line, "yellow"))
    if report.edges:
        parts.append(Padding(_edge_table(report.edges, most), (1 if parts else 0, 0, 0, 0)))
    return Group(*parts)


def _edge_table(edges: list[EdgeBalance], most: int | None) -> Table:
    table = make_table(
        "edge",
        "exchanges",
        "chunks",
        "mixed by\none only",
        "largest\ndifference",
        "ends\ndisagree by",
        "rounding\nexplains",
    )
    for edge in edges[:most]:
        numbers = (f"{each:.2g}" for each in (edge.largest, edge.off, edge.bound))
        counts = (f"{each:,}" for each in (edge.exchanges, edge.chunks, edge.one_sided))
        style = "" if edge.off <= edge.bound else "red"
        table.add_row("–".join(map(str, edge.workers)), *counts, *numbers, style=style)
    if len(edges) > len(table.rows):
        table.add_row("…", f"{len(edges) - len(table.rows)} more", style="dim")
    return table


def audit_as_dict(report: AuditReport) -> dict[str, Any]:
    """Return the report as `decent report --audit --json` prints it."""
    known: dict[str, Any] = asdict(report)
    known |= {"balanced": report.balanced, "incomplete": report.incomplete}
    for each in known["findings"] + known["one_sided"]:
        each["exchange"] = each["exchange"] and each["exchange"]._asdict()
    found: dict[str, Any] = without_non_finite(known)
    return found
