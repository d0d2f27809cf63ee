"""Train a large model over slow links: how much do the workers compute, and how accurate is the
simulator?

Four hosts in a ring are network namespaces of this machine, which needs root. They share its cores,
so a step also waits for `step_s`. The rate of exchanges is the one that `decent topology show`
recommends for the link. Utilisation is relative to workers that never exchange, whose steps also
give the simulator the time of a step.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import emulated

from decent import config as configs
from decent.dev.reproduce import Progress, style
from decent.simulation import simulate
from decent.topology import Link, exchange_s, family, recommended_rate

Figures = dict[str, Any]


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    parameters = 75 * settings["hidden"] + 10
    rows: list[Figures] = []
    lone_step_s = 0.0
    with TemporaryDirectory() as home:
        for k, mbps in enumerate([None, *settings["mbps"]]):
            name = f"{mbps} Mbit/s" if mbps else "no exchange"
            progress(name, k / (1 + len(settings["mbps"])))
            link = Link(settings["latency_s"], 1e6 * (mbps or max(settings["mbps"])))
            ring = family("ring", settings["workers"])
            ring = replace(ring, links=(link,) * len(ring.edges))
            rate = recommended_rate(ring, parameters, settings["step_s"])
            folder = Path(home) / f"{mbps}"
            given = emulated.make_configuration(ring.with_models_per_worker(rate), folder, settings)
            if mbps is None:
                given["schedule"] = "never"
            real = emulated.run(ring, folder / "real", given)
            if mbps is None:
                lone_step_s = real["step"]
                continue
            given |= {
                "task.step_s": 0,
                "simulation.step_s": lone_step_s,
                "simulation.step_jitter": 0,
            }
            progress(f"{name}, simulated", (k + 0.8) / (1 + len(settings["mbps"])))
            out = folder / "simulated"
            simulate(configs.load(None, emulated.as_overrides(given)), out)
            simulated = emulated.measure_run([out] * ring.n)
            rows.append({
                "link, Mbit/s": mbps, "an exchange, s": exchange_s(link, parameters),
                "models per step": rate, "utilisation": lone_step_s / real["step"],
                **{f"{key}, {unit}": real[key] for key, unit in UNITS.items()},
                **{f"{key}, simulated": simulated[key] for key in UNITS},
            })  # fmt: skip
    return {
        "table": rows, "least": min(row["utilisation"] for row in rows),
        "off": {key: max(abs(row[f"{key}, simulated"] / row[f"{key}, {unit}"] - 1) for row in rows)
                for key, unit in UNITS.items()},
    }  # fmt: skip


UNITS = {"run": "s", "distance": "‖·‖"}
"""measures that are simulated → their units"""


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for key in ("run, s", "run, simulated"):
        x, y = ([row[name] for row in figures["table"]] for name in ("link, Mbit/s", key))
        style.line(axes, x, y, key)
    style.finish(axes, x="link, Mbit/s", y="seconds to the merged model", log="x")
    style.save(figure, folder / "seconds.svg")
