"""Only a limited number of experts is in memory, and their answers do not change."""

import torch
from torch import Tensor, nn

from decent.experts import Ensemble, lazily


class Scaled(nn.Module):
    """x·k."""

    def __init__(self, k: int) -> None:
        super().__init__()
        self.k = k

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        return x * self.k


def test_experts_are_loaded_when_they_are_needed() -> None:
    loaded: list[int] = []

    def load(k: int) -> nn.Module:
        loaded.append(k)
        return Scaled(k)

    experts = lazily([lambda k=k: load(k) for k in range(3)], keep=2)
    x, t = torch.ones(4, 2), torch.full((4,), 0.5)
    assert loaded == []
    for k in (0, 1, 0, 2, 0, 1):
        assert torch.equal(experts[k](x, t), x * k)
    assert loaded == [0, 1, 2, 1]  # the one asked longest ago leaves first

    mean = Ensemble(experts, lambda x, t, condition: torch.zeros(len(x), 3), strategy="full")
    assert torch.allclose(mean(x, t), x)
