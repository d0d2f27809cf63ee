"""`decent experts`: train diffusion experts on parts of the data, and join them in an ensemble."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.experts import owners
from decent.cli.experts.sample import sample
from decent.cli.experts.serve import serve
from decent.cli.group import CommandGroup
from decent.cli.options import COUNT, FILE
from decent.files.outputs import explaining_write_errors, new_folder
from decent.model.importing import import_torch

if TYPE_CHECKING:
    from decent.experts.model.records import NetworkRecord
    from decent.experts.model.settings import Settings

ENOUGH_VARIANCE = 0.85
"""share of the data's variance below which a latent space is called too small"""
NEARLY_ALL = 0.8
"""share of a class's samples from which the other experts cannot replace the one that holds it"""

SETTINGS = options.settings_such_as("expert.steps=500 or partition.experts=4")


@click.group(cls=CommandGroup, short_help="Train and use diffusion experts.")
def experts() -> None:
    """Train diffusion experts, each on its own part of the data, and use them as one ensemble."""


@experts.command(short_help="Divide the data among experts.")
@click.argument("source", metavar="SETTINGS.toml | NAME | FOLDER")
@options.option_group(options.folder, SETTINGS, options.any_device, options.as_json)
def partition(
    source: str, out: Path | None, settings: tuple[str, ...], device: str | None, as_json: bool
) -> None:
    """Divide the data among experts, and create the ensemble's folder.

    The data is described in a settings file, or by the name of included settings; or it is the
    images in a FOLDER.

    \b
      decent experts partition digits -o ensemble --set partition.experts=4
      decent experts partition photos -o ensemble --set data.options.size=32
    """
    import_torch()
    from decent.experts.folder import partition as dividing
    from decent.experts.model import settings as reading
    from decent.experts.output import tables
    from decent.model.devices import find_device

    if device is not None:
        find_device(device)
    former = Path(source).parent
    is_ensemble = Path(source).is_file() and (former / "manifest.json").is_file()
    if is_ensemble:
        reading.read_settings(former)  # raises if it names code that the user has not allowed
    chosen = reading.load(source, settings)
    continues = out is not None and dividing.has_reusable_results(out, chosen)
    with new_folder(out, f"experts-{Path(source).stem}", continues) as folder:
        if is_ensemble:
            dividing.reuse_results(folder.path, former, chosen)
        try:
            with options.progress_on_stderr() as tell:
                manifest = dividing.partition(chosen, folder.path, tell, device)
                _report_kept_variance(folder.path, chosen, tell)
        except BaseException:
            folder.keep = dividing.has_reusable_results(folder.path, chosen)
            if folder.keep:
                remedy = f"repeat the command with -o {folder.path} to continue"
                click.echo(f"the data encoded so far is kept: {remedy}", err=True)
            raise
        folder.keep = True
    _print_report(manifest.summary(), as_json, tables.render_clusters)
    if not as_json:
        click.echo(f"\n{folder.path}: {manifest.count:,} samples of {manifest.source}")


def _report_kept_variance(folder: Path, settings: Settings, tell: Callable[..., object]) -> None:
    """Report how much of the data's variance the latents keep, with advice if it is too little."""
    from decent.experts.encoding import latent
    from decent.experts.folder import store
    from decent.experts.folder.partition import read_data
    from decent.experts.model.records import LATENT

    name = settings.data.latent
    if name == "none" or name.startswith("diffusers:"):
        return
    space = store.load_latent(folder / LATENT)
    if space.size is None:
        return
    data = read_data(settings, folder)
    kept = latent.explained_variance(space, data)
    text = f"{name} keeps {kept:.0%} of the data's variance"
    if kept < ENOUGH_VARIANCE and name.startswith("pca:"):
        larger = min(4 * space.size, len(data), math.prod(data.shape))
        text += (
            ". The rest, mostly detail, is missing in all samples. To keep more, set data.latent "
            f'to "pca:{larger}", or to "none" with expert.network = "dit"'
        )
    tell(text, lasting=True)


