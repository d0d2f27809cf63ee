"""How each network of an ensemble is built and trained, as it follows from the settings."""

import msgspec

from decent.experts.folder import start
from decent.experts.folder.partition import Partition
from decent.experts.model.pretrained import is_pretrained
from decent.experts.model.records import COMMON, ROUTER, STUDENT, NetworkRecord
from decent.experts.model.settings import Settings, TrainingTable


def training_table(settings: Settings, name: str) -> TrainingTable:
    """Return the settings for training the network called `name`.

    The baselines have those of an expert; `budget` gives them their steps.
    """
    table = settings.expert
    if name == ROUTER:
        return settings.router
    if name == COMMON:  # the experts continue this training, so only they lower the learning rate
        return msgspec.structs.replace(table, steps=settings.common_steps, decay=0.0, ema=0.0)
    if name == STUDENT:  # a quarter of the batch of all experts, as in the paper
        size = max(table.batch_size * settings.partition.experts // 4, table.batch_size)
        size += -size % max(table.micro_batch, 1)  # the next multiple
        weights = table.start if is_pretrained(table.start) else ""
        return msgspec.structs.replace(table, batch_size=size, start=weights)
    return table


def describe_untrained(divided: Partition, name: str) -> NetworkRecord:
    """Return the architecture, shapes and options of the network called `name`."""
    classes = divided.manifest.classes if divided.settings.data.conditional else 0
    outputs = divided.manifest.experts if name == ROUTER else None
    table = training_table(divided.settings, name)
    return start.describe_network(table, divided.shape, classes, outputs, divided.text)
