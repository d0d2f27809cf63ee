"""`decent merge`: merge models in files."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.options import FILE
from decent.errors import ConfigError, ModelError
from decent.model.importing import import_torch

if TYPE_CHECKING:
    from decent.merge_files.adapter_merge import MergedLayers, Rank
    from decent.merge_files.file_merge import MergedFile


@click.command(short_help="Merge model files into one.")
@click.argument("models", nargs=-1, required=True, type=FILE, metavar="MODEL.safetensors...")
@options.output_file_option("File for the merged model. It must not exist.", required=True)
@click.option("--weights", metavar="W,W,...", help="One weight for each model.  [all equal]")
@click.option(
    "--method",
    default="mean",
    metavar="NAME",
    help="mean, median, trimmed, geometric_median, krum, clipped or slerp; with --base also "
    "task_arithmetic, ties or dare.  [mean]",
)
@click.option(
    "--option",
    "options_",
    multiple=True,
    metavar="KEY=VALUE",
    help="An option of the method, such as attackers=2. Repeatable.",
)
@click.option(
    "--rank",
    default="all",
    metavar="N|all|first",
    help="Rank of the merged LoRA adapter. Only all gives the exact mean.  [all]",
)
@click.option(
    "--same",
    multiple=True,
    type=click.Choice(["base", "scale", "config"]),
    help="What the models have in common, although their files do not show it. Repeatable.",
)
@click.option(
    "--base", type=FILE, metavar="FILE", help="The model from which all others were fine-tuned."
)
def merge(
    models: tuple[Path, ...],
    out: Path,
    weights: str | None,
    method: str,
    options_: tuple[str, ...],
    rank: str,
    same: tuple[str, ...],
    base: Path | None,
) -> None:
    """Merge models of the same architecture, tensor by tensor: into their mean, or by another
    method.

    \b
      decent merge a.safetensors b.safetensors -o merged.safetensors --weights 3,1
      decent merge *.safetensors -o merged.safetensors --method trimmed --option attackers=2
      decent merge *.safetensors -o merged.safetensors --method ties --base start.safetensors
      decent merge adapter-1/ adapter-2/ -o merged/ --rank 16

    For a model in several files, give its index, model.safetensors.index.json; the merged model is
    always a single file. You can also give folders as saved by Hugging Face's libraries. Then the
    result is a folder too, with the configuration and tokenizer of the first model. A model of
    weight 0 is not read at all.

    LoRA adapters are merged so that the result changes the base model by the mean of their changes.
    """
    from decent.files.outputs import check_file, check_folder, explaining_write_errors
    from decent.inputs import toml
    from decent.merge import Mean, check_weights, get
    from decent.merge.joint import Joint

    numbers = [1.0] * len(models)
    if weights is not None:
        try:
            numbers = [float(weight) for weight in weights.split(",")]
        except ValueError:
            message = f"--weights {weights} is not a list of numbers"
            raise ConfigError(message, remedy="give one number for each model, as in 3,1") from None
    check_weights(numbers, len(models))
    table: dict[str, Any] = {}
    for each in options_:
        toml.apply_setting(table, each)
    operator = get(method, **table)
    if not isinstance(operator, Joint | Mean):
        message = f"--method {method} needs statistics from training, which model files do not have"
        raise ConfigError(message, remedy="use the mean, with --weights")
    wanted_rank = _read_rank(rank)
    if len(models) < 2:
        message = f"{models[0]} is the only model"
        raise ModelError(message, remedy="give at least two models to merge")
    if models[0].is_dir():  # the result gets the configuration of the first that counts
        models = tuple(compress(models, numbers))
        numbers = [*filter(None, numbers)]
    folders = models[0].is_dir()
    if folders:
        check_folder(out)
    else:
        check_file(out)
    import_torch()  # late: the checks above work without it
    from decent.experts.owners import adapters
    from decent.merge_files import folder_merge
    from decent.merge_files.file_merge import merge_models

    def merge_files(files: Sequence[Path], target: Path, start: Path | None) -> MergedFile:
        return merge_models(files, target, numbers, operator, start, wanted_rank, same)

    experts = [each.parent if each.name == adapters.WEIGHTS else each for each in models]
    experts = [*compress(experts, numbers)]
    card = adapters.merge_cards(experts) if (experts[0] / adapters.CARD).is_file() else None
    if card is not None and all(adapters.read_card(each).fingerprint for each in experts):
        same = (*same, "base")  # `merge_cards` has compared their weights
    with explaining_write_errors(out):
        if folders:
            files, copied, warnings = folder_merge.merge_folders(
                models, out, base, merge_files, "config" in same
            )
            if card is not None:
                adapters.write_card(out, card)
                copied.remove(adapters.CARD)
        else:
            given = [*map(folder_merge.model_file, models)]
            files = {out: merge_files(given, out, base and folder_merge.model_file(base))}
            copied, warnings = [], []
    count = sum(1 for weight in numbers if weight)
    for target, done in files.items():
        click.echo(f"{target}: {count} models merged, {target.stat().st_size / 1e6:.1f} MB")
        if done.layers is not None:
            for line in _describe_adapter_merge(done.layers):
                click.echo(line)
            if done.layers.config is not None and not folders:
                click.echo(f"use the merged adapter with {done.layers.config.path}")
        warnings += done.warnings
        if done.differing:
            names = ", ".join(done.differing[:3])
            if len(done.differing) > 3:
                names += ", …"
            warnings.append(
                f"these integer tensors differ, and were taken from the first model: {names}"
            )
    if copied:
        click.echo(f"copied from {models[0]}: {', '.join(copied)}")
    for message in warnings:
        click.echo(f"decent: warning: {message}", err=True)


def _read_rank(text: str) -> Rank:
    """Return the value of --rank. Raises ConfigError if it is not valid."""
    if text == "first":
        return None
    if text == "all":
        return "all"
    if text.isdecimal() and int(text):
        return int(text)
    message = f"--rank {text} is not a number above 0, all or first"
    raise ConfigError(message, remedy="give the rank of the merged adapter, as in --rank 16")


def _describe_adapter_merge(layers: MergedLayers) -> Iterator[str]:
    ranks = f"rank {min(layers.ranks)}"
    if len(layers.ranks) > 1:
        ranks = f"ranks {min(layers.ranks)} to {max(layers.ranks)}"
    if layers.lost < 0.0005:
        yield f"the LoRA layers have {ranks}, and keep the whole mean change"
    else:
        more = "" if layers.config is None else "; --rank all keeps it"
        yield f"the LoRA layers have {ranks}, and lose {layers.lost:.1%} of the mean change{more}"
    if layers.error_of_factors is not None:
        yield f"the mean of the factors would have been {layers.error_of_factors:.1%} off"
