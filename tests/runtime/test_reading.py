"""Detect workers that read the same data."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from decent.observe.summary import find_warnings
from decent.runtime.training_process.first_batch import Batches, FirstBatch, batch_digest

DATA = torch.arange(12.0).view(6, 2)


def watched(train: Callable[[nn.Module, torch.optim.Optimizer], None]) -> str:
    """Return the digest of what a model is trained on."""
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    before = Batches.__next__
    first = FirstBatch(model)
    train(model, optimizer)
    found = first.close()
    assert Batches.__next__ is before
    return found


def test_the_batch_before_the_first_step_is_reported() -> None:
    """And not one that the model is only tested on."""

    def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        next(iter(DataLoader(DATA + 1)))  # to look at
        for k, batch in enumerate(DataLoader(DATA, batch_size=2)):
            optimizer.zero_grad()
            model(batch).sum().backward()
            if k == 0:
                with torch.no_grad():
                    next(iter(DataLoader(DATA + 2)))
                model.eval()
                next(iter(DataLoader(DATA + 3)))
                model.train()
            optimizer.step()

    assert watched(train) == batch_digest(DATA[:2])


def test_without_a_loader_equal_gradients_tell() -> None:
    def step(data: torch.Tensor | None) -> str:
        def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
            if data is not None:
                model(data).square().sum().backward()
            optimizer.step()

        return watched(train)

    assert len(step(DATA)) == 16
    assert step(DATA) == step(DATA.clone())
    assert step(DATA) != step(DATA + 1)
    assert step(None) == step(0 * DATA[:0]) == ""


@pytest.mark.parametrize(
    "batch",
    [torch.arange(6).view(2, 3).T, torch.ones(2, dtype=torch.bfloat16), [torch.tensor(True)],
     {"x": torch.ones(2, requires_grad=True)}, torch.tensor(1j)],
)  # fmt: skip
def test_any_tensor_has_a_digest(batch: Any) -> None:
    assert len(batch_digest(batch)) == 16


@pytest.mark.parametrize("batch", [None, "x", [], torch.ones(0), torch.ones(2, device="meta")])
def test_a_batch_without_values_has_no_digest(batch: Any) -> None:
    assert batch_digest(batch) == ""


def test_workers_with_the_same_first_batch_are_named() -> None:
    firsts = ["a", "b", "a", None, None]
    results = [{"id": k, "first_batch": first} for k, first in enumerate(firsts)]
    [notice] = find_warnings({"results": results})
    assert notice.startswith("workers 0, 2 read the same first batch")
    assert find_warnings({"results": [{"id": 0, "first_batch": "a"}, {"id": 1}]}) == []