@experts.command(short_help="Show what an ensemble consists of.")
@click.argument("folder", type=FILE, metavar="DIR")
@options.as_json
def show(folder: Path, as_json: bool) -> None:
    """Show the experts of the ensemble in DIR, their shares of each class, and what is trained."""
    from decent.experts.folder import manifest as reading
    from decent.experts.model import records
    from decent.experts.output import tables

    manifest = reading.read(folder)
    trained = records.trained_networks(folder, manifest.experts)
    needed = [*map(records.expert_name, range(manifest.experts)), records.ROUTER]
    entries = network_statistics(dict.fromkeys([*needed, *trained]), trained)
    _print_report(manifest.summary() | {"modules": entries}, as_json, tables.ensemble)
    for k in range(manifest.experts):
        if not as_json and (shares := manifest.class_shares(k)):
            click.echo(tables.describe_classes(k, shares))


def network_statistics(
    names: Iterable[str], trained: Mapping[str, NetworkRecord]
) -> list[dict[str, Any]]:
    """Return the training statistics of each named network; the values are None if untrained."""
    keys = ("network", "steps", "loss", "seconds", "multiply_adds", "digest")
    return [
        {"name": name, **{key: getattr(trained.get(name), key, None) for key in keys}}
        for name in names
    ]


# training


def _training_command(short_help: str, *more: Any) -> Callable[[Callable[..., Any]], click.Command]:
    def add(function: Callable[..., Any]) -> click.Command:
        folder = click.argument("folder", type=FILE, metavar="DIR")
        again = click.option(
            "--again", is_flag=True, help="Train again from the start, also what is trained."
        )
        group = options.option_group(folder, *more, again, options.trusted_code)
        return experts.command(short_help=short_help)(group(function))

    return add


@_training_command(
    "Train the experts.",
    click.option(
        "--expert",
        "chosen",
        multiple=True,
        type=click.IntRange(min=0),
        metavar="K",
        help="Train only expert K. Repeatable.  [all]",
    ),
    click.option(
        "--parallel",
        type=COUNT,
        metavar="P",
        help="Number of experts to train at the same time.  [one per core, or per device]",
    ),
    click.option(
        "--common", is_flag=True, help="Train only the model that the experts start from."
    ),
    click.option(
        "--dense",
        is_flag=True,
        help="Train single models to compare with instead: one with the ensemble's FLOPs, and one "
        "with its time.",
    ),
    options.steps,
    options.batch_size,
    options.devices,
)
def train(folder: Path, chosen: tuple[int, ...], common: bool, dense: bool, **given: Any) -> None:
    """Train the ensemble in DIR: first a common model on all data, and from there each expert on
    its own cluster, in separate processes that share nothing.

    Experts that are already trained are skipped, and interrupted training continues. So repeat the
    same command to finish what is left. An expert is the same to the bit, whatever else is trained.

    --steps and --batch-size are for --dense, which trains only one model with --steps. Those of
    experts are in the ensemble's settings.toml.

    \b
      decent experts train ensemble --parallel 2
      decent experts train ensemble --expert 3
      decent experts train ensemble --dense --device cuda
    """
    import_torch()
    from decent.errors import ConfigError
    from decent.experts.folder import manifest
    from decent.experts.launch.parallel import needs_training
    from decent.experts.model.records import BASELINES, COMMON, DENSE, expert_name
    from decent.experts.model.settings import read_settings
    from decent.experts.task import check_has_common
    from decent.model.devices import find_devices

    count = manifest.read(folder).experts
    if sum([bool(chosen), common, dense]) > 1:
        raise click.UsageError("give only one of --expert, --common and --dense")
    if not dense and (given["steps"] or given["batch_size"]):
        raise click.UsageError(
            "--steps and --batch-size work only with --dense. For experts, set them in the "
            "ensemble's settings.toml"
        )
    if wrong := [k for k in chosen if k >= count]:
        message = f"there is no expert {wrong[0]}; the ensemble has {count}"
        remedy = f"give a number from 0 to {count - 1}, or add one with `decent experts add`"
        raise ConfigError(message, remedy=remedy)
    find_devices(given["device"])  # raises before anything is written
    if dense:
        _train_networks(folder, [DENSE] if given["steps"] else BASELINES, **given)
        return
    if common:
        check_has_common(folder)
        _train_common(folder, given)
        return
    names = [*dict.fromkeys(map(expert_name, chosen or range(count)))]
    has_work = given["again"] or any(needs_training(folder, name) for name in names)
    repeats_all = given["again"] and not chosen
    lacks_common = repeats_all or needs_training(folder, COMMON)
    if has_work and lacks_common and read_settings(folder).common_steps:
        text = "the experts start from a common model, which is trained first"
        if chosen:
            text += f". Other machines can skip that with a copy of {folder / COMMON}"
        click.echo(text, err=True)
        _train_common(folder, given | {"again": repeats_all})
    _train_networks(folder, names, **given)


