"""What a model holds beside the vector: every kind by its policy, and the same from the merge of a
run as from files."""

import copy
import math
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn.utils import parametrizations, spectral_norm

from decent.config import MergeTable
from decent.errors import ModelError
from decent.merge import average
from decent.merge_files.file_merge import merge_files
from decent.model import buffers
from decent.model.model_file import load_state, save_model
from decent.model.vector import load_vector, to_vector

AVERAGE = MergeTable(norm_statistics="average")


class Meeting:
    """The mean over threads, in messages of the model's precision, as `Gossip.mean` takes it."""

    def __init__(self, n: int, dtype: str = "float32") -> None:
        self.n, self.dtype, self.sizes = n, dtype, list[int]()
        self._given: dict[int, tuple[Any, float]] = {}
        self._barrier = Barrier(n, timeout=20)

    def mean(self, me: int, vectors: Iterable[Any], weights: Sequence[float]) -> Any:
        [vector], [weight] = vectors, weights
        rough = self._mean(me, vector, weight)
        rest = np.where(np.isfinite(rough), vector - np.where(np.isfinite(rough), rough, 0), 0)
        return rough + self._mean(me, rest, weight)

    def _mean(self, me: int, vector: Any, weight: float) -> Any:
        self._given[me] = np.asarray(vector, self.dtype), weight
        if self._barrier.wait() == 0:
            self.sizes.append(vector.size)
        vectors, weights = zip(*(self._given[k] for k in range(self.n)), strict=True)
        found = average(vectors, weights).astype(np.float64)
        self._barrier.wait()
        return found


def merge_live(
    models: Sequence[nn.Module], weights: Sequence[float], table: MergeTable = AVERAGE
) -> tuple[list[dict[str, Any]], Meeting]:
    """The merge of a run: parameters first, then the rest; each model becomes the merged one."""
    mean = average([to_vector(model) for model in models], list(weights))
    meeting = Meeting(len(models))

    def act(me: int) -> dict[str, Any]:
        load_vector(models[me], mean)
        own = buffers.WeightedModel(models[me], weights[me])
        return buffers.merge_buffers([own], table, partial(meeting.mean, me), len(models))

    with ThreadPoolExecutor(len(models)) as threads:
        return list(threads.map(act, range(len(models)))), meeting


def held(**buffers: Tensor) -> nn.Module:
    model = nn.Linear(2, 2)
    for name, buffer in buffers.items():
        model.register_buffer(name, buffer, persistent=name != "passing")
    return model


def unlike(model: nn.Module) -> nn.Module:
    """Trained a little, on data of its own: all that it holds moves."""
    with torch.no_grad():
        for tensor in (*model.parameters(), *model.buffers()):
            if tensor.is_floating_point() and tensor.isfinite().all():
                tensor += 0.2 * torch.rand_like(tensor)
    return model.train()


def ran(model: nn.Module, *shape: int) -> nn.Module:
    with torch.no_grad():  # so that the older hook's weight can be copied
        for _ in range(3):
            unlike(model)(torch.randn(*shape) * 2 + torch.randn(1))
    return model


ZOO: dict[str, Callable[[], nn.Module]] = {
    "batch norm": lambda: ran(nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)), 6, 3),
    "synchronised": lambda: unlike(nn.Sequential(nn.Linear(3, 4), nn.SyncBatchNorm(4))),
    "instance norm": lambda: ran(
        nn.Sequential(nn.Conv1d(2, 3, 1), nn.InstanceNorm1d(3, track_running_stats=True)), 4, 2, 7
    ),
    "spectral norm": lambda: ran(parametrizations.spectral_norm(nn.Linear(3, 5)), 4, 3),
    "square": lambda: ran(parametrizations.spectral_norm(nn.Conv1d(3, 3, 3)), 4, 3, 9),
    "transposed": lambda: ran(
        parametrizations.spectral_norm(nn.ConvTranspose1d(3, 2, 3), dim=1), 4, 3, 9
    ),
    "the older hook": lambda: ran(spectral_norm(nn.Conv1d(2, 4, 3)), 4, 2, 9),
    "codebook": lambda: unlike(held(codes=torch.randn(4, 3), sizes=torch.rand(4))),
    "positions": lambda: held(table=torch.arange(12.0).view(3, 4), passing=torch.randn(2)),
    "mask": lambda: held(mask=torch.full((3, 3), -math.inf).triu(1), low=torch.tensor([math.nan])),
    "half": lambda: unlike(held(scale=torch.rand(3).half(), other=torch.rand(2).bfloat16())),
    "double": lambda: unlike(held(scale=torch.rand(3).double())),
    "complex": lambda: held(turns=torch.randn(3, dtype=torch.complex64)),
    "frozen": lambda: nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False)),
    "whole numbers": lambda: held(steps=torch.randint(9, (2,)), flags=torch.tensor([True])),
    "none": lambda: nn.Linear(2, 3),
}


