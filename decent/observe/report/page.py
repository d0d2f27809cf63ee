"""Make the page of a report: one HTML file without scripts, which needs no other files."""

from collections.abc import Iterator, Sequence
from html import escape

from decent.config.averaging import works_on_edges
from decent.errors import InputError
from decent.files.records import Summary
from decent.files.run_folder import RunFolder
from decent.observe import sooner
from decent.observe.audit.render import audit_run, summarise
from decent.observe.formatting import (
    format_count,
    format_metric,
    format_value,
    format_workers,
    make_table,
)
from decent.observe.live import describe_statuses
from decent.observe.report import machines, markup, measures, times
from decent.observe.report.measures import Plot
from decent.observe.report.previews import render_previews
from decent.observe.report.runs import ReportedRun, duration_s
from decent.observe.result_tables import (
    describe_duration,
    describe_final_metrics,
    full_table,
    headline,
)
from decent.observe.sites import (
    has_metrics,
    held_out_table,
    metrics_table,
    site_metrics,
    sites_table,
)
from decent.observe.summary import describe_faults, known_workers
from decent.system import shell

FEW = 12
"""A table with more rows is closed at first; a sentence names no more workers."""
MOST = 256
"""the most rows of a table"""
IN_HEADLINE = 3
"""the most metrics in the first line"""
AUDITED = 16 << 20
"""the most bytes of a run folder for which the report includes the audit"""


def render_report(runs: Sequence[ReportedRun]) -> str:
    """Return the report on one run, or on several next to each other."""
    if len(runs) == 1:
        [run] = runs
        previews = render_previews(run.configuration)
        first = _first_plots(run)
        plots = _plots_section(runs, without=first)
        audit, is_alarming = _audit_paragraph(run)
        body = [*_single_run_sections(run, first), previews, plots, _configuration_section(run)]
        body.insert(1 if is_alarming else -1, audit)
        return markup.html_document(f"Run {run.name}", "".join(body))
    body = [*_compare_runs(runs), _plots_section(runs)]
    for run in runs:
        audit, is_alarming = _audit_paragraph(run, f"{run.name}: ")
        body.insert(len(runs) if is_alarming else len(body), audit)
        body.append(_configuration_section(run, f"{run.name} · "))
    return markup.html_document(f"{len(runs)} runs", "".join(body))


def describe_outcome(run: ReportedRun) -> str:
    """Return one or two sentences that say how the run ended."""
    summary = run.summary
    if not summary:
        state = describe_statuses(run.status) if run.status else "no worker has reported yet"
        if run.is_running:
            return f"Still running: {state}"
        return f"Stopped without a summary: {state}"
    text = _describe_merged_workers(summary)
    if summary["interrupted"]:
        text = f"Interrupted. {text}"
    faults = describe_faults(summary)
    if faults:
        what = faults[0] if len(faults) == 1 else format_count(len(faults), "fault")
        text += f". {what[:1].upper()}{what[1:]}"
    return f"{text}."


def _describe_merged_workers(summary: Summary) -> str:
    n = len(known_workers(summary))
    among = summary["merged_among"]
    if summary["merge"] == "apart":
        return f"{format_count(n, 'worker')}, not merged"
    if not among:
        return "There is no merged model"
    if n == 1:
        return "One model, of one worker"
    if len(among) == n and len(summary.get("machines", [])) > n:
        return f"{n} workers were merged into one model"
    if len(among) == n:
        return f"All {n} workers were merged into one model"
    if len(among) <= FEW:
        return f"Of {n} workers, only {format_workers(among)} were merged into one model"
    return f"Only {len(among)} of {n} workers were merged into one model"


def _outcome_paragraph(run: ReportedRun, name: str = "") -> str:
    """Return the outcome and the quality. Success has no colour, because the model may be bad."""
    colour = ""
    if not run.summary:
        colour = "yellow"
    elif run.summary["faults"]:
        colour = "red"
    text = name + describe_outcome(run)
    if metrics := [*run.merged_metrics.items()][:IN_HEADLINE]:
        figures = ", ".join(f"{key} {format_metric(key, value)}" for key, value in metrics)
        text += f" Result: {figures}.".replace(" %", "\N{NO-BREAK SPACE}%")
    elif run.summary and run.summary["script"] and run.summary["merged_among"]:
        text += " The quality is not known: call model.eval() and decent.log(accuracy=…)."
    return markup.html_paragraph(text, f"verdict {colour}")


def _uses_continuous_averaging(run: ReportedRun) -> bool:
    return run.summary is not None and run.summary["schedule"] == "continuous"


def _plot_training_loss(runs: Sequence[ReportedRun]) -> Plot | None:
    return machines.plot_losses(runs) or measures.plot_over_steps(runs, measures.LOSS)


def _first_plots(run: ReportedRun) -> list[Plot]:
    """Return the plots for the top of the report: of the default, or if workers came or went."""
    members = machines.plot_members(run)
    if not (members or _uses_continuous_averaging(run)):
        return []
    loss = _plot_training_loss([run])
    return [each for each in (members, loss, machines.plot_visits([run])) if each is not None]


