"""Time real jobs alone, with decent and with its rivals. This needs root."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
from jobs import standings
from jobs.contest import STORED, Contest
from jobs.runs import DILOCOS, RIVALS, Frozen, Job, Run
from jobs.standings import NAMES, Figures

from decent.observe import style
from experiments.tools.reproduce import Progress
from experiments.tools.reproduce.provenance import KeptResults

TUNED = STORED.with_name("diloco.json")
COLOURS = {"default": style.VERMILION, "gossip": style.ORANGE}
LONGEST = 1.25
"""Bars are cut off at this multiple of the time alone."""


class Settings(Frozen):
    """The settings in run.toml."""

    keep: bool
    seeds: list[int]
    tuning_seed: int
    contenders: dict[str, list[str]]
    jobs: dict[str, Job]


def download_models(plan: Settings) -> None:
    from huggingface_hub import snapshot_download

    for job in plan.jobs.values():
        snapshot_download(job.model, allow_patterns=["*.json", "*.txt", "model.safetensors"])


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    plan = msgspec.convert(settings, Settings)
    download_models(plan)
    with TemporaryDirectory() as folder:
        keeps = plan.keep and STORED.parent.exists()  # an installed wheel has no results
        kept = KeptResults(STORED if keeps else Path(folder, STORED.name))
        return compare(plan, Contest(kept, plan.tuning_seed), progress)


def compare(plan: Settings, contest: Contest, progress: Progress) -> Figures:
    progress("one machine", 0)
    results_alone = contest.alone([*plan.jobs.values()], plan.seeds)
    fastest_mbps = max(map(int, plan.contenders))
    jobs = {}
    for done, (name, job) in enumerate(plan.jobs.items(), start=1):
        alone = standings.describe_alone(results_alone[job])
        links: dict[str, Figures] = {mbps: {} for mbps in plan.contenders}
        for mbps, contenders in plan.contenders.items():
            for contender in contenders:
                progress(f"{name}: {NAMES[contender]}, {mbps} Mbit/s", done / (len(plan.jobs) + 1))
                run = Run(job, contender, plan.seeds[0], int(mbps))
                if contender in DILOCOS:
                    run = with_tuned_diloco(run, name)
                links[mbps][contender] = _score(contest, run, alone, fastest_mbps)
        jobs[name] = {"alone": alone, "links": links}
    times = {
        mbps: max(job["links"][mbps]["default"]["time"] for job in jobs.values())
        for mbps in plan.contenders
    }
    return {
        "table": standings.make_table(jobs),
        "longest time": max(times.values()),
        "longest time by link": times,
        "jobs": jobs,
    }


def with_tuned_diloco(run: Run, job_name: str) -> Run:
    """Return the run with the outer rate and momentum that tune_diloco.py has stored."""
    rows = json.loads(TUNED.read_text())["rows"]
    [row] = [
        each for each in rows if (each["job"], each["form"]) == (job_name, NAMES[run.contender])
    ]
    return msgspec.structs.replace(run, outer_lr=row["outer rate"], outer_momentum=row["momentum"])


def _score(contest: Contest, run: Run, alone: Figures, fastest_mbps: int) -> Figures:
    if run.contender in RIVALS and run.mbps < fastest_mbps:
        result = contest.together(msgspec.structs.replace(run, mbps=fastest_mbps))
        return standings.score_on_slower_link(run.contender, result, alone, fastest_mbps, run.mbps)
    return standings.score(contest.together(run), alone)


def plot(figures: Figures, folder: Path) -> None:
    """Draw a panel for each job and link, and a bar for each contender."""
    jobs = figures["jobs"]
    links = [*next(iter(jobs.values()))["links"]]
    figure, _ = style.panels(len(jobs), len(links), width=3.4, height=2.2)
    cells = [(name, mbps) for mbps in links for name in jobs]
    for axes, (name, mbps) in zip(figure.axes, cells, strict=True):
        _draw_bars(axes, jobs[name]["alone"], jobs[name]["links"][mbps])
        axes.set_title(f"{name}, {int(mbps):,} Mbit/s", fontsize=9)
        axes.label_outer()
    figure.suptitle(
        "Time of the whole command on two machines, and held-out loss (lower is better)"
    )
    style.save(figure, folder / "jobs.svg")


def _draw_bars(axes: Any, alone: Figures, scores: Figures) -> None:
    rows = [("one machine", 1, "0.85", f"{min(alone['loss']):.2f} to {max(alone['loss']):.2f}")]
    for name, each in scores.items():
        rows.append((NAMES[name], each["time"], COLOURS.get(name, "0.7"), f"{each['loss']:.2f}"))
    for label, time, colour, loss in rows:
        bar = axes.barh(label, min(time, LONGEST), color=colour)
        axes.bar_label(bar, [f"{time:.2f}" + (" →" if time > LONGEST else "")], padding=2, size=9)
        axes.text(0.02, label, f"loss {loss}", va="center", size=8)
    axes.set(xlim=(0, 1.22 * LONGEST), xticks=[0, 0.5, 1])
    axes.invert_yaxis()
    axes.grid(visible=False)
