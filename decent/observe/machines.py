"""Show the machines of a run: a table, their combined throughput, and who joins or leaves."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

import msgspec
from rich.table import Table

from decent.files.machines import ACTIVE, Machine, MembershipRecord
from decent.files.records import Summary
from decent.observe.formatting import ABSENT, format_value, make_table

STYLES = {"lost": "yellow", "silent": "yellow", "failed": "red", "removed": "dim"}
NEWS = {
    "left": "has left the run",
    "stopped": "was stopped by Ctrl-C or a signal",
    "failed": "has failed",
    "lost": "does not answer any more",
    "removed": "was removed from the run",
}
"""what is said when a machine gets into one of these states"""


def machines_of(summary: Summary) -> list[Machine]:
    """Return the machines in a summary; none if the run had only one."""
    found = msgspec.convert(summary.get("machines", []), list[Machine])
    return found if len(found) > 1 else []


def machines_table(machines: Sequence[Machine], width: int = 1000, rows: int = 1000) -> Table:
    """Return a table of the machines that fits in `width` columns, with at most `rows` machines."""
    work = _steps_to_samples(machines, [each.own_steps for each in machines])
    columns: dict[str, list[str]] = {
        "machine": [each.name + (" (this)" if each.here else "") for each in machines],
        "worker": [", ".join(map(str, each.workers)) for each in machines],
        "state": [each.state for each in machines],
        "step": [str(each.step) for each in machines],
        "steps/s": [format_value(each.steps_per_s, ".3g") for each in machines],
        "work": [f"{100 * each / sum(work):.0f} %" if any(work) else ABSENT for each in work],
        "loss": [format_value(each.loss, ".3f") for each in machines],
    }
    widths = [max(len(text) for text in (heading, *columns[heading])) for heading in columns]
    used = sum(widths) + 3 * len(widths)
    if any(each.arguments for each in machines) and width - used > len("arguments"):
        columns["arguments"] = [
            _truncate_left(shlex.join(each.arguments), width - used) for each in machines
        ]
    table = make_table(*columns)
    for column in table.columns:
        if column.header in ("state", "arguments"):
            column.justify = "left"
    for machine, cells in zip(machines[:rows], zip(*columns.values(), strict=True), strict=False):
        table.add_row(*cells, style=STYLES.get(machine.state, ""))
    if len(machines) > rows:
        table.add_row(f"… and {len(machines) - rows} more", style="dim")
    return table


def _truncate_left(text: str, length: int) -> str:
    """Shorten `text` to `length` by cutting its start, where machines' arguments are equal."""
    return text if len(text) <= length else f"…{text[1 - length :]}"


def _steps_to_samples(machines: Sequence[Machine], steps: Sequence[float]) -> list[float]:
    """Convert each machine's steps to samples; keep the steps if a batch size is unknown."""
    pairs = [*zip(machines, steps, strict=True)]
    if all(machine.batch_size for machine, count in pairs if count):
        return [count * machine.batch_size for machine, count in pairs]
    return [*steps]


def describe_total_work(machines: Sequence[Machine]) -> str:
    """Return how much more work all machines have done than this one; empty if none has helped."""
    ratio = _format_work_ratio(machines, [each.own_steps for each in machines])
    count = sum(bool(each.own_steps) for each in machines)
    return f"{count} machines have done {ratio} times the work of this one" if ratio else ""


def describe_present_work(machines: Sequence[Machine]) -> str:
    """Describe the current throughput of all machines relative to this one; empty if none helps."""
    training = [each for each in machines if each.state == "training" and each.steps_per_s]
    ratio = _format_work_ratio(training, [each.steps_per_s or 0.0 for each in training])
    return f"{len(training)} machines do {ratio} times the work of this one" if ratio else ""


def _format_work_ratio(machines: Sequence[Machine], steps: Sequence[float]) -> str:
    work = _steps_to_samples(machines, steps)
    own = sum(amount for each, amount in zip(machines, work, strict=True) if each.here)
    return f"{sum(work) / own:.1f}" if 0 < own < sum(work) else ""


class MembershipChanges:
    """Finds out which machines have joined or gone since the last call."""

    def __init__(self) -> None:
        self._is_there: dict[str, bool] = {}  # by id

    def __call__(self, members: Sequence[MembershipRecord]) -> Iterator[str]:
        """Yield a message for each machine that has come or gone since the last call."""
        for member in members:
            before = self._is_there.get(member.id)
            if member.here:
                continue
            if member.state in ACTIVE and not before:
                self._is_there[member.id] = True
                yield f"{member.label} {'takes part' if before is None else 'is back'}"
            elif member.state in NEWS and before:
                self._is_there[member.id] = False
                why = f": {member.why}" if member.why else ""
                yield f"{member.label}, at step {member.step}, {NEWS[member.state]}{why}"
