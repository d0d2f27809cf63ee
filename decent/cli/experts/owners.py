"""`decent experts learn`, `combine` and `sample` for LoRA experts that different people train."""

from __future__ import annotations

import re
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.options import COUNT, FILE
from decent.errors import ConfigError, InputWarning
from decent.model.importing import import_torch

if TYPE_CHECKING:
    from decent.experts.owners.base import BasePipeline, PictureSize

base_option = click.option(
    "--base",
    metavar="MODEL",
    help="Folder, file or name of the owners' pretrained model.  [the one that the experts name]",
)
precision_option = click.option(
    "--precision",
    type=click.Choice(["float32", "bfloat16", "float16", "4bit"]),
    help="Precision of the pretrained model. 4bit needs bitsandbytes.  "
    "[bfloat16 on a GPU that has it, else float32]",
)


def _load_base(name: str, device: str | None, precision: str | None) -> BasePipeline:
    from decent.experts.owners.base import BasePipeline
    from decent.model.devices import best_device

    click.echo(f"loading {name}", err=True)
    return BasePipeline(name, device or best_device(), precision or "auto")


def _reject_trained_from_scratch(*paths: Path) -> None:
    """Raise ConfigError for an ensemble of `partition`, for one of its experts, or its export."""
    for path in paths:
        marks = ("partition.safetensors", "../partition.safetensors", "mixture/expert_0")
        if any((path / mark).exists() for mark in marks):
            raise ConfigError(
                f"{path} comes from `decent experts partition` or `run`, not from a LoRA's owner",
                remedy="let such an ensemble grow with `decent experts add ENSEMBLE DATA`",
            )


def _check_pictures(pictures: str) -> None:
    if not (Path(pictures).exists() or pictures.startswith("datasets:")):
        raise ConfigError(f"there is no file or folder {pictures}", remedy="check the path")


@click.command(short_help="Train your own expert of a pretrained model.")
@click.argument("pictures", metavar="PICTURES")
@click.option(
    "--base",
    required=True,
    metavar="MODEL",
    help="Folder or name of a pipeline of diffusers, or one .safetensors file.",
)
@click.option("-o", "--out", type=FILE, required=True, metavar="DIR", help="New folder to write.")
@click.option(
    "--caption",
    "captions",
    multiple=True,
    metavar="TEXT",
    help="A caption for your kind of pictures, which others will see. Pictures without one of "
    "their own get the first. Repeatable.",
)
@click.option("--steps", type=COUNT, default=1000, show_default=True, help="Training steps.")
@click.option("--batch-size", type=COUNT, default=4, show_default=True, help="Pictures in a step.")
@click.option(
    "--lr",
    type=options.POSITIVE,
    help="Learning rate.  [0.0001; for a model without texts 0.003]",
)
@click.option("--rank", type=COUNT, default=8, show_default=True, help="Rank of the adapter.")
@click.option(
    "--size", type=COUNT, metavar="N", help="Scale pictures to about N × N pixels.  [the model's]"
)
@click.option("--seed", type=click.IntRange(min=0), default=0, help="Seed of all random numbers.")
@click.option(
    "--gradient-checkpointing", is_flag=True, help="Need less memory, and a third more time."
)
@click.option(
    "--preview-every",
    type=click.IntRange(min=0),
    default=250,
    show_default=True,
    metavar="N",
    help="Draw a preview into DIR/previews every N steps, and at the end. 0: none.",
)
@click.option(
    "--save-every",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Keep the expert of every Nth step in DIR/steps.  [none]",
)
@options.option_group(options.any_device, precision_option)
def learn(
    pictures: str,
    base: str,
    out: Path,
    lr: float | None,
    size: int | None,
    device: str | None,
    precision: str | None,
    **given: Any,
) -> None:
    """Train a LoRA adapter of a pretrained model on your PICTURES, a folder or an archive.

    Hand the small folder that this writes to anybody who combines experts. It has none of your
    pictures.

    \b
      decent experts learn photos --base google/ddpm-cifar10-32 -o anna
    """
    import_torch()
    from decent.experts.owners import learning
    from decent.experts.owners.snapshots import is_unfinished
    from decent.files.outputs import check_folder, explaining_write_errors

    _reject_trained_from_scratch(Path(base))
    check_folder(out, replace=out.is_dir() and is_unfinished(out))
    _check_pictures(pictures)
    model = _load_base(base, device, precision)
    lesson = learning.LoraTrainingOptions(
        lr=lr or (1e-4 if model.has_text else 3e-3), side=size or 0, **given
    )
    with options.progress_on_stderr() as tell, explaining_write_errors(out):
        learning.train_lora_expert(pictures, model, out, lesson, tell)
    quickly = "" if model.has_text else " --method ddim --steps 20"
    click.echo(
        f"{out}: your expert. To see what it draws: decent experts sample {out} -n 4{quickly}"
    )


