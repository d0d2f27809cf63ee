"""Show the machines of a run: a table, their combined throughput, and who joins or leaves."""

import shlex
from collections.abc import Iterator, Sequence
from typing import cast

import msgspec
from rich.progress_bar import ProgressBar
from rich.table import Table

from decent.files.machines import ACTIVE, Machine, MembershipRecord, State
from decent.files.records import Summary, WorkerStatus
from decent.observe.formatting import ABSENT, Row, format_metric, format_value, status_table

STYLES = {"lost": "yellow", "silent": "yellow", "failed": "red", "removed": "dim"}
WORKER_STATES = {"dead": "failed", "leaving": "training", "keeping": "stopped", "kept": "stopped"}
"""the states of a worker that have another name for a machine"""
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


def as_machine(name: str, status: WorkerStatus) -> Machine:
    """Let a worker stand for a machine, in the table of a run on a single one."""
    state = status.get("state", "starting")
    steps = status.get("own_steps", 0)
    size, extra = divmod(status.get("samples_trained", 0), steps or 1)
    return Machine(
        name=name,
        state=cast(State, WORKER_STATES.get(state, state)),
        step=status.get("step") or 0,
        own_steps=steps,
        batch_size=size,
        extra_samples=extra,
        loss=status.get("loss"),
    )


def overview_table(machines: Sequence[Machine], rows: int, planned: int = 0) -> Table:
    """Return the one table of a default run. If the steps are `planned`, it has progress bars."""
    noun = "machine" if any(each.here for each in machines) else "worker"
    shown = [*zip(machines, _work_shares(machines), strict=True)]
    if len(shown) > rows:
        shown.sort(key=lambda each: (not each[0].here, each[0].state not in ACTIVE))
    styles = [STYLES.get(each.state, "") for each, _ in shown]
    cells: list[Row] = [
        {
            noun: _name_in_table(each),
            "state": each.state,
            "": ProgressBar(planned, each.step, 12, complete_style=style or "cyan")
            if planned
            else "",
            "step": f"{each.step}/{planned}" if planned else str(each.step),
            "work": work,
            "train loss": format_metric("loss", each.loss),
        }
        for (each, work), style in zip(shown, styles, strict=True)
    ]
    table = status_table(cells[:rows], styles, len(cells) - rows, gap=1)
    for column in table.columns[:1]:
        column.max_width = 24
    return table


def machines_table(machines: Sequence[Machine], width: int = 1000, rows: int = 1000) -> Table:
    """Return a table of the machines that fits in `width` columns, with at most `rows` machines."""
    columns: dict[str, list[str]] = {
        "machine": [_name_in_table(each) for each in machines],
        "worker": [", ".join(map(str, each.workers)) for each in machines],
        "state": [each.state for each in machines],
        "step": [str(each.step) for each in machines],
        "steps/s": [format_value(each.steps_per_s, ".3g") for each in machines],
        "work": _work_shares(machines),
        "loss": [format_value(each.loss, ".3f") for each in machines],
    }
    widths = [max(len(text) for text in (heading, *columns[heading])) for heading in columns]
    used = sum(widths) + 3 * len(widths)
    if any(each.arguments for each in machines) and width - used > len("arguments"):
        columns["arguments"] = [
            _truncate_left(shlex.join(each.arguments), width - used) for each in machines
        ]
    cells = [dict(zip(columns, each, strict=True)) for each in zip(*columns.values(), strict=True)]
    styles = [STYLES.get(each.state, "") for each in machines]
    return status_table(cells[:rows], styles, len(cells) - rows)


def _name_in_table(machine: Machine) -> str:
    return f"{machine.name} (this)" if machine.here else machine.name


def _total_work(machines: Sequence[Machine]) -> list[float]:
    """Return the samples that each machine has trained on; its steps if a batch size is unknown."""
    steps = [each.own_steps + each.extra_samples / (each.batch_size or 1) for each in machines]
    pairs = [*zip(machines, steps, strict=True)]
    if all(machine.batch_size for machine, count in pairs if count):
        return [count * machine.batch_size for machine, count in pairs]
    return steps


def _work_shares(machines: Sequence[Machine]) -> list[str]:
    work = _total_work(machines)
    return [f"{100 * each / sum(work):.0f} %" if sum(work) else ABSENT for each in work]


def _truncate_left(text: str, length: int) -> str:
    """Shorten `text` to `length` by cutting its start, where machines' arguments are equal."""
    return text if len(text) <= length else f"…{text[1 - length :]}"


class MembershipChanges:
    """Finds out which machines have joined or gone since the last call."""

    def __init__(self) -> None:
        self._is_there: dict[str, bool] = {}  # by id

    def __call__(self, members: Sequence[MembershipRecord]) -> Iterator[str]:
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
