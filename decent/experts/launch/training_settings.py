"""Stores the settings with which the training of a network begins, and compares them later.

An interrupted training continues only with the settings that it began with. Settings that do not
concern the network may change: those of sampling, and those of the other kind of network.

    DIR/training/NAME.json      exists until the training has finished
"""

from pathlib import Path

import msgspec

from decent.config import Config, Strict
from decent.errors import ConfigError
from decent.experts.model import settings as reading
from decent.experts.model.records import ROUTER
from decent.experts.model.settings import (
    CommonTable,
    RouterTable,
    SamplingTable,
    Settings,
    TrainingTable,
)
from decent.files.writing import read_stored, write_stored
from decent.launcher.resume import flatten_settings

SHOWN = 3
"""the most differences that an error names"""


class TrainingSettings(Strict, frozen=True):
    """The settings that determine a trained network."""

    settings: Settings
    """with the defaults in the tables that do not concern the network"""
    steps: int
    batch_size: int
    from_experts: int = 0


def settings_file(folder: Path, name: str) -> Path:
    """Return the file that records the settings with which the training of `name` began."""
    return folder / "training" / f"{name}.json"


def budget_at_start(folder: Path, name: str) -> dict[str, int]:
    """Return the steps and batch size with which an unfinished training of `name` began, if any."""
    path = settings_file(folder, name)
    if not path.is_file():
        return {}
    began_with = read_stored(path, "training_settings", TrainingSettings)
    return {"steps": began_with.steps, "batch_size": began_with.batch_size}


def check_unchanged(folder: Path, name: str, config: Config, resumes: bool) -> None:
    """Check that the training of `name` began with the present settings, if it `resumes`.

    Otherwise store them. `config` is the configuration of its run. A training that an earlier
    version began has no such file, and is not checked. Raises ConfigError.
    """
    path = settings_file(folder, name)
    now = _relevant_settings(folder, name, config)
    if not resumes:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_stored(path, msgspec.to_builtins(now))
    elif path.is_file():
        began_with = read_stored(path, "training_settings", TrainingSettings)
        if changed := _describe_differences(began_with, now):
            raise ConfigError(
                f"{name}: the settings have changed since its training began: "
                f"{'; '.join(changed[:SHOWN])}",
                remedy="restore them, or train from the start with --again",
            )


def _relevant_settings(folder: Path, name: str, config: Config) -> TrainingSettings:
    settings = reading.read_settings(folder)
    if name == ROUTER:
        settings = msgspec.structs.replace(settings, expert=TrainingTable())
    else:
        settings = msgspec.structs.replace(settings, router=RouterTable())
    return TrainingSettings(
        settings=msgspec.structs.replace(settings, sampling=SamplingTable(), common=CommonTable()),
        steps=config.steps,
        batch_size=config.batch_size,
        from_experts=config.task.options.get("from_experts", 0),
    )


def _describe_differences(before: TrainingSettings, now: TrainingSettings) -> list[str]:
    old, new = (dict(flatten_settings(msgspec.to_builtins(each))) for each in (before, now))
    return [
        f"{key.removeprefix('settings.')} is now {new.get(key)!r}, and was {old.get(key)!r}"
        for key in sorted({*old, *new})
        if old.get(key) != new.get(key)
    ]
