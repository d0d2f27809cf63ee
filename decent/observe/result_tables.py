"""Render the results of a run for the terminal: a row for each machine or worker, the gain, the
metrics of the models, warnings and faults. Also the list of tasks.

The table of workers fits the terminal: first the space between its columns shrinks, then the
columns in `OPTIONAL` are left out, in their order.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Literal

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from decent.config.averaging import METHODS, works_on_edges
from decent.files.records import IdealSummary, Summary, WorkerStatus, WorkerSummary
from decent.files.text_files import make_printable
from decent.inputs.credentials import hide_in_arguments
from decent.observe import machines, sites, sooner
from decent.observe.console import make_console
from decent.observe.formatting import (
    format_count,
    format_metric,
    format_share,
    format_value,
    status_table,
)
from decent.observe.method import describe_method, has_plain_view
from decent.observe.sites import has_metrics, held_out_table, metrics_table, sites_table
from decent.observe.summary import describe_faults, known_workers
from decent.observe.terminal.account import describe_account
from decent.runtime.shared.waiting import format_duration

Columns = dict[str, Callable[[WorkerSummary], str]]
"""heading → function that returns a worker's cell"""
MOST = 32
"""If there are more workers, only the first `FEW` are shown."""
FEW = 4
MAX_EDGES = 12
LONGER = {
    "steps\nshared": "steps that\nreached others",
    "started": "exchanges\nstarted",
    "skipped": "exchanges\nskipped",
    "MB\nrecv": "MB\nreceived",
}
"""clearer headings, for which a terminal has no room"""
OPTIONAL = (
    "MB\nrecv",
    "steps\nshared",
    "skipped",
    "models\nsent",
    "exchanges\nanswered",
    "MB\nsent",
)


def render_results(summary: Summary, width: int = 100) -> RenderableType:
    """Return the results of a finished run, for a terminal of this width."""
    summary = _with_printable_texts(summary)
    is_plain = has_plain_view(summary) and "virtual_s" not in summary
    parts = _overview(summary) if is_plain else _details(summary, width)
    limits = sooner.describe_limits(summary.get("limited_by", []))
    if describe_gain(summary):
        limits.append(sooner.OF_STEPS)
    if gain := [*filter(None, [Text(describe_gain(summary), "bold"), *map(Text, limits)])]:
        parts += ["", *gain]
    below: list[RenderableType] = []
    if has_metrics(summary):
        below.append(metrics_table(summary, width))
    if held_out := summary.get("held_out"):
        below.append(held_out_table(summary, held_out, width))
    if sites.site_metrics(summary):
        below.append(sites_table(summary))
    if ideal := summary.get("ideal"):
        below.append(describe_final_metrics(ideal))
    parts += [Padding(each, (1, 0, 0, 0)) for each in below]
    account = describe_account(summary)
    work = "" if is_plain else describe_work(summary)
    for line in account, work, describe_adapters(summary), describe_relayed(summary):
        if line:
            parts.append(Text(f"\n{line}", "dim"))
    if summary["interrupted"]:
        text = "the run was interrupted; the figures are those until then"
        if not summary["merged_among"]:
            text += ", and no models were merged"
        parts.append(Text(f"\n{text}", "yellow"))
    for heading, lines, style in (
        ("warning", summary["notices"], "yellow"),
        ("error", describe_faults(summary), "red"),
    ):
        if lines:
            parts.append(Text("\n" + "\n".join(f"{heading}: {line}" for line in lines), style))
    return Group(*parts)


def _overview(summary: Summary) -> list[RenderableType]:
    """Return the title, and a row for each machine; on a single one, for each worker."""
    shown = machines.machines_of(summary) or [
        machines.as_machine(each["name"], _last_status(each, summary["interrupted"]))
        for each in known_workers(summary)
    ]
    job = _describe_job(summary)
    if summary["averaging"] in METHODS:
        job += f" · {describe_method(summary)}"
    title = Text.assemble((job, "bold"), (f" · {describe_duration(summary)}", "dim"))
    return ["", title, "", machines.overview_table(shown, MOST)]


