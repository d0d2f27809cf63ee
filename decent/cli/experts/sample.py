"""`decent experts sample`: draw samples from an ensemble of experts."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.experts import owners
from decent.errors import ConfigError
from decent.model.importing import import_torch

if TYPE_CHECKING:
    from decent.experts.folder.store import Pipeline
    from decent.experts.model.flow import Model
    from decent.experts.model.sampling import Samples


@click.command(short_help="Draw samples from an ensemble.")
@click.argument("folder", type=options.FILE, metavar="DIR")
@click.option(
    "-n", "count", type=options.COUNT, default=64, show_default=True, help="Number of samples."
)
@options.option_for_setting("sampling.strategy", settings="Settings", metavar="S")
@options.option_for_setting("sampling.steps", settings="Settings", metavar="N")
@options.option_for_setting("sampling.method", settings="Settings", metavar="M")
@options.option_for_setting("sampling.guidance", settings="Settings", metavar="SCALE", type=float)
@options.option_for_setting("sampling.shift", settings="Settings", metavar="S", type=float)
@click.option("--label", metavar="C|all", help="Class to draw, or `all` for each class in turn.")
@click.option(
    "--text", metavar="TEXT", help="Text to draw, if the experts were trained with texts."
)
@click.option(
    "--seed", type=click.IntRange(min=0), default=0, show_default=True, help="Seed of the noise."
)
@click.option(
    "--batch-size",
    "--batch",
    "batch",
    type=options.COUNT,
    help="Number of samples to draw at the same time.  [all]",
)
@options.device
@click.option(
    "--experts",
    "hosts",
    type=options.FILE,
    metavar="HOSTS.toml",
    help="File with the addresses of experts that other machines serve.",
)
@click.option(
    "--insecure", is_flag=True, help="Turn off encryption, also between different machines."
)
@click.option(
    "--student", is_flag=True, help="Draw from the student instead (see `decent experts distil`)."
)
@click.option(
    "--dense",
    is_flag=True,
    help="Draw from the dense model instead (see `decent experts train --dense`).",
)
@click.option(
    "-o",
    "out",
    default="samples.png",
    show_default=True,
    metavar="OUT",
    help="Output: a .png file for a grid of images, a .safetensors file, or a folder for single "
    "images. A .json file records how the samples were drawn.",
)
@click.option(
    "--report", is_flag=True, help="Also write OUT.html, which shows which expert drew what."
)
@click.option("--negative-prompt", metavar="TEXT", help="What not to draw, for owners' experts.")
@click.option("--size", metavar="WxH", help="Pixels, for owners' experts.  [the model's]")
@options.option_group(owners.base_option, owners.precision_option, options.trusted_code)
def sample(
    folder: Path,
    out: str,
    count: int,
    seed: int,
    batch: int | None,
    report: bool,
    hosts: Path | None,
    **given: Any,
) -> None:
    """Draw samples from the ensemble in DIR. Its settings apply where you give no option.

    For a folder of `learn` or `combine`, the defaults are those of the model's own pipeline, and
    --method may be ddim.

    \b
      decent experts sample runs/clothes -n 64 --strategy nucleus:0.9 --seed 0 -o out.png
      decent experts sample runs/clothes --label all --guidance 2 --method heun --steps 20
      decent experts sample runs/shoes --text "a red shoe" --guidance 3
      decent experts sample runs/clothes --experts hosts.toml --strategy top_k:1
      decent experts sample runs/clothes -n 5000 -o images/
      decent experts sample runs/clothes --student
    """
    import_torch()
    from decent.experts.folder.single import open_single_model
    from decent.experts.folder.store import open_pipeline
    from decent.experts.model.sampling import sample as draw
    from decent.experts.output import image_files, picture_grid
    from decent.experts.owners.ensemble import is_owners_folder

    if is_owners_folder(folder):
        unused = {name: given[name] for name in ("student", "dense", "label", "shift")}
        owners.reject_options({"report": report, "experts": hosts} | unused, folder)
        given["device"] = owners.chosen_device(given["device"])
        owners.sample_owners(folder, out, count, seed, given | {"batch": batch})
        return
    unused = {name: given[name] for name in ("size", "base", "precision", "negative_prompt")}
    owners.reject_options(unused, folder)
    single = _chosen_single_model(hosts is not None, report, given)
    in_folder = image_files.is_folder(out)
    if in_folder and report:
        raise click.UsageError("--report needs a file as output: give one with -o")
    lazy = hosts is not None or single is not None
    pipeline = open_pipeline(folder, given["device"], lazy=lazy)
    if not in_folder:
        picture_grid.check(Path(out), pipeline.latent.data_shape)
    condition, rows = _conditions_of_samples(folder, pipeline, count, given)
    chosen = {
        name: getattr(pipeline.settings.sampling, name) if given[name] is None else given[name]
        for name in ("steps", "method", "guidance", "shift")
    }
    if condition is None:
        chosen["guidance"] = 1.0
    with ExitStack() as opened:
        if hosts is not None:
            from decent.experts import remote

            experts = len(pipeline.pi)
            connection = remote.connect(hosts, experts, pipeline.records, given["insecure"])
            pipeline = replace(pipeline, experts=opened.enter_context(connection))
        model: Model
        if single is None:
            model = pipeline.ensemble(given["strategy"])
        else:
            model = open_single_model(folder, single, given["device"])
        drawing = SamplingJob(
            pipeline=pipeline,
            model=model,
            facts={"label": given["label"], "text": given["text"], "model": single or "ensemble"},
            condition=condition,
            rows=rows,
            draw=partial(draw, model, seed=seed, **chosen),
            settings=chosen | {"seed": seed},
        )
        if in_folder:
            _write_images(drawing, Path(out), count, batch)
        else:
            _write_file(drawing, folder, Path(out), count, batch, report)


def _chosen_single_model(served: bool, report: bool, given: dict[str, Any]) -> str | None:
    """Return "student" or "dense" if --student or --dense is given, else None."""
    asked = [name for name in ("student", "dense") if given[name]]
    if not asked:
        return None
    for option, is_given in (
        ("--dense", len(asked) > 1),
        ("--strategy", given["strategy"] is not None),
        ("--experts", served),
        ("--report", report),
    ):
        if is_given:
            raise click.UsageError(f"--{asked[0]} is a single model: do not give {option}")
    return asked[0]


@dataclass(frozen=True)
class SamplingJob:
    """A sampling job: the diffusion model, and all inputs that determine its samples."""

    pipeline: Pipeline
    model: Model
    facts: dict[str, Any]
    """what is drawn, for the user"""
    condition: Any
    """the condition of each sample, a tensor; None if they have none"""
    rows: list[dict[str, str]]
    """the label or text of each sample; empty if they have none"""
    draw: Callable[..., Samples]
    """`sampling.sample` with the model and the settings"""
    settings: dict[str, Any]


def _conditions_of_samples(
    folder: Path, pipeline: Pipeline, count: int, given: dict[str, Any]
) -> tuple[Any, list[dict[str, str]]]:
    """Return the samples' conditioning tensor, and each one's label or text for the metadata."""
    from decent.experts.encoding import texts
    from decent.experts.folder import store
    from decent.experts.output import picture_grid

    label = given["label"]
    text = given["text"]
    if label is None and text is None and given["guidance"] not in (None, 1.0):
        message = f"--guidance {given['guidance']:g} has no effect without a label or text"
        raise ConfigError(message, remedy="give --label or --text")
    labels = picture_grid.labels(label, count, pipeline.labels)
    if text is not None:
        encoder = texts.load(folder / store.TEXT, pipeline.manifest.text, given["device"])
        caption = encoder([text])
        return caption.expand(count, *caption.shape[1:]), [{"text": text}] * count
    if labels is None:
        return None, []
    names = {number: name for name, number in pipeline.labels.items()}
    return labels, [{"label": names[number]} for number in labels.tolist()]


def _write_images(drawing: SamplingJob, out: Path, count: int, batch: int | None) -> None:
    """Write single images to the folder `out`, except those that are there already."""
    from decent.experts.model.records import SINGLE_MODELS
    from decent.experts.output.image_files import ImageFolder, batch_size
    from decent.runtime.shared.waiting import format_duration

    pipeline = drawing.pipeline
    strategy = getattr(drawing.model, "strategy", None)
    single = drawing.facts["model"]
    digests = {
        name: record.digest
        for name, record in pipeline.records.items()
        if (name == single if strategy is None else name not in SINGLE_MODELS)
    }
    settings = drawing.facts | drawing.settings | {"digests": digests}
    if strategy is not None:
        settings["strategy"] = str(strategy)
    images = ImageFolder(out, pipeline.latent.data_shape, settings)
    missing = images.missing(count)
    size = batch or batch_size(pipeline.latent.shape)
    begun_s = time.perf_counter()
    with options.progress_on_stderr() as tell:
        for start in range(0, len(missing), size):
            numbers = missing[start : start + size]

            def report(step: int, steps: int, start: int = start, size: int = len(numbers)) -> None:
                done = start + size * step / steps
                left_s = (time.perf_counter() - begun_s) * (len(missing) / done - 1)
                there = count - len(missing) + int(done)
                tell(f"drawing: {there:,} of {count:,} images, {format_duration(left_s)} left")

            own = None if drawing.condition is None else drawing.condition[numbers]
            shape = (len(numbers), *pipeline.latent.shape)
            drawn = drawing.draw(shape, condition=own, numbers=numbers, on_step=report)
            images.write(numbers, pipeline.latent.decode(drawn.x))
    if drawing.rows:
        images.write_metadata(drawing.rows)
    kept = f", {count - len(missing):,} of them from before" if len(missing) < count else ""
    click.echo(f"{out}: {count:,} images{kept}")


def _write_file(
    drawing: SamplingJob, folder: Path, out: Path, count: int, batch: int | None, report: bool
) -> None:
    """Write all samples to the file `out`, and a report next to it if it is wanted."""
    from decent.experts.model.ensemble import Ensemble
    from decent.experts.output import picture_grid, samples_page
    from decent.experts.output.usage import ExpertUsage
    from decent.files.writing import write_atomic
    from decent.runtime.shared.waiting import format_duration

    pipeline = drawing.pipeline
    start_s = time.perf_counter()
    with options.progress_on_stderr() as tell:

        def show_progress(done: int, total: int) -> None:
            left_s = (time.perf_counter() - start_s) * (total - done) / max(1, done)
            tell(f"drawing {count:,} samples: {done / total:.0%}, {format_duration(left_s)} left")

        usage = None
        if report and isinstance(drawing.model, Ensemble):
            usage = ExpertUsage(drawing.model, count)
        drawn = drawing.draw(
            (count, *pipeline.latent.shape),
            condition=drawing.condition,
            batch=batch,
            on_step=show_progress,
        )
    metadata = {"ensemble": str(folder), **drawing.facts, **drawn.metadata}
    x = pipeline.latent.decode(drawn.x)
    labels = None if drawing.facts["label"] is None else drawing.condition
    picture_grid.write(out, x, metadata, labels)
    description = _describe_samples(out, metadata)
    click.echo(description)
    if usage is not None:
        figures = metadata | {"seconds": f"{time.perf_counter() - start_s:.1f}"}
        page = samples_page.render_samples_page(
            out.name, description, figures, usage.leaders.numpy(), usage.drawn(x)
        )
        write_atomic(out.with_suffix(".html"), page.encode())


def _describe_samples(out: Path, metadata: dict[str, Any]) -> str:
    line = f"{out}: {metadata['shape'][0]} samples, {metadata['evaluations']} evaluations"
    if "strategy" not in metadata:
        return f"{line} of the {metadata['model']} model"
    lines = [f"{line}, {metadata['active']:.2f} experts per sample and evaluation"]
    lines += [f"expert {k} was lost {why}" for k, why in metadata["lost"].items()]
    if metadata["restarted"]:
        lines.append(f"{len(metadata['restarted'])} samples were started again without it")
    return "\n".join(lines)