def _train_common(folder: Path, given: dict[str, Any]) -> None:
    """Train the common model, or wait for another command that trains it in the same folder."""
    from decent.experts.model.records import COMMON
    from decent.files.writing import folder_lock

    with explaining_write_errors(folder / COMMON):
        (folder / COMMON).mkdir(exist_ok=True)
    with folder_lock(folder / COMMON, wait=True):
        _train_networks(folder, [COMMON], **given)


@_training_command(
    "Train the router.",
    click.option(
        "--from-experts",
        type=COUNT,
        metavar="N",
        help="Train on N samples drawn from the experts, instead of the data.",
    ),
    options.device,
    options.as_json,
)
def router(folder: Path, from_experts: int | None, device: str, as_json: bool, again: bool) -> None:
    """Train the router of the ensemble in DIR, which chooses the experts for a sample. Then show
    how accurate and how certain it is at each noise level."""
    import_torch()
    from decent.experts.folder import manifest
    from decent.experts.model.records import ROUTER
    from decent.experts.output import tables
    from decent.experts.training.evaluation import router_report
    from decent.model.devices import find_device

    checked = str(find_device(device))
    _train_networks(folder, [ROUTER], again=again, device=checked, from_experts=from_experts or 0)
    if from_experts is None and not manifest.read(folder).members:
        _print_report(router_report(folder, device), as_json, tables.render_calibration)


@experts.command(short_help="Train a whole ensemble, here or on several hosts.")
@click.argument("source", metavar="SETTINGS.toml | NAME | FOLDER")
@click.option(
    "-o", "--out", type=FILE, metavar="DIR", help="Folder of the ensemble.  [runs/experts-NAME]"
)
@click.option(
    "--hosts", metavar="HOST:WORKERS,…", help="Train on these hosts, by ssh. May also be a file."
)
@click.option(
    "--rendezvous",
    metavar="HOST:PORT",
    help="Where the hosts meet: an open port of one, or a relay.  [a random port of the first]",
)
@click.option(
    "--device", default="auto", metavar="D[,D…]", help="Devices to train on.  [all GPUs, or cpu]"
)
@options.option_group(SETTINGS, options.trusted_code)
@click.pass_context
def run(
    ctx: click.Context,
    source: str,
    out: Path | None,
    hosts: str | None,
    rendezvous: str | None,
    settings: tuple[str, ...],
    device: str,
) -> None:
    """Partition the data, train the common model, the experts and the router, and draw samples.

    Hosts train the common model by gossip, and then each expert alone. They need no common folder.
    Repeat the command to continue after an interruption.

    \b
      decent experts run digits
      decent experts run clothes --hosts berlin,me@oslo:2
    """
    import_torch()
    from decent.cli.experts import whole_job
    from decent.experts.folder import manifest
    from decent.experts.launch.on_hosts import forget_hosts
    from decent.experts.model.records import ROUTER
    from decent.experts.model.settings import read_settings

    folder = out or Path("runs", f"experts-{Path(source).stem}")
    machines = whole_job.check_machines(hosts, device, rendezvous)
    if (folder / manifest.FILE).exists():
        whole_job.check_same_job(folder, source, settings)
    else:
        ctx.invoke(partition, source=source, out=folder, settings=settings)
    if machines:
        whole_job.train_on_hosts(folder, machines, device, rendezvous)
    else:
        ctx.invoke(train, folder=folder, device=device)
        _train_networks(folder, [ROUTER], device=device)
    samples = whole_job.file_of_samples(folder)
    if samples and not samples.exists():
        label = "all" if read_settings(folder).data.conditional else None
        ctx.invoke(sample, folder=folder, out=str(samples), count=100, label=label)
    if left := forget_hosts(folder):
        click.echo(f"files of this job, with its data, remain in {', '.join(left)}. Delete them")
    click.echo(f"the ensemble is in {folder}. To draw from it: decent experts sample {folder}")


