"""Measure gossip on many unreliable machines: `python experiments/swarm PART`.

Each part stores its rows in results/, and replaces its table in the README.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from decent.dev.reproduce.provenance import describe_commit  # noqa: E402
from decent.files.outputs import new_name  # noqa: E402

Row = dict[str, Any]
PARTS = "growing", "slow", "forty", "soak", "failures", "traces", "large"


def measure(part: str, traces: Sequence[Path], home: Path) -> Iterator[Row]:
    if part == "growing":
        import growing

        yield from growing.grow_and_shrink(150, home)
    elif part == "large":
        import large

        yield from map(large.lose_many, (10, 100, 1000))
    elif part in ("failures", "traces"):
        import virtual

        yield from virtual.replay(traces) if traces else virtual.fail_regularly()
    else:
        import real

        if part == "soak":
            yield real.soak(20, home)
        elif part == "forty":
            yield real.with_slow_worker("unchanged", 40, 4, 50, 0.1, 640, home)
        else:
            for script in real.SCRIPTS:
                for slowdown in (4, 100):
                    yield real.with_slow_worker(
                        script, 8, slowdown, 200, 0.01, 256, home / f"{script}-{slowdown}"
                    )


def as_table(rows: Sequence[Row]) -> str:
    """Return the rows in Markdown."""
    names = [*dict.fromkeys(name for row in rows for name in row)]
    cells = [[row.get(name, "") for name in names] for row in rows]
    texts = [
        [f"{each:.4g}" if isinstance(each, float) else str(each) for each in row] for row in cells
    ]
    return "\n".join(f"| {' | '.join(row)} |" for row in [names, ["--:"] * len(names), *texts])


@click.command(help=__doc__)
@click.argument("part", type=click.Choice(PARTS))
@click.argument("traces", nargs=-1, type=click.Path(exists=True, path_type=Path))
def main(part: str, traces: Sequence[Path]) -> None:
    if bool(traces) != (part == "traces"):
        raise click.UsageError("the part `traces` needs their files, and the others take none")
    commit = describe_commit()
    rows = []
    for row in measure(part, traces, new_name(f"swarm-{part}").resolve()):
        click.echo(row)
        rows.append(row)
    (HERE / "results").mkdir(exist_ok=True)
    (HERE / "results" / f"{part}.json").write_text(
        json.dumps({"commit": commit, "rows": rows}, indent=1) + "\n"
    )
    show_results()


def show_results() -> None:
    """Put the stored results of all parts into the README."""
    text = (HERE / "README.md").read_text()
    for file in (HERE / "results").glob("*.json"):
        stored = json.loads(file.read_text())
        table = f"\n\n{as_table(stored['rows'])}\n\nMeasured at commit {stored['commit']}.\n\n"
        text = re.sub(rf"(?<=<!-- {file.stem} -->).*?(?=<!-- /)", table, text, flags=re.S)
    (HERE / "README.md").write_text(text)


if __name__ == "__main__":
    main()
