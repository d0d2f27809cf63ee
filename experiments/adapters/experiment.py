"""Fine-tune one language model on the texts of four people, who exchange adapters or do not."""

from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import merges
import plots
import runs
import texts
from small_language_model import make_base

from decent.model.devices import torch_threads
from decent.observe import style
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
APART = "merged once"
TOGETHER = "merged after exchanges"
CEILING = "one machine, all texts"


def measure(settings: Figures, progress: Progress) -> Figures:
    with TemporaryDirectory() as name:
        home = Path(name)
        texts.write_texts(home / "texts", settings["characters"])
        base = dict(settings["base"])
        steps = base["steps"]

        def show(step: int, loss: float) -> None:
            progress(f"training the base, loss {loss:.2f}", step / steps)

        known = texts.base_texts(base.pop("characters"))
        with torch_threads(1):  # two are slower if the machine does anything else
            make_base(home / "base", known, **base, progress=show)
        common = {"task.model": str(home / "base"), "task.data": str(home / "texts")}
        found = merges.tune_and_run(
            settings | {"common": settings["common"] | common}, progress, runs.run
        )

    apart = found[APART][1]
    rows = {
        "the base": [each["base"] for each in apart],
        "each worker alone": [fmean(each["alone"]) for each in apart],
        "merged once, mean of factors": [each["factors"] for each in apart],
        **{name: [each["loss"] for each in results] for name, (_, results) in found.items()},
        f"{TOGETHER}, mean of factors": [each["factors"] for each in found[TOGETHER][1]],
    }
    means = {name: fmean(losses) for name, losses in rows.items()}
    gap = means["the base"] - means[CEILING]
    sent = {name: fmean(each["sent"] for each in results) for name, (_, results) in found.items()}
    return {
        "table": [
            {
                "adapter": name,
                "nats per token": merges.format_estimate(losses, 3),
                "gap closed": f"{(means['the base'] - means[name]) / gap:.0%}",
                "adapters sent": round(sent.get(name.partition(", mean")[0], 0), 1),
            }
            for name, losses in rows.items()
        ],
        "losses": rows,
        "closed": {name: (means["the base"] - means[name]) / gap for name in found},
        "sent": sent,
    }


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for place, losses in enumerate(figures["losses"].values()):
        axes.plot(losses, [place] * len(losses), "o", color=style.CYCLE[place % len(style.CYCLE)])
    axes.set_yticks(range(len(figures["losses"])), list(figures["losses"]))
    axes.invert_yaxis()
    plots.finish(axes, x="nats per token, on everyone's held-out texts", y="", legend=False)
    style.save(figure, folder / "loss.svg")
