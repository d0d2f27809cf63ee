"""Checks the GPUs and the build of torch on a machine that is about to join a run."""

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from importlib.util import find_spec

from decent.config import Config
from decent.launcher.friends.environment import describe_misfit, libraries_built_for_torch
from decent.launcher.friends.invitation import OfferedRun
from decent.system import torch_build

BFLOAT16 = re.compile(rb"\b(bf16|bfloat16)\b(?![\"':= ]*false)", re.IGNORECASE)


class Readiness:
    """Checks this machine for the run of an `offer`, whose script gets the `arguments`."""

    def __init__(self, offer: OfferedRun, arguments: Sequence[str]) -> None:
        self._offer = offer
        self._arguments = arguments

    @cached_property
    def _gpus(self) -> torch_build.UsableGpus:
        return torch_build.try_gpus()

    def warnings(self) -> Iterator[str]:
        """Yield the reasons why the run may fail here, or be slow. None of its code runs."""
        if self._gpus.problem:
            yield self._gpus.problem
        texts = [" ".join(self._arguments).encode(errors="replace"), *self._offer.files.values()]
        if self._gpus.lack_bfloat16 and any(map(BFLOAT16.search, texts)):
            yield (
                "this run may use bfloat16, which a GPU of this machine lacks. If it fails or is "
                "slow, add the script's arguments for float16, such as: -- --bf16 false --fp16"
            )
        for name in libraries_built_for_torch(self._offer.requirements):
            if find_spec(name) is not None and (error := torch_build.import_error(name)):
                yield describe_misfit(name, error)

    def workers(self, config: Config) -> int:
        """Return how many workers this machine runs by default: one for each GPU that it uses."""
        if not config.script.is_set and config.runtime.device != "auto":
            return len(config.runtime.device.split(","))
        return max(1, self._gpus.number // config.runtime.gpus_per_worker)
