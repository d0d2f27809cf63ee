"""Store the rows of a measurement, and show them in its experiment's README."""

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import click

from experiments.tools.reproduce.provenance import describe_commit

Row = dict[str, Any]


def print_rows(measured: Iterable[Row]) -> list[Row]:
    """Print each row as it is measured, and return them all."""
    rows = []
    for row in measured:
        click.echo(row)
        rows.append(row)
    return rows


def store_rows(folder: Path, part: str, measured: Iterable[Row]) -> None:
    """Print each row as it is measured, and then store and show them all."""
    commit = describe_commit()
    rows = print_rows(measured)
    (folder / "results").mkdir(exist_ok=True)
    text = json.dumps({"commit": commit, "rows": rows}, indent=1)
    (folder / "results" / f"{part}.json").write_text(text + "\n")
    show_rows(folder, part)


def show_rows(folder: Path, part: str) -> None:
    """Put the stored rows between the comments that have the name of their `part`."""
    stored = json.loads((folder / "results" / f"{part}.json").read_text())
    table = f"\n\n{as_table(stored['rows'])}\n\nMeasured at commit {stored['commit']}.\n\n"
    page = folder / "README.md"
    page.write_text(
        re.sub(rf"(?s)(?<=<!-- {part} -->).*?(?=<!-- /)", table, page.read_text(), count=1)
    )


def as_table(rows: Sequence[Row]) -> str:
    """Return the rows in Markdown."""
    names = [*dict.fromkeys(name for row in rows for name in row)]
    cells = [[row.get(name, "") for name in names] for row in rows]
    texts = [
        [f"{each:.4g}" if isinstance(each, float) else str(each) for each in row] for row in cells
    ]
    return "\n".join(f"| {' | '.join(row)} |" for row in [names, ["--:"] * len(names), *texts])