@click.command(short_help="Combine the experts of several owners.")
@click.argument("experts", nargs=-1, type=FILE, metavar="[EXPERT]...")
@click.option(
    "-o", "--out", type=FILE, required=True, metavar="DIR", help="The ensemble, new or to change."
)
@click.option("--remove", multiple=True, metavar="NAME", help="Remove this expert. Repeatable.")
@click.option(
    "--examples",
    type=COUNT,
    default=32,
    show_default=True,
    help="Pictures that each expert draws for the router.",
)
@options.option_group(base_option, options.any_device, precision_option)
def combine(
    experts: tuple[Path, ...],
    out: Path,
    remove: tuple[str, ...],
    examples: int,
    base: str | None,
    device: str | None,
    precision: str | None,
) -> None:
    """Add experts to an ensemble, or remove some, and train its router. That needs nobody's
    pictures. An EXPERT is a folder of `decent experts learn`, or of a LoRA script of diffusers.

    \b
      decent experts combine anna ben carl -o ensemble
      decent experts combine dora --remove ben -o ensemble
    """
    import_torch()
    from decent.experts.owners import adapters, ensemble
    from decent.files.outputs import new_folder

    _reject_trained_from_scratch(out, *experts)
    is_begun = (out / ensemble.FILE).is_file() or (out / ensemble.NEW).is_dir()
    with new_folder(out, "", continues=is_begun) as folder:
        for each in experts:
            adapters.find_weights(each)
        model = _load_base(base or ensemble.name_of_base(out, experts), device, precision)
        with options.progress_on_stderr() as tell:
            lesson = ensemble.RouterTrainingOptions(examples)
            mixture = ensemble.combine_experts(out, model, experts, remove, lesson, tell)
        folder.keep = True
    shares = zip(mixture.names, mixture.shares.tolist(), strict=True)
    click.echo(f"{out}: {', '.join(f'{name} {share:.0%}' for name, share in shares)}")


def reject_options(given: dict[str, Any], folder: Path) -> None:
    """Raise an error if one of these options has a value."""
    for name, value in given.items():
        if value is not None and value is not False:
            option = f"--{name.replace('_', '-')}"
            raise click.UsageError(f"the kind of ensemble in {folder} does not support {option}")


def chosen_device(device: str) -> str | None:
    """Return --device if the user gave it. Otherwise owners' experts run on the best device."""
    source = click.get_current_context().get_parameter_source("device")
    return None if source is click.core.ParameterSource.DEFAULT else device


def evaluate_owners(
    folder: Path, strategies: tuple[str, ...], count: int, device: str, given: dict[str, Any]
) -> dict[str, Any]:
    """Return the report of `decent experts evaluate` on a folder of LoRA experts."""
    from decent.experts.owners import ensemble, evaluation

    images = given["images"]
    if images is None:
        raise ConfigError(
            f"{folder} has owners' experts, whose pictures decent does not have",
            remedy="give a folder of pictures that no expert was trained on with --images",
        )
    _check_pictures(images)
    name = given["base"] or ensemble.name_of_base(folder)
    base = _load_base(name, chosen_device(device), given["precision"])
    mixture = ensemble.open_mixture(folder, base)
    with options.progress_on_stderr() as tell:
        return evaluation.evaluate_mixture(mixture, images, strategies, count, tell)


