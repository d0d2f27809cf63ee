"""Render diffusion experts for the terminal: how the data is divided, what is trained, and how good
the router and the ensemble are."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from decent.experts.model.records import BASELINES, SINGLE_MODELS
from decent.files.text_files import make_printable
from decent.observe.formatting import ABSENT, format_value, make_table

WIDTH = 24
"""characters of the longest bar"""
Entry = Mapping[str, Any]
"""a module's name, network, steps, loss, seconds, multiply_adds and digest"""


def render_clusters(manifest: Mapping[str, Any]) -> RenderableType:
    """Render a bar chart of each expert's fraction of the data, and a line about their balance.

    exp H(π), with the entropy H, is the number of parts of equal size that would be as hard to tell
    apart.
    """
    sizes = manifest["sizes"]
    pi = manifest["pi"]
    table = make_table("expert", "samples", "π", "")
    table.columns[-1].justify = "left"
    for k, (size, share) in enumerate(zip(sizes, pi, strict=True)):
        bar = "█" * max(1, round(WIDTH * share / max(pi)))
        table.add_row(str(k), f"{size:,}", f"{share:.4f}", bar)
    effective = math.exp(-sum(p * math.log(p) for p in pi if p > 0))
    text = (
        f"largest part {max(pi) * len(pi):.2f} × the mean, smallest {min(pi) * len(pi):.2f} ×; "
        f"effective number of parts {effective:.2f} of {len(pi)}"
    )
    if manifest["held_out"]:
        text += f"; {manifest['held_out']:,} samples held out"
    return Group(table, Text(f"\n{text}"))


def describe_classes(k: int, shares: Mapping[str, float], limit: int = 10) -> str:
    """Say which `shares` of the classes expert `k` holds. Only the first `limit` are named."""
    parts = [f"{name} ({max(1, int(100 * share))}%)" for name, share in shares.items()]
    if len(parts) > limit:
        parts[limit:] = [f"and {len(parts) - limit} more"]
    return make_printable(f"expert {k} holds the classes {', '.join(parts)}")


def ensemble(manifest: Mapping[str, Any]) -> RenderableType:
    """Render an ensemble as two tables: its cluster sizes, and its networks."""
    return Group(render_clusters(manifest), "", render_modules(manifest["modules"]))


def render_modules(entries: Sequence[Entry]) -> RenderableType:
    """Render a table of networks with their architecture, steps, loss, time and cost."""
    table = make_table("module", "network", "steps", "loss", "seconds", "multiply-adds", "digest")
    for entry in entries:
        if entry["digest"] is None:
            table.add_row(entry["name"], "not trained", *[ABSENT] * 5, style="yellow")
            continue
        forms = {"steps": ",", "loss": ".4f", "seconds": ".0f", "multiply_adds": ","}
        figures = (format_value(entry.get(key), form) for key, form in forms.items())
        table.add_row(entry["name"], entry["network"], *figures, entry["digest"][:12])
    return table


def render_calibration(report: Mapping[str, Any]) -> RenderableType:
    """Return a router's cross-entropy, accuracy and entropy at each noise level, and whether it
    predicts π from pure noise."""
    table = make_table("t", "cross-entropy", "entropy", "accuracy")
    for row in report["rows"]:
        table.add_row(
            f"{row['low']:.1f} – {row['high']:.1f}",
            f"{row['cross_entropy']:.3f}",
            f"{row['entropy']:.3f}",
            f"{row['accuracy']:.1%}",
        )
    samples = "held-out samples" if report["held_out"] else "training samples, as none are held out"
    units = f"entropies in nats; the entropy of π is {report['entropy_of_pi']:.3f}"
    error = report["prior_error"]
    tolerance = report["tolerance"]
    text = (
        f"At t = 1 the mean prediction differs from π by {error:.3f} (total variation, tolerance "
        f"{tolerance})."
    )
    if error > tolerance:
        text += (
            " This is too much: in settings.toml, set more steps under [router], and times = "
            '"uniform". Then train it again, with --again.'
        )
    colour = "yellow" if error > tolerance else ""
    return Group(Text(f"on {samples}; {units}\n"), table, Text(f"\n{text}", style=colour))


