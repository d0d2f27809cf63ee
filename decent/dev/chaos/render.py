"""Render the result of a run under faults for the terminal: the faults, and the verdict."""

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.text import Text

from decent.observe.formatting import (
    ABSENT,
    format_count,
    format_value,
    make_label_table,
    make_table,
)
from decent.observe.method import AVERAGING

Result = Mapping[str, Any]
LABELS = {
    "completed": "exchanges completed",
    "abandoned": "exchanges abandoned",
    "repeated": "chunks requested again",
    "duplicates": "duplicate requests and replies",
    "damaged": "damaged models detected",
    "refused": "messages refused",
}
"""keys of `exchanges` in the result → their labels"""


def render_chaos_result(result: Result) -> RenderableType:
    """Return the result of a run under faults, for the terminal."""
    kinds = make_table("fault", "injected", "messages affected")
    for kind, counts in result["faults"]["kinds"].items():
        kinds.add_row(kind, str(counts["injected"]), format_value(counts["messages"], ","))
    setup = (
        f"{result['workers']} workers on {result['edges']} edges, "
        f"{AVERAGING[result['averaging']]}, {result['dynamics']}, codec {result['codec']}"
    )
    if result["shared_memory"]:
        setup += ", models in shared memory"
    setup += f" · seed {result['seed']} · {result['wall_s']:.1f} s"
    parts: list[RenderableType] = [
        Text(describe_verdict(result), "bold green" if result["ok"] else "bold red"),
        Text(setup, "dim"),
        Padding(kinds, (1, 0, 0, 0)),
        Padding(make_label_table(_statistics_rows(result)), (1, 0, 0, 0)),
    ]
    if result["notices"]:
        parts.append(Text("".join(f"\nwarning: {each}" for each in result["notices"]), "dim"))
    if result["findings"]:
        parts.append(Text("\n" + "\n".join(result["findings"]), "red"))
    return Group(*parts)


def describe_verdict(result: Result) -> str:
    """Return one line that says whether the run has survived."""
    faults = format_count(result["faults"]["injected"], "fault")
    if result["ok"]:
        return (
            f"passed with {faults}: the run did not hang, every change to its models is accounted "
            "for, and all survivors were merged"
        )
    return f"failed with {faults}, for {format_count(len(result['findings']), 'reason')}"


def _statistics_rows(result: Result) -> dict[str, str]:
    exchanges = result["exchanges"]
    audit = result["audit"]
    rows = {label: f"{exchanges[key]:,.0f}" for key, label in LABELS.items()}
    if result["means"] and not exchanges["started"]:
        rows = {label: rows[label] for label in (LABELS["damaged"], LABELS["refused"])}
    if result["means"]:
        rows = {"means completed": f"{result['means']:,}", **rows}
    rows["messages through the proxy"] = f"{result['messages']['passed']:,}"
    rows["workers killed"] = _format_workers(result["killed"])
    rows["restarts"] = f"{result['restarts']:,}"
    if audit is not None:
        outcome = "passed" if audit["balanced"] else "failed"
        if audit["chunks"]:
            one_sided = f"{audit['one_sided']:,} of {audit['chunks']:,}"
            rows["chunks mixed by one worker only"] = one_sided
        errors = f"off by {audit['off']:.2g}, rounding explains {audit['bound']:.2g}"
        rows["audit"] = f"{outcome}: {errors}"
    rows["workers merged"] = _format_workers(result["merged_among"])
    rows["loss of the merged model"] = format_value(result["loss"], ".4g")
    if result["undisturbed_loss"] is not None:
        rows["loss without faults"] = f"{result['undisturbed_loss']:.4g}"
    return rows


def _format_workers(workers: Sequence[int]) -> str:
    return ", ".join(map(str, workers)) or ABSENT
