"""Compare ways to guide an ensemble: whether the router is given the class, and how the halves with
and without the class are combined.

With weights w_k and the scale s, Σ_k w_k·[u_k(∅) + s·(u_k(c) − u_k(∅))] is linear in both
halves. So if both halves have the same weights, guiding each expert equals guiding their sum.
The weights are

    not told           p(k | x, t) for both halves each guided        p(k | x, t, c) for both halves
    combined           its own posterior for each half, over the experts that the half with the
    class
                       has selected
    combined, apart    the same, but each half selects experts
"""

from __future__ import annotations

from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import flows
import stacked
from torch import Tensor

from decent.dev.reproduce import Progress, style
from decent.experts.folder.store import Pipeline
from decent.experts.model.ensemble import Ensemble, Guided
from decent.experts.model.flow import Model

Figures = dict[str, Any]
DENSE = "dense"
BLIND, EACH, COMBINED, APART = WAYS = "not told", "each guided", "combined", "combined, apart"
SAME = {(EACH, "top_k:1"), (APART, "full")}
"""cases that give the same as `COMBINED`"""
DISTANCE, RIGHT = "Fréchet distance, {:g}", "right class, {:g}"


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    runs, evaluator, rates = stacked.run_seeds(settings, _measure_seed, progress)
    fields = flows.summarise_seeds(runs)
    shown = ["loss", *(key.format(s) for key in (DISTANCE, RIGHT) for s in settings["guidance"])]
    curves = {way: fields[f"{way}, {settings['curve']}"] for way in WAYS} | {DENSE: fields[DENSE]}
    return {
        "accuracy": evaluator.accuracy, "floor": evaluator.floor, "rates": rates,
        "guidance": settings["guidance"], "curve": settings["curve"],
        "curves": {name: [[row[key.format(s)]["mean"] for key in (RIGHT, DISTANCE)]
                          for s in settings["scales"]] for name, row in curves.items()},
        "fields": {name.replace(".", "_"): row for name, row in fields.items()},
        "table": [{"router, strategy": name, **{key: row[key] for key in shown}}
                  for name, row in fields.items()],
    }  # fmt: skip


def _measure_seed(
    settings: Figures, trained: flows.Contenders, evaluator: flows.Evaluator, progress: Progress
) -> dict[str, flows.Row]:
    dense = flows.make_ensemble(trained[DENSE], "full")
    pipeline = trained["experts"]
    own = [each for each in product(settings["strategies"], WAYS) if each[::-1] not in SAME]

    @cache
    def draw(way: str, strategy: str, scale: float) -> flows.Samples:
        if way == DENSE:
            model, guidance = dense, scale
        else:
            model, guidance = make_model(pipeline, way, strategy, scale)
        return evaluator.draw(model, settings["steps"], guidance=guidance)

    def row(way: str, strategy: str = "") -> flows.Row:
        every = settings["scales" if strategy in ("", settings["curve"]) else "guidance"]
        ways = {s: COMBINED if s == 1 and way in (EACH, APART) else way for s in every}
        found = {s: draw(ways[s], strategy, s) for s in every}
        return {DISTANCE.format(s): each.frechet for s, each in found.items()} | {
            RIGHT.format(s): each.right_class for s, each in found.items()
        }

    progress("samples of dense", flows.TRAINING_SHARE)
    rows = {DENSE: {"loss": evaluator.paired(dense).mean().item(), **row(DENSE)}}
    for i, (strategy, way) in enumerate(own):
        progress(
            f"{way}, {strategy}", flows.TRAINING_SHARE + (1 - flows.TRAINING_SHARE) * i / len(own)
        )
        loss = None
        if way in (BLIND, COMBINED):
            loss = evaluator.paired(make_model(pipeline, way, strategy, 1.0)[0]).mean().item()
        rows[f"{way}, {strategy}"] = {"loss": loss, **row(way, strategy)}
    return rows


def make_model(pipeline: Pipeline, way: str, strategy: str, scale: float) -> tuple[Model, float]:
    """Return the ensemble, and the guidance scale for the sampler: 1 if the experts are guided."""
    experts, router, pi = pipeline.experts, pipeline.router, pipeline.pi
    assert router is not None

    def blind(x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        logits: Tensor = router(x, t, None)
        return logits

    if way == BLIND:
        return Ensemble(experts, blind, pi, strategy), scale
    if way == EACH:
        return Ensemble([Guided(expert, scale) for expert in experts], router, pi, strategy), 1.0
    whole = Ensemble(experts, router, pi, strategy)
    return whole if way == COMBINED else lambda *asked: whole(*asked), scale


def plot(figures: Figures, folder: Path) -> None:
    figure, (left, right) = style.panels(2, width=5.0, height=3.6)
    rows = {row["router, strategy"]: row[DISTANCE.format(1)]["mean"] for row in figures["table"]}
    for way in (BLIND, COMBINED):
        own = {name.removeprefix(f"{way}, "): value for name, value in rows.items()
               if name.startswith(way) and not name.startswith(APART)}  # fmt: skip
        style.line(left, list(own), list(own.values()), {COMBINED: "told"}.get(way, way))
    left.axhline(rows[DENSE], color=style.GREY, linestyle="--", label=DENSE)
    left.set_ylim(bottom=0)
    style.finish(left, x="", y="Fréchet distance", title="without guidance")
    for name, curve in figures["curves"].items():
        style.line(right, *zip(*curve, strict=True), name)
    title = f"guided, {figures['curve']}"
    style.finish(right, x="share in the right class", y="Fréchet distance", title=title)
    style.save(figure, folder / "guidance.svg")
