"""The devices that torch can use on this machine, whatever their kind, and its CPU threads."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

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


def best_device() -> str:
    """Return the first accelerator, or the CPU if there is none."""
    return find_devices(AUTO)[0]


def inference_dtype(device: torch.device) -> torch.dtype:
    """Return the precision for frozen weights: bfloat16 on a GPU that has it, else float32."""
    has_bfloat16 = device.type == "cuda" and torch.cuda.is_bf16_supported(False)
    return torch.bfloat16 if has_bfloat16 else torch.float32


def describe_accelerators() -> list[str]:
    """Return the model of each accelerator, such as "Radeon RX 7900"; or its name in torch."""
    found = []
    for name in _available()[1:]:
        module = torch.get_device_module(torch.device(name))
        found.append(module.get_device_name(name) if hasattr(module, "get_device_name") else name)
    return found


@cache
def most_precise_dtype(device: torch.device) -> torch.dtype:
    """Return the most precise float dtype of `device`: float64, or float32 (as on mps)."""
    with suppress(TypeError, RuntimeError):
        torch.zeros(1, dtype=torch.float64, device=device).add_(1)
        return torch.float64
    return torch.float32


def generator_states() -> dict[str, list[torch.Tensor]]:
    """Return the states of the accelerators' random generators by their type, such as "cuda";
    nothing if this process has not used them."""
    if not torch.accelerator.is_available():
        return {}
    accelerator = torch.device(best_device())
    module = torch.get_device_module(accelerator)
    if hasattr(module, "is_initialized") and not module.is_initialized():
        return {}
    return {accelerator.type: [module.get_rng_state(each) for each in _available()[1:]]}


def restore_generators(states: Mapping[str, Any]) -> None:
    """Restore the RNG states from `generator_states`, for the accelerators of this machine."""
    for device in map(torch.device, _available()[1:]):
        own = states.get(device.type, ())
        if device.index < len(own):
            torch.get_device_module(device).set_rng_state(own[device.index], device)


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
