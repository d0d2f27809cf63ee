"""Sends metrics to TensorBoard, trackio or wandb as well, as `runtime.tracker` says. There each
worker is a run, and the workers of one of our runs are a group."""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, NamedTuple

from decent.errors import ConfigError, MissingExtra
from decent.files.run_folder import RunFolder
from decent.runtime.world import World


class Tracker(NamedTuple):
    """The callbacks of an experiment tracker such as wandb: `log(metrics, step)` and `close()`."""

    log: Callable[[Mapping[str, Any], int], object]
    close: Callable[[], object]


def open_tracker(world: World) -> Tracker | None:
    """Return the tracker of a worker, or None. Raises MissingExtra if its package is not installed,
    and ConfigError if it cannot start."""
    name = world.config.runtime.tracker
    if name is None or world.rank or world.folder is None:
        return None
    folder = name if world.phase == 1 else f"{name}-{world.phase}"
    try:
        with ConfigError.about(f"runtime.tracker = {name!r}"):
            if name == "tensorboard":
                return _tensorboard(str(RunFolder(world.folder).worker(world.me).path / folder))
            run = import_module(name).init(
                project="decent", name=f"{world.folder.name}/{world.me}", group=world.run
            )
            return Tracker(run.log, run.finish)
    except ConfigError as error:
        if isinstance(error.__cause__, ImportError):
            raise MissingExtra(
                f"runtime.tracker = {name!r} needs the package {name}, which is not installed",
                remedy=f"pip install {name}",
            ) from None
        raise


def _tensorboard(folder: str) -> Tracker:
    from torch.utils.tensorboard import SummaryWriter

    writer = SummaryWriter(folder)

    def log(figures: Mapping[str, Any], step: int) -> None:
        for name, value in figures.items():
            writer.add_scalar(name, value, step)

    return Tracker(log, writer.close)