def _single_run_sections(run: ReportedRun, first_plots: Sequence[Plot]) -> Iterator[str]:
    """Yield the results of a single run: its outcome, warnings, and tables."""
    yield _outcome_paragraph(run)
    summary = run.summary
    if not summary:
        yield machines.machines_section(run)
        return
    yield markup.html_paragraph(headline(summary))
    yield markup.html_paragraph(describe_duration(summary), "dim")
    here = sum(len(each.workers) for each in run.machines if each.here) or len(run.workers)
    if speed := sooner.describe_speedup(summary.get("sooner"), here, summary["wall_s"]):
        yield markup.html_paragraph(f"{speed[:1].upper()}{speed[1:]}.", "bold")
    yield machines.machines_section(run)
    if first_plots:
        yield markup.html_plots(first_plots)
    faults = describe_faults(summary)
    if len(faults) > 1:  # a single one is in the outcome
        for fault in faults:
            yield markup.html_paragraph(fault, "red")
    for warning in summary["notices"]:
        yield markup.html_paragraph(f"Warning: {warning}", "yellow")
    if summary["how_to_merge"]:
        yield markup.html_paragraph(summary["how_to_merge"], "yellow")
    if has_metrics(summary):
        yield markup.html_table(metrics_table(summary))
    if held_out := summary.get("held_out"):
        yield markup.html_table(held_out_table(summary, held_out))
    if site_metrics(summary):
        yield markup.html_table(sites_table(summary))
    if ideal := summary.get("ideal"):
        yield markup.html_paragraph(describe_final_metrics(ideal).plain)
        return
    members = known_workers(summary)
    title = "Each worker"
    if len(members) > MOST:
        title += f" (the first {MOST})"
    in_pairs = works_on_edges(summary["averaging"])
    table = markup.html_table(full_table(members[:MOST], in_pairs, has_loss=not run.machines))
    yield markup.html_folding_section(title, table, len(members) <= FEW)


def _compare_runs(runs: Sequence[ReportedRun]) -> Iterator[str]:
    """Yield the outcome of each of several runs, and a table with a row for each."""
    names = list(dict.fromkeys(name for run in runs for name in run.merged_metrics))
    clocks = sorted({run.clock for run in runs})
    seconds = [f"{clock} seconds" for clock in clocks]
    table = make_table("run", "workers", "steps", *seconds, "MB sent", *names)
    for run in runs:
        steps = None
        took_s: list[float | None] = [None] * len(clocks)
        if run.summary is not None:
            steps = run.summary["steps"] or max(each["steps"] or 0 for each in run.workers)
            took_s = [duration_s(run.summary, clock) for clock in clocks]
        sent = [each["bytes"]["sent"] or 0 for each in run.workers]
        table.add_row(
            run.name,
            str(len(run.workers) or len(run.timelines)),
            format_value(steps, ","),
            *(format_value(each, ".1f") for each in took_s),
            format_value(sum(sent) / 1e6 if any(sent) else None, ".1f"),
            *(format_metric(name, run.merged_metrics.get(name)) for name in names),
        )
        yield _outcome_paragraph(run, f"{run.name}: ")
    yield markup.html_table(table)


def _plots_section(runs: Sequence[ReportedRun], without: Sequence[Plot] = ()) -> str:
    """Return the plots for which these runs have data, the most important first."""
    clocks = sorted({run.clock for run in runs})  # each has plots of its own
    drawings = [
        machines.plot_visits(runs),
        _plot_training_loss(runs),
        measures.plot_results(runs),
        *(measures.plot_over_steps(runs, each) for each in measures.logged_metrics(runs)),
        *(measures.plot_over_steps(runs, each) for each in measures.OVER_STEPS),
        None if _uses_continuous_averaging(runs[0]) else times.plot_traffic(runs),
        *(times.plot_time_use(runs, clock) for clock in clocks),
        *(times.plot_exchanges(runs, clock) for clock in clocks),
        times.plot_events(runs),
    ]
    shown = {each.title for each in without}
    return markup.html_plots(each for each in drawings if each and each.title not in shown)


def _configuration_section(run: ReportedRun, name: str = "") -> str:
    """Return the section with the versions and the configuration of the run, closed at first."""
    versions = ""
    if run.summary:
        known = {"decent": run.summary["decent"], **run.summary.get("environment", {})}
        text = " · ".join(f"{key} {value}" for key, value in known.items())
        versions = markup.html_paragraph(text, "dim")
    title = f"{name}Configuration and versions"
    return markup.html_folding_section(title, f"{versions}<pre>{escape(run.configuration)}</pre>\n")


def _audit_paragraph(run: ReportedRun, name: str = "") -> tuple[str, bool]:
    """Return a paragraph with the result of the audit, or with the command if it may take long.

    It is empty if the run has no ledger. Also return whether the audit has failed.
    """
    if not any(worker.ledger.exists() for worker in RunFolder(run.folder).existing_workers()):
        return "", False
    command = f"decent report {shell.quote(str(run.folder))} --audit"
    size = sum(path.stat().st_size for path in run.folder.rglob("*") if path.is_file())
    if not run.summary or size > AUDITED:
        text = f"To check that every change to the models is accounted for, run: {command}"
        return markup.html_paragraph(name + text, "dim"), False
    try:
        report = audit_run(run.folder)
    except InputError as error:
        return markup.html_paragraph(f"{name}The audit is not possible: {error}", "yellow"), True
    models = "the models of this machine" if run.machines else "the models"
    if not report.balanced:
        text = f"Not every change to {models} is accounted for ({summarise(report)})."
        return markup.html_paragraph(f"{name}{text} For details, run: {command}", "red"), True
    passed = f"audit passed: {format_count(len(report.known), 'worker')}"
    details = "; ".join([passed, *report.unchecked])  # `--audit` has the edges and the sums
    text = f"{name}Every change to {models} is accounted for ({details})."
    return markup.html_paragraph(text, "dim"), False