def _last_status(worker: WorkerSummary, is_interrupted: bool) -> WorkerStatus:
    state = "done"
    if not worker["alive"]:
        state = "failed"
    elif worker["ended"] == "left":
        state = "left"
    elif is_interrupted:
        state = "stopped"
    return {
        "state": state,
        "step": worker["steps"] or 0,
        "own_steps": worker.get("own_steps") or 0,
        "samples_trained": worker.get("samples_trained", 0),
        "loss": worker["loss"],
    }


def _details(summary: Summary, width: int) -> list[RenderableType]:
    """Return the method, a row for each worker with its exchanges, and a table of the machines."""
    workers = [*known_workers(summary), *summary.get("lost_machines", [])]
    parts: list[RenderableType] = [
        Text(headline(summary), style="bold"),
        Text(describe_duration(summary) + "\n", style="dim"),
        _widest_table_that_fits(workers, width, works_on_edges(summary["averaging"])),
    ]
    hidden = len(workers) - len(_shown_workers(workers))
    if hidden:
        parts.append(Text(f"… and {hidden:,} more, in summary.json", style="dim"))
    if all_machines := machines.machines_of(summary):
        parts += ["", machines.machines_table(all_machines, width, MOST)]
    return parts


def describe_gain(summary: Summary) -> str:
    """Describe the speed-up; empty if it was not measured."""
    all_machines = machines.machines_of(summary)
    here = sum(len(each.workers) for each in all_machines if each.here)
    workers = here or len(known_workers(summary))
    return sooner.describe_speedup(summary.get("sooner"), workers, summary["wall_s"])


def _with_printable_texts(value: Any) -> Any:
    """Return a nested value without terminal control characters in its strings.

    Some of a summary's strings come from other machines.
    """
    if isinstance(value, str):
        return "\n".join(map(make_printable, value.split("\n")))
    if isinstance(value, dict):
        return {_with_printable_texts(k): _with_printable_texts(v) for k, v in value.items()}
    return [*map(_with_printable_texts, value)] if isinstance(value, list) else value


def describe_work(summary: Summary) -> str:
    """Describe how many steps each worker computed itself, and how much of the data was seen."""
    shown = _shown_workers(known_workers(summary))
    made = [each.get("own_steps", each["steps"]) for each in shown]
    parts = []
    has_own_table = bool(machines.machines_of(summary))
    if made != [each["steps"] for each in shown] and not has_own_table:
        counts = ", ".join(str(each or 0) for each in made)
        parts.append(f"the steps that each worker has made itself were {counts}")
    seen = summary.get("data_seen")
    if seen is not None:
        parts.append(f"the run has trained on {100 * seen:.0f} % of the data")
    return "; ".join(parts)


def describe_adapters(summary: Summary) -> str:
    """Return how the adapters were merged; empty if there are none, or if it made no difference."""
    off = summary["buffers"].get("adapters", {}).get("factors_off", 0.0)
    if off < 0.01:
        return ""
    return (
        f"the merged adapter has the mean change of all; the mean of their factors would be "
        f"{off:.0%} off"
    )


def describe_relayed(summary: Summary) -> str:
    """Return which workers were connected through a relay; empty if none were.

    A machine with a forwarded port is its own relay, which is no detour.
    """
    names = {each["id"]: each["name"] for each in summary["workers"]}
    direct = {
        me for each in machines.machines_of(summary) if each.forwards_port for me in each.workers
    }
    edges = sorted(
        {
            (min(each["id"], peer), max(each["id"], peer))
            for each in summary["workers"]
            for peer in each.get("relayed", [])
            if direct.isdisjoint({each["id"], peer})
        }
    )
    if not edges:
        return ""
    shown = ", ".join(f"{names.get(i, i)}–{names.get(j, j)}" for i, j in edges[:MAX_EDGES])
    if len(edges) > MAX_EDGES:
        shown += f" and {len(edges) - MAX_EDGES} more"
    return f"connected through a relay: {shown}. --announce with a forwarded port avoids it"


