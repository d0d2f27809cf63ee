"""Compare the estimate of `decent plan` for a run over slow links with the run."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import emulated
import plots

from decent import config as configs
from decent.observe import style
from decent.plan.forecast import forecast
from decent.topology import Link, family, recommended_rate
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    rows: list[Figures] = []
    with TemporaryDirectory() as home:
        for k, mbps in enumerate(settings["mbps"]):
            progress(f"{mbps} Mbit/s", k / len(settings["mbps"]))
            ring = family("ring", settings["workers"])
            link = Link(settings["latency_s"], 1e6 * mbps)
            ring = replace(ring, links=(link,) * len(ring.edges))
            rate = recommended_rate(ring, 75 * settings["hidden"] + 10, settings["step_s"])
            folder = Path(home) / str(mbps)
            given = emulated.make_configuration(ring.with_models_per_worker(rate), folder, settings)
            planned = forecast(configs.load(None, emulated.as_overrides(given)), ring)
            real = emulated.run(ring, folder / "real", given)
            rows.append({
                "link, Mbit/s": mbps, "models per step": rate,
                "an exchange, s": real["exchange"],
                "planned": planned["edges"][0]["exchange_s"],
                "the run, s": real["run"],
                "planned, with its merge": planned["run_s"] + planned["merge_s"],
            })  # fmt: skip
    pairs = {
        "exchange": ("an exchange, s", "planned"),
        "run": ("the run, s", "planned, with its merge"),
    }
    off = {key: max(abs(row[b] / row[a] - 1) for row in rows) for key, (a, b) in pairs.items()}
    return {"table": rows, "off": off}


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for key in [*figures["table"][0]][2:]:
        x, y = ([row[name] for row in figures["table"]] for name in ("link, Mbit/s", key))
        plots.line(axes, x, y, key)
    plots.finish(axes, x="link, Mbit/s", y="seconds", log="xy")
    style.save(figure, folder / "seconds.svg")
