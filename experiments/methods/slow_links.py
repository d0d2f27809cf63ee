"""Compare the methods on uplinks of 0.03 bits, with a pretrained model, in virtual time.

    python experiments/methods/slow_links.py tuned     decent with four workers, on three seeds
    python experiments/methods/slow_links.py slow      the published methods, likewise
    python experiments/methods/slow_links.py eight     decent with eight workers, on one seed
    python experiments/methods/slow_links.py long      with four times the steps, on one seed

Each part stores its rows in results/, and replaces its table in the README. An interrupted run
continues from runs/slow-links-so-far.jsonl.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple, replace
from pathlib import Path
from statistics import stdev
from typing import Any

import click
import torch

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from methods import published  # noqa: E402
from methods.cells import Cell, Result, together  # noqa: E402
from methods.experiment import GOSSIP, Choice, Trainings, mean_of  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

from decent.worker.costs import WorkCosts  # noqa: E402
from experiments.tools.reproduce.provenance import (  # noqa: E402
    KeptResults,
    digest_code,
    digest_experiment,
)

CELL = Cell("wide", batch=8, lr=0.0012, workers=4, steps=240, bits=0.03, pieces=0)
SEEDS = 1, 2, 3
RATES = 0.25, 0.5, 1, 2, 4
Searches = dict[str, dict[str, Sequence[float]]]
SEARCHES: Searches = {
    "alone": {"rate": RATES},
    "Streaming DiLoCo": {"last_mean": (0, 1), "momentum": (0.0, 0.3, 0.6, 0.9), "rate": RATES},
    "SparseLoCo": {"outer": (0.125, 0.18, 0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0), "rate": RATES},
    "PowerSGD": {"rank": (1, 2, 4), "rate": RATES},
}
CORE = WorkCosts(3.8e-9, 72e-9, 1.9e-9, 1e-9, 3.5e-9, 35e-9)
"""as `bert_shapes.py` has printed them, rounded"""
BERT_VALUE_S, CELL_VALUE_S = 0.093 / 109e6, 1 / 7.09e6
"""the time of a step for each parameter"""
AT_BERTS_PACE = WorkCosts(*(each * CELL_VALUE_S / BERT_VALUE_S for each in CORE))
RING = [GOSSIP, "topology.name=ring"]
OWN: dict[str, tuple[list[str], dict[str, Any]]] = {
    "gossip": ([GOSSIP], {}),
    "all": ([], {}),
    "all without factors": ([], {"shapes": ()}),
    "gossip on a ring": (RING, {}),
    "gossip on a ring, with A²CiD²": ([*RING, "dynamics=a2cid2"], {}),
    "gossip on a ring, with a core four times as fast": (
        RING,
        {"costs": WorkCosts(*(each / 4 for each in AT_BERTS_PACE))},
    ),
}
"""the settings of decent's contenders, and their changes to the workers' limits"""
RIVALS_CODE = [
    *(HERE / name for name in ("cells.py", "published.py", "rivals.py")),
    HERE.parent / "problems.py",
]
"""what the rivals run, so that a change of decent's workers does not repeat their searches"""


class SlowTrainings(Trainings):
    def once(self, train: Callable[..., Any], cell: Cell, *arguments: Any, **options: Any) -> Any:
        code = self.code if train is together else digest_code(RIVALS_CODE)
        run = [train.__name__, *astuple(cell), *arguments, options]
        return self.kept.get(code, run, lambda: train(cell, *arguments, **options))

    def result(self, contender: str, choice: Choice, seed: int) -> Result:
        options = dict(choice)
        given = self.cell, self.cell.lr * options.pop("rate"), seed
        if contender in OWN:
            words, limits = OWN[contender]
            return Result(*self.once(together, *given, words, **{"costs": AT_BERTS_PACE} | limits))
        if contender == "Streaming DiLoCo":
            ending = int(options.pop("last_mean"))
            return Result(*self.once(published.streaming_with_both_ends, *given, **options)[ending])
        if contender == "alone":
            return super().result(contender, choice, seed)
        rival = published.sparse if contender == "SparseLoCo" else published.power_sgd
        return Result(*self.once(rival, *given, **options))

    def row(self, contender: str, seeds: Sequence[int]) -> Row:
        choice = self.tuned(contender)
        results = [self.result(contender, choice, seed) for seed in seeds]
        mean = mean_of(results)
        spread = f" ± {stdev(each.loss for each in results):.3f}" if len(seeds) > 1 else ""
        return {
            "method": contender,
            "loss": f"{mean.loss:.3f}{spread}",
            "seconds": round(mean.seconds),
            "of these, the end": round(mean.end_s) or "",
            "speed-up": f"{self.speedup(mean, seeds):.2f}",
            "chosen": ", ".join(f"{key} {value:g}" for key, value in choice.items()),
        }


def trainings_of(cell: Cell, searches: Searches = SEARCHES) -> SlowTrainings:
    kept = KeptResults("runs/slow-links-so-far.jsonl")
    return SlowTrainings(cell, kept, digest_experiment(HERE), searches)


def of_decent() -> Iterator[Row]:
    searches = SEARCHES | {each: {"rate": [1]} for each in OWN}
    return (trainings_of(CELL, searches).row(each, SEEDS) for each in ("alone", "gossip", "all"))


def of_published() -> Iterator[Row]:
    return (trainings_of(CELL).row(each, SEEDS) for each in SEARCHES)


def with_eight_workers() -> Iterator[Row]:
    for contender in OWN:
        searches: Searches = {"alone": {"rate": [2]}, contender: {"rate": [1]}}
        yield trainings_of(replace(CELL, workers=8), searches).row(contender, SEEDS[:1])


def with_more_steps() -> Iterator[Row]:
    for workers, gossip in (4, "gossip"), (8, "gossip on a ring"):
        searches: Searches = {"alone": {"rate": [2]}, gossip: {"rate": [1]}, "all": {"rate": [1]}}
        trainings = trainings_of(replace(CELL, workers=workers, steps=4 * CELL.steps), searches)
        for contender in searches:
            yield {"workers": workers} | trainings.row(contender, SEEDS[:1])


PARTS: dict[str, Callable[[], Iterator[Row]]] = {
    "tuned": of_decent,
    "slow": of_published,
    "eight": with_eight_workers,
    "long": with_more_steps,
}


@click.command(help=__doc__.partition("\n")[0])
@click.argument("part", type=click.Choice([*PARTS]))
def main(part: str) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    store_rows(HERE, part, PARTS[part]())


if __name__ == "__main__":
    main()