def describe_final_metrics(ideal: IdealSummary) -> Text:
    """Describe the final counts and metrics of an ideal simulation (instant exchanges).

    For example: "at time 400: 400 gradients per worker, 1,600 exchanges, consensus 1.2e-09".
    """
    end = dict(ideal["last"])
    time = end.pop("time", 0.0)
    gradients = end.pop("gradients", 0.0)
    exchanges = end.pop("exchanges", 0.0)
    for cost in ("virtual_seconds", "bytes"):  # other lines have them
        end.pop(cost, None)
    measures = "".join(f", {name} {value:.3g}" for name, value in end.items() if value is not None)
    return Text(
        f"at time {time:.6g}: {gradients:.6g} gradients per worker, {exchanges:,.0f} exchanges"
        f"{measures}"
    )


def _describe_job(summary: Summary) -> str:
    """Return the script with its arguments, or the task."""
    if script := summary["script"]:
        return make_printable(" ".join([Path(script[0]).name, *hide_in_arguments(script[1:])]))
    return str(summary["task"])


def headline(summary: Summary) -> str:
    """Return what was trained, by how many workers, and with which method."""
    topology = summary["topology"]
    workers = format_count(topology["n"], "worker")
    what = _describe_job(summary)
    if len(known_workers(summary)) < topology["n"]:
        workers = f"up to {workers}"
    if summary["merge"] == "apart":
        return f"{what} · {workers}, not merged"
    if topology["n"] > 1:
        workers += f" (graph: {topology['name']})"
    if summary["schedule"] == "continuous":
        return f"{what} · {workers} · all-to-all averaging"
    how = f"{summary['dynamics']}, {summary['schedule']}"
    if summary["averaging"] in METHODS:
        how = describe_method(summary)
    text = f"{what} · {workers} · {how}"
    # Means do not follow the topology's rates, and gossip in one bit may stay far below them.
    if not works_on_edges(summary["averaging"]) or summary["codec"] == "sign":
        return text
    rate = topology["models_per_step"]
    if summary["method"] == "network":  # whose contacts may be skipped
        sent = sum(each["models_sent"] or 0 for each in summary["workers"])
        rate = sent / max(1, sum(each["steps"] or 0 for each in summary["workers"]))
    return f"{text} · {rate:.3g} models sent per step"


def describe_duration(summary: Summary) -> str:
    """Return how long the run took, and for a simulation also its virtual time."""
    wall = f"{format_value(summary['wall_s'], '.1f')} s"
    if (wall_s := summary["wall_s"] or 0.0) >= 100:
        wall = format_duration(wall_s)
    text = wall if summary["script"] else f"{summary['steps']} steps in {wall}"
    if summary["interrupted"]:
        text = f"interrupted after {wall}"
    if (ideal := summary.get("ideal")) is not None:
        text += f", {ideal['events']:,} events, {ideal['events_per_s']:,.0f} per second"
    if (virtual_s := summary.get("virtual_s")) is not None:
        text += f", {virtual_s:.1f} s of virtual time"
    return text


def _shown_workers(workers: list[WorkerSummary]) -> list[WorkerSummary]:
    """Return the workers that have a row in the terminal."""
    return workers if len(workers) <= MOST else workers[:FEW]


def _widest_table_that_fits(workers: list[WorkerSummary], width: int, in_pairs: bool) -> Table:
    shown = _shown_workers(workers)
    columns = _worker_columns(shown, in_pairs)
    unlimited = make_console(width=1000)
    metrics = [name for name in columns if name.startswith("local\n")]
    optional = [*metrics[:1:-1], *OPTIONAL, *metrics[1::-1]]  # another table has their means
    for left_out, gap in product(range(len(optional) + 1), (2, 1, 0)):
        kept = {name: cell for name, cell in columns.items() if name not in optional[:left_out]}
        table = _worker_table(shown, kept, gap)
        if unlimited.measure(table).maximum <= width:
            break
    return table