def render_losses(report: Mapping[str, Any]) -> RenderableType:
    """Return a row for each model and strategy: its loss, and the quality of its samples."""
    table = make_table("", "loss", f"relative to {report['against']}", "experts", "multiply-adds")
    for row in report["rows"]:
        table.add_row(
            row["name"],
            _format_estimate(None if row["mean"] is None else row, ".4f"),
            _format_estimate(row["difference"], "+.4f"),
            f"{row['active']:.2f}",
            f"{row['multiply_adds']:,}",
        )
    kind = "held-out samples" if report["held_out"] else "training samples, as none are held out"
    note = f"\n{report['samples']:,} {kind}; experts and multiply-adds per evaluation"
    parts: list[RenderableType] = [table, Text(note)]
    if report["frechet"] is not None:
        parts += [Text(), *_render_quality(report)]
    if report["rows"][0]["bits"] is not None:
        bits = make_table("", "bits per dimension")
        for row in report["rows"]:
            bits.add_row(row["name"], _format_estimate(row["bits"], ".3f"))
        parts += [Text(), bits]
    return Group(*parts, Text(), *_render_budgets(report), Text(_conclusion(report)))


def _render_budgets(report: Mapping[str, Any]) -> list[RenderableType]:
    """Return a table of what the ensemble and the baselines cost to train."""
    forms = {"steps": ",", "batch_size": ",", "flops": ".2e", "time": ".2f", "seconds": ",.0f"}
    table = make_table("training", "steps", "batch", "FLOPs", "time", "seconds")
    for row in report["training"]:
        table.add_row(row["name"], *(format_value(row[key], form) for key, form in forms.items()))
    note = (
        "\ntime is relative, and calculated for one machine per expert; steps, FLOPs and seconds "
        "are sums over all machines\n"
    )
    return [table, Text(note)]


def _conclusion(report: Mapping[str, Any]) -> str:
    """Say whether the ensemble beats each baseline, and where its samples are."""
    titles = {row["name"]: row["title"] for row in report["training"]}
    distances = {row["name"]: row["frechet"] for row in report["rows"]}
    lines = []
    for each in report["comparisons"]:
        name = each["name"]
        lines.append(f"The ensemble ({each['strategy']}) next to {titles[name]} ({name}):")
        if each["loss"] is not None:
            lines.append(f"  its loss is {_describe_difference(each['loss'])}")
        if distances[name] is not None:
            own = distances[each["strategy"]]
            lines.append(f"  its Fréchet distance is {own:.3g} against {distances[name]:.3g}")
    usual = report["strategy"]
    if report["frechet"] is not None:
        strategies = [name for name in distances if name not in SINGLE_MODELS]
        best = min(strategies, key=distances.__getitem__)
        if distances[usual] - distances[best] > report["frechet"]["floor"]:  # which is only noise
            lines.append(
                f"The strategy {best} draws better than {usual}: its Fréchet distance is "
                f"{distances[best]:.3g} against {distances[usual]:.3g}. To use it, set "
                "sampling.strategy in settings.toml, or sample with --strategy."
            )
    if len(report["comparisons"]) < len(BASELINES) and not report["changed"]:
        lines.append(
            "To compare with one model at equal time and FLOPs, run `decent experts train` with "
            "--dense, and with --again to replace an earlier one."
        )
    if report["picture"] is not None:
        lines.append(f"Samples from the same noise: {report['picture']}")
    return "\n".join(lines)


def _describe_difference(loss: Mapping[str, float]) -> str:
    """Put a difference of losses into words. Two standard errors count as noise."""
    if abs(loss["mean"]) > 2 * loss["error"]:
        word = "better" if loss["mean"] < 0 else "worse"
        return f"{word} by {abs(loss['mean']):.4f} ± {loss['error']:.4f}"
    return "the same, within the error"


def render_losses_of_owners(report: Mapping[str, Any]) -> RenderableType:
    """Return a row with the loss of the base model, of each LoRA expert and of each strategy."""
    table = make_table("", "loss", f"relative to {report['against']}")
    for row in report["rows"]:
        difference = _format_estimate(row["difference"], "+.4f")
        table.add_row(Text(row["name"]), _format_estimate(row, ".4f"), difference)
    return Group(table, Text(f"\n{report['samples']:,} pictures; lower is better"))


def _render_quality(report: Mapping[str, Any]) -> list[RenderableType]:
    """Return a table of Fréchet distances, with the one that perfect samples would have."""
    quality = report["frechet"]
    table = make_table("", "Fréchet distance")
    for row in report["rows"]:
        table.add_row(row["name"], f"{row['frechet']:.3g}")
    table.add_row("other samples of the data", f"{quality['floor']:.3g}", style="dim")
    features = quality["features"]
    if features.startswith("pca:"):
        features = f"{features.removeprefix('pca:')} principal components"
    count = f"{quality['drawn']:,}"
    note = f"\n{count} drawn samples compared with {count} samples of the data, by {features}"
    return [table, Text(note)]


def _format_estimate(value: Mapping[str, float] | None, form: str) -> str:
    """Return a mean with its standard error."""
    if value is None:
        return ABSENT
    return f"{value['mean']:{form}} ± {value['error']:{form[-3:]}}"
