"""Checks of a partition's settings before the slow work starts, and of the result."""

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from decent.errors import ConfigError, InputWarning, ModelError, TaskError, describe_exception
from decent.experts.data.decoding import Tell
from decent.experts.data.sources import Data
from decent.experts.encoding import latent
from decent.experts.encoding.variation import check_augmentation
from decent.experts.folder import start
from decent.experts.folder.latent_spaces import needs_fitting, open_latent_space
from decent.experts.model import networks
from decent.experts.model.flow import parse_times
from decent.experts.model.pretrained import find_model, is_pretrained, read_schedule
from decent.experts.model.records import read_record
from decent.experts.model.settings import Settings
from decent.experts.model.strategy import strategy
from decent.experts.output.picture_grid import are_images
from decent.learning.recipe import count_micro_batches

SMALLEST = 8
"""height and width from which samples are taken for images"""
USUAL_LR = 1e-4
"""learning rate from which on a pretrained model is trained too fast, as in diffusers' examples"""
Arrays = dict[str, NDArray[Any]]


def check_names(settings: Settings) -> None:
    """Check every name in the settings, including those that only later commands use."""
    if needs_fitting(settings.data.latent):
        latent.parse_components(settings.data.latent)
    if settings.data.text and settings.data.conditional:
        raise ConfigError(
            "data.text and data.conditional are both set, but there can be only one condition",
            remedy="leave one of them out: captions (data.text) or labels (data.conditional)",
        )
    latent.check_features(settings.partition.features)
    strategy(settings.sampling.strategy)
    for table in (settings.expert, settings.router):
        parse_times(table.times)
        count_micro_batches(table.batch_size, table.micro_batch)
        if is_pretrained(table.start):
            find_model(table.start)
        elif table.start:
            read_record(Path(table.start))
    if is_pretrained(settings.router.start):
        raise ConfigError(
            f"router.start = {settings.router.start!r} is a model of diffusers, which cannot be a "
            "router",
            remedy="leave out router.start",
        )
    if settings.router.lora or (settings.expert.lora and not is_pretrained(settings.expert.start)):
        raise ConfigError(
            "adapters need a pretrained model as their base, which only experts can have",
            remedy='set expert.start = "diffusers:PATH", or leave out lora',
        )


def check_first_image(settings: Settings, shape: tuple[int, ...]) -> None:
    """Fail early if the expert or the router cannot run on images of the first one's `shape`."""
    _try_networks(settings, 1, open_latent_space(settings.data.latent, shape).shape)


def check_networks(settings: Settings, classes: int, shape: tuple[int, ...], text: Any = 0) -> None:
    """Check that the expert and the router can be built for latents of `shape`, and run on them.

    `text` is the networks' option of that name if they get captions. Warns of layers that do not
    get the weights of a pretrained model.
    """
    expert = _try_networks(settings, classes, shape, text)
    path = settings.expert.start
    if not is_pretrained(path):
        return
    if fresh := start.layers_without_weights(expert, path):
        warnings.warn(
            f"these layers of {path} do not fit the data and start fresh: {', '.join(fresh)}",
            InputWarning,
            stacklevel=2,
        )
    if settings.expert.lr > USUAL_LR:
        warnings.warn(
            f"expert.lr = {settings.expert.lr:g} may destroy the weights of {path}, because such "
            f"models are usually trained further with {USUAL_LR:g} or less",
            InputWarning,
            stacklevel=2,
        )
    found = find_model(path)
    if found.scheduler is None:
        predicted = "noise" if read_schedule(found) else "velocities"
        warnings.warn(
            f"{path} has no scheduler, which would say what the model predicts. It is taken to "
            f"predict {predicted}. Otherwise, put its scheduler_config.json next to config.json",
            InputWarning,
            stacklevel=2,
        )


def _try_networks(
    settings: Settings, classes: int, shape: tuple[int, ...], text: Any = 0
) -> nn.Module:
    """Build both networks and call them with one sample. Return the expert."""
    classes = classes if settings.data.conditional else 0
    condition = networks.example_condition(classes, text)
    text_options = {"text": text} if text else {}
    built = []
    for which, outputs in (("expert", None), ("router", settings.partition.experts)):
        table = getattr(settings, which)
        record = start.describe_network(table, shape, classes, outputs, text_options)
        expected = [1, *(shape if outputs is None else (outputs,))]
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            module = record.build().eval()
            try:
                answer: Any = list(module(torch.zeros(1, *shape), torch.ones(1), condition).shape)
            except Exception as error:  # the network may be a user's code
                answer = describe_exception(error)
        if answer != expected:
            raise ModelError(
                f"{which}.network = {record.network!r} returns {answer} for a sample "
                f"{[1, *shape]}, instead of the shape {expected}"
            )
        built.append(module)
    return built[0]


def check_data(settings: Settings, data: Data) -> None:
    """Check that `data` have everything that the settings need."""
    experts = settings.partition.experts
    if experts > len(data):
        raise ConfigError(
            f"partition.experts = {experts} is more than the {len(data)} samples",
            remedy="use fewer experts",
        )
    check_augmentation(settings.data, data.shape)
    needed = {
        "data.conditional = true": settings.data.conditional,
        'partition.method = "labels"': settings.partition.method == "labels",
    }
    if settings.data.text and data.texts is None:
        raise ConfigError(
            f"data.text is set, but {data.name} has no captions",
            remedy="add NAME.txt next to each image, or an array texts",
        )
    for setting, wanted in needed.items():
        if wanted and data.labels is None:
            raise ConfigError(f"{setting} needs labels, but {data.name} has no labels")
    if data.test is None:
        return
    if data.test.shape != data.shape:
        raise TaskError(
            f"{data.name}: test samples have the shape {list(data.test.shape)}, but the others "
            f"{list(data.shape)}"
        )
    if data.labels is None or data.test.labels is None:
        return
    if (wrong := data.test.labels[~torch.isin(data.test.labels, data.labels)]).numel():
        raise TaskError(
            f"{data.name}: a test sample has the label {int(wrong[0])}, which no other sample has"
        )


def check_brightness(data: Data) -> None:
    """Check that images of floats are in [−1, 1] after their conversion.

    Raises TaskError if no value is negative: then black is 0, which no setting has said.
    """
    if data.x.dtype == np.uint8 or not are_images(data.shape) or min(data.shape[-2:]) < SMALLEST:
        return
    rows = data.rows(data.statistics_indices[: data.batch_size])
    low, high = float(rows.min()), float(rows.max())
    if low < 0 or high == low:
        return
    white = 1 if high <= 1 else 255
    raise TaskError(
        f"{data.name}: the images have values from {low:.3g} to {high:.3g}, but black must be −1 "
        "and white 1",
        remedy=f"to convert them, set data.options.range = [0, {white}]",
    )


def check_cluster_sizes(arrays: Arrays, experts: int, share: float, tell: Tell) -> None:
    """Check that every expert has training samples. Warn if a requested validation set is empty."""
    held = arrays["held_out"]
    if share > 0 and not held.any():
        tell(
            f"nothing is held out for the validation (data.validation = {share}), because every "
            "group of near-duplicates is larger than that share of the samples",
            lasting=True,
        )
    sizes = np.bincount(arrays["clusters"][~held], minlength=experts)
    if (sizes == 0).any():
        raise TaskError(
            f"no sample is left to train expert {int(sizes.argmin())}: all of its cluster are held "
            "out",
            remedy="lower data.validation or partition.experts",
        )