@experts.command(short_help="Add an expert to a trained ensemble.")
@click.argument("folder", type=FILE, metavar="DIR")
@click.argument("source", metavar="DATA | EXPERT")
@options.settings_such_as("expert.steps=500 or data.options.size=32")
@options.option_group(options.device, options.trusted_code)
def add(folder: Path, source: str, settings: tuple[str, ...], device: str) -> None:
    """Train one more expert on DATA, or take an EXPERT that starts from the same common model. Then
    train the router. The other experts do not change, and their data are not needed."""
    import_torch()
    from decent.experts.launch import changes

    train = partial(_train_networks, device=device)
    changes.add(folder, source, settings, train, options.progress_on_stderr)
    click.get_current_context().invoke(show, folder=folder)


@experts.command(short_help="Remove an expert from a trained ensemble.")
@click.argument("folder", type=FILE, metavar="DIR")
@click.argument("which", metavar="K | DIGEST")
@click.option("-y", "--yes", is_flag=True, help="Remove it even if a class depends on it.")
@options.option_group(options.device, options.trusted_code)
def remove(folder: Path, which: str, yes: bool, device: str) -> None:
    """Move expert K to DIR/removed, and train the router again. The experts after K move up by one
    number. Each number works only once, so that a repeated command removes no second expert. After
    that, give the DIGEST that `show` prints."""
    import_torch()
    from decent.errors import ConfigError
    from decent.experts.launch import changes
    from decent.experts.model.settings import read_settings
    from decent.experts.output import tables
    from decent.inputs.keyboard import can_ask

    def confirm(k: int, shares: dict[str, float]) -> None:
        if shares:
            click.echo(tables.describe_classes(k, shares), err=True)
        lost = ", ".join(repr(name) for name, share in shares.items() if share >= NEARLY_ALL)
        if yes or not lost or not read_settings(folder).data.conditional:
            return
        message = f"the other experts of {folder} have few or no samples of {lost}"
        with suppress(click.Abort):  # Ctrl-C
            if can_ask() and click.confirm(f"{message}. Remove expert {k}?", err=True):
                return
        raise ConfigError(message, remedy=f"to remove expert {k} anyway, add --yes")

    kept = changes.remove(folder, which, partial(_train_networks, device=device), confirm)
    click.echo(f"expert {which} is removed. To take it back: decent experts add {folder} {kept}\n")
    click.get_current_context().invoke(show, folder=folder)


experts.add_command(owners.learn)
experts.add_command(owners.combine)
experts.add_command(sample)
experts.add_command(serve)


