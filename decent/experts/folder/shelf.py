"""Keep experts on disk until they are used."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from decent.experts.folder.store import lazily
from decent.experts.model.flow import Model


class Shelf:
    """A list of experts of which at most `keep` are in memory.

    `loaders[k]()` loads expert k, which is then moved to `device`. Pass `experts` to an `Ensemble`.
    """

    def __init__(
        self,
        loaders: Sequence[Callable[[], nn.Module]],
        keep: int = 1,
        device: str | torch.device = "cpu",
    ) -> None:
        self.experts: list[Model] = lazily(loaders, keep, device)

    def ask(self, k: int, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the velocity of expert k."""
        return self.experts[k](x, t, condition)
