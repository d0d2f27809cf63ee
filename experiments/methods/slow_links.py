"""Compare the methods on uplinks of 0.03 bits, with a pretrained model, in virtual time.

    python experiments/methods/slow_links.py slow      four workers and all rivals, on three seeds
    python experiments/methods/slow_links.py tuned     gossip with a search for its own rate
    python experiments/methods/slow_links.py busy      both codes, if the processor sets the pace
    python experiments/methods/slow_links.py others    2 and 8 workers, and a longer training

Each part stores its rows in results/, and replaces its table in the README. An interrupted run
continues from runs/slow-links-so-far.jsonl.
"""

from __future__ import annotations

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
from methods.cells import Cell, PartLearner, Result, together  # noqa: E402
from methods.experiment import GOSSIP, Choice, Trainings, mean_of  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

from decent.worker.costs import Costs  # noqa: E402
from decent.worker.gossip.choice import RANK_WORK, SOONER  # noqa: E402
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
BERT_BITS = 0.017
"""of BERT-base behind 20 Mbit/s, at steps of 0.093 s"""
IN_SIGNS: dict[str, Any] = {"shapes": ()}
"""Gossip sends only signs if it does not know the matrices of the model."""
OWN: dict[str, tuple[list[str], dict[str, Any]]] = {
    "gossip": ([GOSSIP], {}),
    "gossip in signs": ([GOSSIP], IN_SIGNS),
    "all": ([], {}),
}
"""the settings and limits of decent's contenders, which get the best rate of one machine"""
RIVALS_CODE = [
    *(HERE / name for name in ("cells.py", "published.py")),
    *(HERE.parent / "worth" / name for name in ("problems.py", "rivals.py")),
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
            return Result(*self.once(together, *given, words, **limits))
        if contender == "Streaming DiLoCo":
            ending = int(options.pop("last_mean"))
            return Result(*self.once(published.streaming_with_both_ends, *given, **options)[ending])
        if contender == "alone":
            return super().result(contender, choice, seed)
        rival = published.sparse if contender == "SparseLoCo" else published.power_sgd
        return Result(*self.once(rival, *given, **options))

    def row(self, contender: str, seeds: Sequence[int]) -> Row:
        choice = self.tuned(contender if contender in self.searches else "alone")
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


def on_busy_processors() -> Iterator[Row]:
    """Compare the codes on a processor that is just fast enough for the rule to choose factors."""
    cell = replace(CELL, bits=BERT_BITS)
    trainings = trainings_of(cell)
    lr = cell.lr * trainings.tuned("alone")["rate"]
    values = PartLearner(cell, lr, 0).vector.size
    factors_s = 1 / BERT_BITS / (1.1 * SOONER) / (1 + RANK_WORK) / values
    slow = Costs(factors_s=factors_s, factor_bit_s=3 * factors_s)  # the ratio of a real core
    for code, limits in ("signs", IN_SIGNS), ("factors", {"costs": slow}):
        result = Result(*trainings.once(together, cell, lr, SEEDS[0], [GOSSIP], **limits))
        yield {
            "code": code,
            "loss": result.loss,
            "seconds": round(result.seconds),
            "of these, the end": round(result.end_s),
            "speed-up": f"{trainings.speedup(result, SEEDS[:1]):.2f}",
        }


def with_other_sizes() -> Iterator[Row]:
    for workers, steps in (2, CELL.steps), (8, CELL.steps), (4, 4 * CELL.steps):
        trainings = trainings_of(replace(CELL, workers=workers, steps=steps))
        for contender in "alone", "gossip":
            yield {"workers": workers, "steps": steps} | trainings.row(contender, SEEDS[:1])


def compare() -> Iterator[Row]:
    return (
        trainings_of(CELL).row(each, SEEDS) for each in dict.fromkeys(["alone", *OWN, *SEARCHES])
    )


def with_own_rate() -> Iterator[Row]:
    yield trainings_of(CELL, SEARCHES | {"gossip": {"rate": RATES}}).row("gossip", SEEDS)


PARTS: dict[str, Callable[[], Iterator[Row]]] = {
    "slow": compare,
    "tuned": with_own_rate,
    "busy": on_busy_processors,
    "others": with_other_sizes,
}


@click.command(help=__doc__.partition("\n")[0])
@click.argument("part", type=click.Choice([*PARTS]))
def main(part: str) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    store_rows(HERE, part, PARTS[part]())


if __name__ == "__main__":
    main()