def full_table(workers: list[WorkerSummary], in_pairs: bool, has_loss: bool) -> Table:
    """Return a table with a row for each of these workers, and all columns of their method."""
    columns = _worker_columns(workers, in_pairs)
    if not has_loss:
        del columns["train\nloss"]
    return _worker_table(workers, {LONGER.get(name, name): cell for name, cell in columns.items()})


def _worker_table(workers: list[WorkerSummary], columns: Columns, gap: int = 2) -> Table:
    rows = [{heading: cell(each) for heading, cell in columns.items()} for each in workers]
    table = status_table(rows, ["" if each["alive"] else "red" for each in workers], gap=gap)
    for column in table.columns[:1]:
        column.justify = "right"
    return table


def _worker_columns(workers: list[WorkerSummary], in_pairs: bool) -> Columns:
    """Return the columns of the per-worker results table.

    Unless workers average `in_pairs`, the exchange columns are left out if there were no exchanges.
    """

    def exchanges(key: Literal["started", "answered", "means"], worker: WorkerSummary) -> str:
        counts = worker["exchanges"]
        return format_value(counts.get(key) if counts else None, ".0f")

    def megabytes(direction: Literal["sent", "received"], worker: WorkerSummary) -> str:
        nbytes = worker["bytes"][direction]
        return format_value(None if nbytes is None else nbytes / 1e6, ".1f")

    def measure(name: str, worker: WorkerSummary) -> str:
        return format_metric(name, worker["metrics"].get(name))

    def skipped(worker: WorkerSummary) -> str:
        counts = worker["exchanges"]
        return format_value(sum(counts["skipped"].values()) if counts else None, "d")

    metrics = dict.fromkeys(
        name
        for each in workers
        for name in each["metrics"]
        if name not in each.get("measured_at", {})
    )
    counts = [each["exchanges"] for each in workers if each["exchanges"]]
    columns: Columns = {
        "worker": lambda worker: str(worker["name"]),
        "steps": lambda worker: format_value(worker["steps"], "d"),
        "steps\nshared": lambda worker: format_share(worker.get("contribution")),
        "train\nloss": lambda worker: format_value(worker["loss"], ".3f"),
        "started": partial(exchanges, "started"),
        "exchanges\nanswered": partial(exchanges, "answered"),
        "means": partial(exchanges, "means"),
        "skipped": skipped,
        "models\nsent": lambda worker: format_value(worker["models_sent"], ".1f"),
        "MB\nsent": partial(megabytes, "sent"),
        "MB\nrecv": partial(megabytes, "received"),
        **{f"local\n{name}": partial(measure, name) for name in metrics},
    }
    if all(each.get("contribution") in (None, 1.0) for each in workers):
        del columns["steps\nshared"]
    if not any(each.get("means") for each in counts):
        del columns["means"]
    if not (in_pairs or any(each["started"] or each["answered"] for each in counts)):
        del columns["started"], columns["exchanges\nanswered"], columns["skipped"]
    elif any(k["started"] for k in counts) and not any(k["answered"] for k in counts):
        # In gossip, both ends start an exchange.
        del columns["exchanges\nanswered"]
        return {"exchanges" if name == "started" else name: cell for name, cell in columns.items()}
    return columns


def render_tasks(entries: Iterable[Any]) -> RenderableType:
    """Return the list of tasks: name, status, description, and options with their defaults."""
    return Group(*(line for entry in entries for line in _render_task(entry)))


def _render_task(entry: Any) -> Iterator[RenderableType]:
    colour = "green" if entry.status == "ready" else "yellow"
    options = ", ".join(f"{key} = {value!r}" for key, value in entry.options.items())
    yield Text.assemble((entry.name, "bold"), "  ", (entry.status, colour))
    yield Padding(Text(entry.description), (0, 0, 0, 2))
    yield Padding(Text(options, style="dim"), (0, 0, 1, 2))
