"""Compare networks, and ways to use eight machines. Each part writes its table to the README.

python experiments/ddm-images/parts.py [networks] [search] [machines] [pictures]
"""

import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import chain
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, stdev

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent))

from clothes_trials import Figures, Trial, folder_of, plan_budget, run_trial  # noqa: E402
from searches import descend  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

from decent.experts import open_pipeline  # noqa: E402
from decent.experts.folder.partition import open_partition  # noqa: E402
from decent.experts.model import settings  # noqa: E402
from decent.experts.training.side_by_side import draw_panels, panels_as_png  # noqa: E402

SEEDS = 0, 1, 2
DRAWN = 2000
DEFAULT = Trial(seed=100, lr=0.003, batch_size=16, samples=204_800, drawn=0, judge_epochs=3)
"""the tuned recipe of one machine, with the seed and the held-out images of a search"""
ISOLATED = replace(DEFAULT, samples=307_200, common_share=0.0, lr=0.006)
GOSSIP, ALONE = "common model by gossip", "one model"
CONTENDERS = {
    GOSSIP: replace(DEFAULT, gossip_rate=1.0),
    "isolated experts": ISOLATED,
    ALONE: replace(ISOLATED, model="dense_time", lr=0.003),
}
"""all with the same time"""
FACTORS = 0.5, 1.0, 2.0
RECIPES = {"transformers": "clothes", "U-Nets": "clothes-unet"}
NETWORKS = {
    "U-Net": ("unet", "{widths=[32,32,48]}", 24_000),
    "transformer, patches of 4": ("dit", "{patch=4,width=64,depth=2,expansion=2}", 30_000),
    "transformer, patches of 7": ("dit", "{patch=7,width=96,depth=2,expansion=2}", 50_000),
}
"""with their options, and as many samples as take about the same time"""


def tune_network(name: str) -> Row:
    network, options, samples = NETWORKS[name]
    keys = f"expert.network={network}", f"expert.options={options}"
    trial = replace(DEFAULT, model="dense", batch_size=32, samples=samples, overrides=keys)
    lr = descend(lambda lr: run_trial(replace(trial, lr=lr))["loss"], 0.012)
    result = run_trial(replace(trial, lr=lr, seed=SEEDS[0], drawn=DRAWN))
    return {
        "network": name,
        "samples": samples,
        "seconds": round(result["seconds"]),
        "learning rate": lr,
        "loss": result["loss"],
        "Fréchet distance": round(result["distance"], 1),
    }


def compare_networks() -> Iterator[Row]:
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        yield from pool.map(tune_network, NETWORKS)


def run_side_by_side(trials: Sequence[Trial]) -> dict[Trial, Figures]:
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        return dict(zip(trials, pool.map(run_trial, trials), strict=True))


def search_rates() -> Iterator[Row]:
    """Halve and double the learning rate of gossip, and that of one model."""
    grids = {
        GOSSIP: [replace(CONTENDERS[GOSSIP], gossip_rate=each) for each in FACTORS],
        ALONE: [replace(CONTENDERS[ALONE], lr=each * CONTENDERS[ALONE].lr) for each in FACTORS],
    }
    results = run_side_by_side([*chain(*grids.values())])
    for name, trials in grids.items():
        losses = {
            f"rate × {k:g}": results[each]["loss"] for k, each in zip(FACTORS, trials, strict=True)
        }
        yield {"validation loss": name, **losses}


def compare_on_eight_machines() -> Iterator[Row]:
    trials = {
        name: [replace(trial, seed=seed, drawn=DRAWN) for seed in SEEDS]
        for name, trial in CONTENDERS.items()
    }
    results = run_side_by_side([*chain(*trials.values())])
    default = plan_budget(DEFAULT)
    for name, own in trials.items():
        losses, distances = ([results[each][key] for each in own] for key in ("loss", "distance"))
        yield {
            "model": name,
            "loss": f"{mean(losses):.4f} ± {stdev(losses):.4f}",
            "Fréchet distance": f"{mean(distances):.1f} ± {stdev(distances):.1f}",
            "FLOPs": round(results[own[0]]["flops"] / default.flops, 2),
            "time": round(results[own[0]]["serial_flops"] / default.serial_flops, 2),
            "waits of the common phase, %": round(100 * results[own[0]].get("waits", 0)),
        }


def draw_pictures() -> Iterator[Row]:
    """Train both included recipes, and draw from the same noise."""
    trials = {}
    for title, recipe in RECIPES.items():
        table = settings.load(recipe).expert
        samples = 2 * DEFAULT.experts * table.steps * table.batch_size
        trials[title] = replace(
            DEFAULT,
            recipe=recipe,
            seed=0,
            drawn=DRAWN,
            lr=table.lr,
            batch_size=table.batch_size,
            samples=samples,
        )
    results = run_side_by_side([*trials.values()])
    panels = {}
    for title, trial in trials.items():
        pipeline = open_pipeline(folder_of(trial))
        names, panel = draw_panels(
            open_partition(folder_of(trial)), pipeline, {title: pipeline.ensemble()}
        )
        panels |= panel
        yield {
            "experts": title,
            "seconds of all networks": round(
                sum(each.seconds or 0 for each in pipeline.records.values())
            ),
            "loss": results[trial]["loss"],
            "Fréchet distance": round(results[trial]["distance"], 1),
        }
    (HERE / "results/pictures.png").write_bytes(panels_as_png(names, panels))


PARTS = {
    "networks": compare_networks,
    "search": search_rates,
    "machines": compare_on_eight_machines,
    "pictures": draw_pictures,
}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        store_rows(HERE, part, PARTS[part]())
