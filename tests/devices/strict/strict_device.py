"""Gives torch the accelerator "strict" in every process that has this folder in PYTHONPATH.

`device.cpp` has to be compiled to `device.so` beside this file; see `../conftest.py`.
"""

from __future__ import annotations

from pathlib import Path
from types import ModuleType

import torch


class Backend(ModuleType):
    """`torch.strict`, which corresponds to `torch.cuda`. Random numbers come from the CPU, so the
    state of its generator is only stored."""

    state = torch.zeros(8, dtype=torch.uint8)

    def is_available(self) -> bool:
        return True

    def device_count(self) -> int:
        return 1

    def current_device(self) -> int:
        return 0

    def _is_in_bad_fork(self) -> bool:
        return False

    def manual_seed_all(self, seed: int) -> None:
        self.state = torch.tensor([*seed.to_bytes(8)], dtype=torch.uint8)

    def get_rng_state(self, device: object = None) -> torch.Tensor:
        return self.state.clone()

    def set_rng_state(self, state: torch.Tensor, device: object = None) -> None:
        self.state = state.clone()

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]


def register() -> None:
    """torch calls this when it is imported."""
    torch.ops.load_library(Path(__file__).with_name("device.so"))
    torch.utils.rename_privateuse1_backend("strict")
    torch._register_device_module("strict", Backend("torch.strict"))
    torch.utils.generate_methods_for_privateuse1_backend()