@pytest.mark.parametrize("kind", ZOO)
@given(st.lists(st.integers(1, 5), min_size=2, max_size=4), st.booleans())
@settings(max_examples=4, deadline=None)
def test_runs_and_files_are_merged_in_the_same_way(
    tmp_path_factory: pytest.TempPathFactory, kind: str, weights: list[int], same: bool
) -> None:
    folder = tmp_path_factory.mktemp("merge")
    torch.manual_seed(sum(weights))
    models = [ZOO[kind]() for _ in weights]
    if same:
        models = [copy.deepcopy(models[0]) for _ in weights]
    paths = [folder / str(k) for k in range(len(models))]
    for model, path in zip(models, paths, strict=True):
        save_model(path, model)
    before = models[0].state_dict() if same else {}
    before = {name: value.clone() for name, value in before.items()}
    merge_live(models, weights)
    save_model(folder / "run", models[0])
    if kind != "mask":  # files refuse NaN
        merge_files(paths, folder / "files", weights)
        expected = load_state(folder / "files")
        for name, value in load_state(folder / "run").items():
            torch.testing.assert_close(value, expected[name], rtol=1e-5, atol=1e-6, msg=name)
    vectors = "spectral" in kind or kind in ("square", "transposed", "the older hook")
    for name, value in before.items():
        if not vectors:
            torch.testing.assert_close(
                models[0].state_dict()[name], value, rtol=0, atol=0, equal_nan=True, msg=name
            )  # fmt: skip
    states = [model.state_dict() for model in models]
    for name, value in states[0].items():
        if not vectors and kind != "whole numbers":
            for other in states[1:]:
                if value.is_floating_point():
                    torch.testing.assert_close(other[name], value, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("kind", ["spectral norm", "square", "transposed", "the older hook"])
def test_a_merged_weight_matches_its_stored_norm(kind: str) -> None:
    torch.manual_seed(0)
    models = [ZOO[kind]() for _ in range(3)]
    for k, model in enumerate(models):  # signs mean nothing
        for name, buffer in model.named_buffers():
            if name.endswith(("_u", "_v")):
                buffer *= (-1) ** k
    [said, *_], _ = merge_live(models, [1, 2, 3])
    model = models[0].eval()
    x = torch.zeros(1, *((3,) if kind == "spectral norm" else (2 if "hook" in kind else 3, 9)))
    model(x)  # the older hook makes its weight in forward
    dim = 1 if kind == "transposed" else 0
    matrix = torch.movedim(model.weight.detach(), dim, 0).flatten(1)
    assert torch.linalg.matrix_norm(matrix, 2).item() == pytest.approx(1, abs=1e-5)
    assert said["spectral norm"] == {"policy": "computed again", "tensors": 2}


def test_equal_buffers_are_not_sent() -> None:
    """A big frozen model with a small learnable part: digests travel, and no value of it."""
    backbone = nn.Linear(300, 300).requires_grad_(False)
    models = [nn.Sequential(copy.deepcopy(backbone), nn.Linear(2, 2)) for _ in range(3)]
    said, meeting = merge_live(models, [1, 1, 1])
    assert sum(meeting.sizes) < 1000
    assert said[0] == {"frozen parameters": {"policy": "average", "tensors": 2}}
    for model in models:
        assert torch.equal(model[0].weight, backbone.weight)


def test_buffers_of_different_shapes_stay_local_with_a_warning() -> None:
    models = [held(seen=torch.full((2 + k,), float(k))) for k in range(3)]
    said, _ = merge_live(models, [1, 1, 1])
    assert {s["buffers"]["policy"] for s in said} == {
        "local, because shapes differ between workers"
    }
    for k, model in enumerate(models):
        assert (model.seen == k).all()


LOCAL = MergeTable(norm_statistics="local", buffers="local")


def test_local_buffers_are_not_merged() -> None:
    models = [nn.Sequential(ZOO["batch norm"](), ZOO["codebook"]()) for _ in range(2)]
    before = [{name: b.clone() for name, b in model.named_buffers()} for model in models]
    said, meeting = merge_live(models, [1, 1], LOCAL)
    assert meeting.sizes == []
    for model, old in zip(models, before, strict=True):
        assert all(torch.equal(b, old[name]) for name, b in model.named_buffers())
    assert {kind: each["policy"] for kind, each in said[0].items()} == {
        "norm statistics": "local", "buffers": "local", "whole numbers": "the lowest worker's",
    }  # fmt: skip


def test_every_tensor_of_a_file_has_a_kind() -> None:
    for kind, make in ZOO.items():
        model = make()
        found = buffers.tensors_by_kind(model)
        learnable = {name for name, p in model.named_parameters() if p.requires_grad}
        kept = [
            name for each, group in found.items() if each != buffers.NOT_SAVED for name in group
        ]
        assert sorted([*learnable, *kept]) == sorted(model.state_dict()), kind


@pytest.mark.parametrize("kind", ZOO)
def test_collected_buffers_are_restored(kind: str) -> None:
    model = ZOO[kind]()
    before = copy.deepcopy(model.state_dict())
    tensors = buffers.averaged_tensors(model, AVERAGE)
    buffers.restore_tensors(tensors, buffers.flatten_tensors(tensors))
    for name, value in model.state_dict().items():
        torch.testing.assert_close(value, before[name], rtol=1e-6, atol=1e-7, equal_nan=True)
    with pytest.raises(ModelError, match="3333"):
        buffers.restore_tensors(tensors, np.zeros(3333))
