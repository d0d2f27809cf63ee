"""Measure gossip on many unreliable machines: `python experiments/swarm PART`.

Each part prints its rows. One that has a table in the README replaces it, and its file in results/.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from stored_tables import Row, print_rows, store_rows  # noqa: E402

from decent.files.outputs import new_name  # noqa: E402

TABLES = ("returning", "joining", "slow", "failures")
CHECKS = ("growing", "outliving", "buckets", "forty", "soak", "traces", "large")


def measure(part: str, traces: Sequence[Path], home: Path) -> Iterator[Row]:
    if part == "growing":
        import growing

        yield from growing.grow_and_shrink(150, home)
    elif part == "returning":
        import returning

        yield from returning.compare_all(home)
    elif part == "outliving":
        import outliving

        yield from outliving.compare_all(home)
    elif part == "joining":
        import joining

        yield from joining.time_all(home)
    elif part == "buckets":
        import buckets

        yield from buckets.make_runs(home)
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
                        script, 8, slowdown, 150, 0.015, 256, home / f"{script}-{slowdown}"
                    )


@click.command(help=__doc__)
@click.argument("part", type=click.Choice(TABLES + CHECKS))
@click.argument("traces", nargs=-1, type=click.Path(exists=True, path_type=Path))
def main(part: str, traces: Sequence[Path]) -> None:
    if bool(traces) != (part == "traces"):
        raise click.UsageError("the part `traces` needs their files, and the others take none")
    rows = measure(part, traces, new_name(f"swarm-{part}").resolve())
    if part in TABLES:
        store_rows(HERE, part, rows)
    else:
        print_rows(rows)


if __name__ == "__main__":
    main()
