"""Measure sites with different data: `python experiments/sites PART [CONTENDER]...`.

Each contender's results replace its file in results/PART/, and the README's tables are written
again. Without a contender, only the tables are written.
"""

import sys
from collections.abc import Sequence
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from sites import grid, labs, pretrained
from sites.page import PARTS, README, with_tables
from sites.records import store

from decent.files.outputs import new_name
from experiments.tools.reproduce.provenance import describe_commit


@click.command(help=__doc__)
@click.argument("part", type=click.Choice(list(PARTS)))
@click.argument("contenders", nargs=-1)
@click.option(
    "--flower",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The Python of an environment with flwr and torch.",
)
@click.option("--jobs", type=click.IntRange(1), default=2, help="Processes for the grid.  [2]")
def main(part: str, contenders: Sequence[str], flower: Path | None, jobs: int) -> None:
    known = PARTS[part].CONTENDERS
    if not set(contenders) <= set(known):
        raise click.UsageError(f"the contenders of {part} are {', '.join(known)}")
    if part == "labs" and set(contenders) & set(labs.FLOWER) and flower is None:
        raise click.UsageError("Flower's strategies need --flower")

    for contender in contenders:
        commit = describe_commit()
        if part == "grid":
            rows = grid.measure(contender, jobs)
        else:
            home = new_name(f"sites-{part}-{contender}").resolve()
            if part == "labs":
                rows = list(labs.measure(contender, home, flower and flower.absolute()))
            else:
                rows = list(pretrained.measure(contender, home))
            click.echo(f"{contender}, in {home}:\n" + "\n".join(map(str, rows)))
        store(part, contender, commit, rows)
    README.write_text(with_tables(README.read_text()))


if __name__ == "__main__":
    main()