@_training_command(
    "Distil the ensemble into one dense model.",
    options.steps,
    options.batch_size,
    options.device,
)
def distil(folder: Path, **given: Any) -> None:
    """Distil the ensemble in DIR into one dense model (the student). It learns from the outputs of
    the experts, each on the samples of its own cluster."""
    import_torch()
    from decent.experts.model.records import STUDENT

    _train_networks(folder, [STUDENT], **given)


def _train_networks(
    folder: Path, names: Sequence[str], parallel: int | None = 1, **given: Any
) -> None:
    """Train the named networks of an ensemble, with progress; exit with 1 if any is unfinished.

    `given` are further arguments of `experts.launch.parallel.train`.
    """
    from decent.compat.checkpoints import find_old_checkpoints
    from decent.experts.folder import manifest, preview_page
    from decent.experts.launch.live import TrainingsView
    from decent.experts.launch.parallel import run_folder, train
    from decent.experts.model.records import is_trained, trained_networks
    from decent.experts.model.settings import read_settings
    from decent.experts.output import tables
    from decent.experts.training import previews
    from decent.model.devices import find_devices
    from decent.observe.console import make_console

    count = manifest.read(folder).experts
    new = [
        name
        for name in names
        if not is_trained(folder, name) and not run_folder(folder, name).exists()
    ]
    for checkpoint in find_old_checkpoints(folder, new):
        click.echo(
            f"{checkpoint} was written by the release 4103461. This version cannot continue it and "
            "trains from the start, with the same result. That release can continue it",
            err=True,
        )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = make_console(stderr=True)
    device = given["device"]
    devices = find_devices(device)
    if parallel is None:
        parallel = (os.cpu_count() or 1) if device == "cpu" else device.count(",") + 1
    shows_images = previews.has_previews(read_settings(folder), manifest.read(folder).shape)
    if shows_images:
        preview_page.update_page(folder)
        click.echo(f"samples during the training: {preview_page.page_file(folder)}", err=True)
    with TrainingsView(console, f"experts of {folder}") as view:
        statuses = train(folder, names, parallel, on_status=view, **given)
    if shows_images and statuses:
        try:
            previews.draw_ensemble(folder, devices[0])
        except Exception as error:  # everything is trained, so this is no failure of the command
            click.echo(f"no preview of the ensemble: {error}", err=True)
    failed = [each for each in statuses if each["state"] == "failed"]
    for each in failed:
        click.echo(f"decent: error: {each['name']} {each['what']}", err=True)
    trained = trained_networks(folder, count)
    console.print(tables.render_modules(network_statistics(names, trained)))
    if failed:
        unfinished_names = ", ".join(each["name"] for each in failed)
        message = f"not finished: {unfinished_names}. Repeat the command to continue"
        click.echo(f"\n{message}", err=True)
        click.get_current_context().exit(1)


