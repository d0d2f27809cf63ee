"""Write the tables from the stored runs, into results/ and the README."""

import json
import re
from collections.abc import Iterator

from experiments.rivals.contenders import (
    CONTENDERS,
    HOSTS,
    SEARCH_SEED,
    STEP_S,
    STEPS,
    UPLINKS_MBPS,
)
from experiments.rivals.contest import Contest
from experiments.rivals.records import HERE, Outcome, Records, Run
from experiments.stored_tables import Row, as_table

README = HERE / "README.md"
TABLE = HERE / "results" / "table.json"


class NotMeasured(Exception):
    """A run that a row needs is not stored."""


def contest_of(records: Records) -> Contest:
    """Return a contest that makes no runs."""

    def outcome_of(run: Run) -> Outcome:
        record = records.latest(run)
        if record is None:
            raise NotMeasured(run)
        return record.outcome

    return Contest(outcome_of)


def reported_rows(records: Records) -> Iterator[Row]:
    """Yield a row for each seed, uplink and contender, even if it has not been measured."""
    contest = contest_of(records)
    for seed in sorted({each.run.seed for each in records.all()} - {SEARCH_SEED}):
        for mbps in UPLINKS_MBPS:
            for name, contender in CONTENDERS.items():
                row: Row = {"seed": seed, "Mbit/s": mbps, "contender": contender.title}
                try:
                    yield row | figures(records, contest, name, mbps, seed)
                except NotMeasured:
                    yield row | {"loss": "not measured"}


def figures(records: Records, contest: Contest, name: str, mbps: float, seed: int) -> Row:
    if name == "alone":
        loss = contest.losses_alone(seed)[STEPS]
        return {"loss": f"{loss:.3f}", "speed-up": "1.00", "seconds": round(STEPS * HOSTS * STEP_S)}
    record = records.latest(contest.reported_run(name, mbps, seed))
    if record is None:
        raise NotMeasured(name)
    outcome = record.outcome
    return {
        "loss": f"{outcome.loss:.3f}",
        "speed-up": f"{contest.speedup(outcome.loss, outcome.seconds, seed):.2f}",
        "seconds": round(outcome.seconds),
        "end, s": outcome.end_s,
        "MB sent": round(outcome.sent_mb),
        "one model": "yes" if outcome.models == 1 else "no",
        "commit": record.commit,
    }


def search_rows(records: Records) -> Iterator[Row]:
    """Yield a row for each of the settings that were tried. The chosen ones are bold."""
    contest = contest_of(records)
    for name, contender in CONTENDERS.items():
        if name != "alone" and not contender.is_decent:
            yield from trial_rows(contest, name, title=name)
    yield from trial_rows(contest, "torchft", title="torchft, as if in 8 bits", compression=4)


def trial_rows(contest: Contest, name: str, title: str, compression: int = 1) -> list[Row]:
    """Return a rival's rows. A faster link stands for a `compression` that cannot run here."""
    rows: dict[str, Row] = {}
    for mbps in UPLINKS_MBPS:
        try:
            trials = contest.search(name, compression * mbps)
        except NotMeasured:
            continue
        best = max(trials, key=lambda each: each.speedup)
        for trial in trials:
            settings = ", ".join(f"{key} {value}" for key, value in trial.settings.items())
            row = rows.setdefault(settings, {"contender": title, "settings": settings})
            cell = f"{trial.speedup:.2f} ({trial.loss:.3f}, {trial.seconds:.0f} s)"
            row[f"{mbps:g} Mbit/s"] = f"**{cell}**" if trial is best else cell
    return list(rows.values())


def with_tables(page: str, records: Records) -> str:
    """Return the page with each table between the comments that have its name."""
    for name, rows in {"table": reported_rows(records), "search": search_rows(records)}.items():
        table = f"\n\n{as_table(list(rows))}\n\n"
        page = re.sub(rf"(?s)(?<=<!-- {name} -->).*?(?=<!-- /)", table, page, count=1)
    return page


def write(records: Records) -> str:
    """Write the tables, and return the reported one in Markdown."""
    rows = list(reported_rows(records))
    lines = ",\n".join(f" {json.dumps(row)}" for row in rows)
    TABLE.write_text(f'{{"rows": [\n{lines}\n]}}\n')
    README.write_text(with_tables(README.read_text(), records))
    return as_table(rows)
