"""The devices that torch can use on this machine, and the number of its CPU threads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from decent.errors import ConfigError

AUTO = "auto"


def find_device(name: str) -> torch.device:
    """Return the device called `name`, such as "cpu", "cuda" or "cuda:1".

    Raises ConfigError if this machine does not have it, or if this build of torch does not see it.
    """
    available = _available()
    if name not in available and f"{name}:0" not in available:
        remedy = f"choose one of {', '.join(available)}"
        if len(available) == 1:
            remedy = "use cpu, or install a build of torch that supports your GPU"
        raise ConfigError(f"torch finds no device {name!r} on this machine", remedy=remedy)
    return torch.device(name)


def find_devices(names: str) -> list[str]:
    """Return the devices in `names`, which are separated by commas; for "auto" all accelerators, or
    the CPU if there are none. Raises ConfigError like `find_device`."""
    if names == AUTO:
        return _available()[1:] or ["cpu"]
    return [str(find_device(name.strip())) for name in names.split(",")]


def _available() -> list[str]:
    if not torch.accelerator.is_available():
        return ["cpu"]
    accelerator = torch.accelerator.current_accelerator()
    assert accelerator is not None
    count = torch.accelerator.device_count()
    return ["cpu", *(f"{accelerator.type}:{index}" for index in range(count))]


@contextmanager
def torch_threads(count: int) -> Iterator[None]:
    """Let torch use `count` CPU threads in this process, and restore the number afterwards."""
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)