def export_owners(folder: Path, out: Path, given: dict[str, Any]) -> None:
    """Run `decent experts export` on a folder of LoRA experts."""
    from decent.experts.export.owners import export_mixture
    from decent.experts.owners import ensemble

    if given["precision"] == "4bit":
        raise ConfigError("a base in 4 bits cannot be exported", remedy="use --precision bfloat16")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "this CPU lacks")  # nothing is computed
        base = _load_base(given["base"] or ensemble.name_of_base(folder), "cpu", given["precision"])
    export_mixture(folder, base, out)


def sample_owners(folder: Path, out: str, count: int, seed: int, given: dict[str, Any]) -> None:
    """Run `decent experts sample` on a folder of LoRA experts. `given` has the other options."""
    from decent.experts.output import image_files, picture_grid
    from decent.experts.owners import drawing, ensemble
    from decent.experts.owners.mixture import STRATEGY

    in_folder = image_files.is_folder(out)
    if not in_folder:
        picture_grid.check(Path(out), (3, 1, 1))
    name = given["base"] or ensemble.name_of_base(folder)
    base = _load_base(name, given["device"], given["precision"])
    size = _check_options(base, given)
    negative = _usable_negative_prompt(base, size, given)
    mixture = ensemble.open_mixture(folder, base)
    how = given["strategy"] or STRATEGY
    facts = {key: given[key] for key in ("text", "steps", "method", "guidance")}
    facts |= {"ensemble": str(folder), "experts": [*mixture.names], "strategy": how, "seed": seed}
    if negative is not None:
        facts["negative_prompt"] = negative
    files = image_files.ImageFolder(Path(out), (3, *size), facts) if in_folder else None
    at_once = given["batch"] or ensemble.batch_size(size)
    chosen = {
        "caption": given["text"] or "",
        "size": size,
        "steps": given["steps"],
        "guidance": given["guidance"],
        "negative": negative,
        "ddim": given["method"] == "ddim",
    }
    kept = []
    names = []
    with options.progress_on_stderr() as tell:
        for batch in drawing.draw_batches(mixture, how, count, at_once, seed, tell, **chosen):
            names += batch.experts
            if files is None:
                kept.append(batch)
            else:
                files.write(batch.numbers, batch.pictures)
    if files is None:
        picture_grid.write(Path(out), drawing.join_pictures(kept), facts | {"drawn_by": names})
    else:
        files.write_metadata([{"expert": each} for each in names])
    counts = ", ".join(f"{names.count(each)} by {each}" for each in mixture.names)
    click.echo(f"{out}: {count} pictures, {counts}")


def _usable_negative_prompt(
    base: BasePipeline, size: PictureSize, given: dict[str, Any]
) -> str | None:
    """Return the negative prompt; None, with a warning, if the base model would not use it."""
    negative: str | None = given["negative_prompt"]
    if negative is None or base.uses_negative_prompt(given["guidance"], size):
        return negative
    reason = f"{base.name} cannot use one"
    if base.uses_negative_prompt(2.0, size):
        reason = "it needs a --guidance above 1"
    warnings.warn(f"--negative-prompt is ignored: {reason}", InputWarning, stacklevel=2)
    return None


def _check_options(base: BasePipeline, given: dict[str, Any]) -> PictureSize:
    """Reject sampling options that the base model does not support; return the image size."""
    from decent.experts.owners.base import PictureSize

    for name in ("text", "guidance", "size"):
        if given[name] is not None and not base.has_text:
            message = f"--{name} has no effect with {base.name}, which takes no texts"
            raise ConfigError(message, remedy="leave it out")
    if given["method"] is not None and (given["method"] != "ddim" or base.is_flow):
        remedy = "leave it out" if base.is_flow else "choose ddim, or leave it out"
        raise ConfigError(f"{base.name} does not support --method {given['method']}", remedy=remedy)
    text = given["size"] or str(base.native_side_px)
    found = re.fullmatch(r"([1-9]\d*)(?:[x×]([1-9]\d*))?", text)
    size = PictureSize(int(found[1]), int(found[2] or found[1])) if found else None
    if size is None or size.width % base.size_multiple or size.height % base.size_multiple:
        raise ConfigError(
            f"--size {given['size']} is not WIDTHxHEIGHT in multiples of {base.size_multiple}",
            remedy=f"write, for example, {base.native_side_px}x{base.native_side_px}",
        )
    return size