@experts.command(short_help="Measure how good the ensemble is.")
@click.argument("folder", type=FILE, metavar="DIR")
@click.option(
    "--strategy",
    "strategies",
    multiple=True,
    metavar="STRATEGY",
    help="How experts are combined, such as full or threshold:0.1. Repeatable.  [one or more of "
    "each kind; with --bits full]",
)
@click.option("-n", "count", type=COUNT, metavar="N", help="Maximum number of samples.  [10000]")
@click.option(
    "--drawn",
    type=click.IntRange(min=0),
    metavar="N",
    help="Number of samples to draw for the Fréchet distance. 0: leave it out.  [500, if that "
    "takes less than 5 minutes]",
)
@click.option(
    "--features",
    metavar="FEATURES",
    help="What the Fréchet distance compares: transformers:MODEL, such as "
    "transformers:facebook/dinov2-small, pca:SIZE, pixels, or package.module:function.  [a small "
    "classifier for labelled images up to 64 pixels, otherwise principal components]",
)
@click.option(
    "--bits",
    type=click.IntRange(min=2),
    metavar="N",
    help="Also compute bits per dimension on N samples, for models that have a density: the "
    "strategy full, the dense model and the student.",
)
@click.option("--images", metavar="PICTURES", help="Held-out pictures, for owners' experts.")
@options.option_group(owners.base_option, owners.precision_option)
@options.option_group(options.device, options.as_json, options.trusted_code)
def evaluate(
    folder: Path,
    strategies: tuple[str, ...],
    count: int | None,
    drawn: int | None,
    features: str | None,
    bits: int | None,
    device: str,
    as_json: bool,
    **given: Any,
) -> None:
    """Measure how good the ensemble in DIR is, for each strategy. It is compared with the models of
    `train --dense`, which had the same FLOPs or the same time, and with the student.

    The loss is measured on held-out samples, with the same noise and noise levels for all. The
    Fréchet distance says how much drawn samples differ from the data. DIR/comparison.png shows
    samples of the ensemble and of those two models, from the same noise.

    For a folder of `learn` or `combine`, this measures the loss of the base model, of each expert
    and of the ensemble, on the pictures in --images.

    \b
      decent experts evaluate ensemble
      decent experts evaluate ensemble --drawn 5000 --features transformers:facebook/dinov2-small
      decent experts evaluate ensemble --images held-out
    """
    import_torch()
    from decent.experts.encoding import latent
    from decent.experts.output import tables
    from decent.experts.owners.ensemble import is_owners_folder
    from decent.experts.training.evaluation import COUNT, evaluate

    if is_owners_folder(folder):
        unused = {"drawn": drawn or None, "features": features, "bits": bits}
        owners.reject_options(unused, folder)
        report = owners.evaluate_owners(folder, strategies, count or COUNT, device, given)
        _print_report(report, as_json, tables.render_losses_of_owners)
        return
    owners.reject_options(given, folder)
    if features is not None:
        if drawn == 0:
            raise click.UsageError("--features needs samples: leave out --drawn 0")
        latent.check_features(features, "--features")
    with options.progress_on_stderr() as tell:
        report = evaluate(
            folder, strategies, count or COUNT, device, bits or 0, drawn, features or "", tell
        )
    _print_report(report, as_json, tables.render_losses)


@experts.command(short_help="Export a model for diffusers.")
@click.argument("folder", type=FILE, metavar="DIR")
@click.option("--student", is_flag=True, help="Export the student instead of the ensemble.")
@click.option("--dense", is_flag=True, help="Export the dense model instead of the ensemble.")
@options.option_group(owners.base_option, owners.precision_option)
@options.option_group(options.folder, options.trusted_code)
def export(folder: Path, out: Path | None, student: bool, dense: bool, **given: Any) -> None:
    """Export the ensemble in DIR to a folder that diffusers loads, also where decent is not
    installed. Its README explains how.

    A student or dense model with the network "diffusers" becomes an ordinary model of diffusers,
    with a scheduler. A folder of `learn` or `combine` is exported with a copy of its base model.

    \b
      decent experts export ensemble -o digits
      decent experts export ensemble --student -o digits
    """
    import_torch()
    from decent.experts.export import export
    from decent.experts.owners.ensemble import is_owners_folder

    if student and dense:
        raise click.UsageError("give --student or --dense, not both")
    is_of_owners = is_owners_folder(folder)
    unused = {"student": student, "dense": dense} if is_of_owners else given
    owners.reject_options(unused, folder)
    with new_folder(out, f"diffusers-{folder.name}") as made, explaining_write_errors(made.path):
        if is_of_owners:
            owners.export_owners(folder, made.path, given)
        else:
            export(folder, made.path, "student" if student else "dense" if dense else "")
        made.keep = True
    click.echo(f"{made.path}: {made.path / 'README.md'} says how to load it with diffusers")


def _print_report(
    report: Mapping[str, Any], as_json: bool, render: Callable[[Any], object]
) -> None:
    from decent.observe.summary import without_non_finite

    options.print_result(without_non_finite(report) if as_json else render(report), as_json)
