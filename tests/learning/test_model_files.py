"""Model files are written completely or not at all, and merged tensor by tensor."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from cli.conftest import decent
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import save_file
from torch import Tensor, nn

from decent.errors import DamagedFile, ModelError
from decent.files import digests
from decent.merge_files.file_merge import merge_files
from decent.merge_files.merge_inputs import file_name, model_in_folder
from decent.model.model_file import (
    DTYPES,
    check_savable,
    load_metadata,
    load_state,
    save_model,
    save_run_model,
)
from decent.model.vector import Layout, bind_to_vector
from decent.runtime.training_process.gossip import Gossip


def tied() -> nn.Module:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    return model


def written(folder: Path, *states: dict[str, Tensor]) -> list[Path]:
    paths = [folder / f"{index}.safetensors" for index in range(len(states))]
    for path, state in zip(paths, states, strict=True):
        save_file(state, path)
    return paths


def test_a_bound_model_with_tied_weights_comes_back(tmp_path: Path) -> None:
    model, path = tied(), tmp_path / "new" / "model.safetensors"
    bind_to_vector(model, np.zeros(Layout.of(model).numel, np.float32))
    save_model(path, model, {"step": "12"})
    assert path.stat().st_size < 1000 + sum(t.nbytes for t in model.parameters()) + 50
    other = tied()
    other.load_state_dict(load_state(path), strict=True)
    for (name, a), b in zip(model.state_dict().items(), other.state_dict().values(), strict=True):
        assert torch.equal(a, b), name
    metadata = load_metadata(path)
    assert metadata["step"] == "12"
    assert metadata["format"] == "pt"  # some versions of transformers refuse files without it
    assert list(path.parent.iterdir()) == [path]
    assert path.stat().st_mode & 0o777 == 0o644


@given(
    st.lists(st.integers(1, 9), min_size=1, max_size=4),
    st.sampled_from([torch.float64, torch.float32, torch.float16, torch.bfloat16]),
)
@settings(max_examples=15, deadline=None)
def test_merged_files_are_the_weighted_mean(
    tmp_path_factory: pytest.TempPathFactory, weights: list[int], dtype: torch.dtype
) -> None:
    folder = tmp_path_factory.mktemp("merge")
    shapes = {"b": (3, 2), "scalar": (), "a": (5,), "none": (0, 4)}
    states = [
        {name: torch.randn(shape).to(dtype) for name, shape in shapes.items()} for _ in weights
    ]
    for index, state in enumerate(states):
        state |= {"count": torch.tensor(index + 3), "mask": torch.tensor([True, index > 0])}
    merge_files(written(folder, *states), folder / "out", weights)
    merged = load_state(folder / "out")
    for name in shapes:
        exact = sum(state[name].double() * w for state, w in zip(states, weights, strict=True))
        torch.testing.assert_close(merged[name], (exact / sum(weights)).to(dtype))
    assert merged["count"] == 3
    assert merged["mask"].tolist() == [True, False]


def test_merged_files_record_their_sources(tmp_path: Path) -> None:
    models, paths = [tied(), tied()], [tmp_path / "a", tmp_path / "b"]
    for model, path in zip(models, paths, strict=True):
        save_model(path, model, {"run": path.name})
    merge_files(paths, tmp_path / "a", [3, 1])
    merged = tied()
    merged.load_state_dict(load_state(tmp_path / "a"), strict=True)
    expected = 0.75 * models[0][0].weight + 0.25 * models[1][0].weight
    torch.testing.assert_close(merged[2].weight, expected)
    record = load_metadata(tmp_path / "a")
    assert json.loads(record["decent.sources"]) == [str(path) for path in paths]
    assert json.loads(record["decent.weights"]) == [3, 1]
    assert record["run"] == "a"


def test_norm_variances_are_pooled(tmp_path: Path) -> None:
    states = [
        {"n.running_mean": torch.tensor([mean]), "n.running_var": torch.tensor([1.0])}
        for mean in (-2.0, 2.0)
    ]
    merge_files(written(tmp_path, *states), tmp_path / "out")
    merged = load_state(tmp_path / "out")
    assert merged["n.running_mean"].item() == 0
    assert merged["n.running_var"].item() == 5.0


W = {"w": torch.ones(2), "v": torch.ones(1)}


@pytest.mark.parametrize(
    ("other", "complaint"),
    [
        ({"w": torch.ones(2)}, "1.safetensors has no tensor v, but .*0.safetensors has"),
        (W | {"z": torch.ones(1)}, "0.safetensors has no tensor z"),
        (
            W | {"w": torch.ones(3)},
            r"tensor w has shape \[3\] in .*1.safetensors, but \[2\] in",
        ),
        (W | {"w": torch.ones(2).half()}, r"tensor w is F16"),
        (W | {"w": torch.tensor([1, torch.nan])}, "1.safetensors: tensor w holds NaN"),
    ],
)
def test_mismatches_name_files_and_tensor(
    tmp_path: Path, other: dict[str, Tensor], complaint: str
) -> None:
    paths = written(tmp_path, W, other)
    out = tmp_path / "out"
    out.write_bytes(b"before")
    with pytest.raises(ModelError, match=complaint):
        merge_files(paths, out)
    assert out.read_bytes() == b"before"
    assert len(list(tmp_path.iterdir())) == 3


def test_other_files_are_refused(tmp_path: Path) -> None:
    (good,) = written(tmp_path, W)
    (tmp_path / "text").write_text("not a model")
    (tmp_path / "cut").write_bytes(good.read_bytes()[:-1])
    for name in ("text", "cut", "absent", "."):
        with pytest.raises(ModelError, match=name):
            merge_files([good, tmp_path / name], tmp_path / "out")
        with pytest.raises(ModelError):
            load_state(tmp_path / name)
    for weights in ([1.0], [1, 2, 3], [0, 0], [1, -1]):
        with pytest.raises(ModelError, match="weight"):
            merge_files([good, good], tmp_path / "out", weights)
    with pytest.raises(ModelError):
        merge_files([], tmp_path / "out")
    save_file(W, good, {"decent.aliases": '{"x": "y"}'})
    with pytest.raises(ModelError, match="aliases"):
        load_state(good)
    assert not (tmp_path / "out").exists()


class Extra(nn.Linear):
    """Keeps something beside its tensors."""

    def __init__(self, extra: object) -> None:
        super().__init__(1, 1)
        self.extra = extra

    def get_extra_state(self) -> object:
        return self.extra

    def set_extra_state(self, state: object) -> None:
        self.extra = state


class Partial(nn.Linear):
    """Leaves out what it has learned."""

    def state_dict(self, *args: object, **options: object) -> dict[str, Tensor]:  # type: ignore[override]
        return {"bias": self.bias}


def holding(*buffers: Tensor, persistent: bool = True) -> nn.Module:
    model = nn.Linear(2, 2)
    for k, buffer in enumerate(buffers):
        model.register_buffer(f"b{k}", buffer, persistent=persistent)
    return model


TABLE = torch.arange(12.0).view(3, 4)
UNSAVABLE = {
    "extra state": (lambda: Extra({"k": 1}), "_extra_state is a dict.*get_extra_state"),
    "extra text": (lambda: nn.Sequential(Extra("more")), "0._extra_state is a str"),
    "sparse": (lambda: holding(TABLE.to_sparse()), "b0 is sparse_coo"),
    "compressed": (lambda: holding(TABLE.to_sparse_csr()), "b0 is sparse_csr"),
    "quantised": (
        lambda: holding(torch.quantize_per_tensor(TABLE, 0.1, 0, torch.qint8)),
        "b0 is qint8.*persistent=False",
    ),
    "complex128": (lambda: holding(TABLE.to(torch.complex128)), "b0 is complex128"),
    "nested": (lambda: holding(torch.nested.nested_tensor([TABLE, TABLE[1:]])), "b0 is nested"),
    "meta": (lambda: holding(torch.zeros(2, device="meta")), "b0 is on the meta device"),
    "lazy": (lambda: nn.LazyLinear(2), "weight has no shape yet.*[Rr]un one batch"),
    "lazy buffer": (lambda: nn.LazyBatchNorm1d(), "has no shape yet"),
    "expanded": (lambda: holding(torch.ones(1).expand(4)), "b0 share memory.*clone"),
    "overlapping": (lambda: holding(TABLE, TABLE[1:]), "b0 and b1 share memory.*b1.clone"),
    "transposed": (lambda: holding(TABLE, TABLE.T), "b0 and b1 share memory"),
    "as other numbers": (
        lambda: holding(TABLE, TABLE.view(torch.int32)), "b0 and b1 share memory",
    ),
    "left out": (lambda: Partial(2, 2), "leaves out parameter weight"),
}  # fmt: skip


@pytest.mark.parametrize("kind", UNSAVABLE)
def test_models_that_a_file_cannot_restore_are_refused(kind: str, tmp_path: Path) -> None:
    make, words = UNSAVABLE[kind]
    model = make()
    with pytest.raises(ModelError, match=words):
        save_model(tmp_path / "model", model)
    assert not list(tmp_path.iterdir())
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))])
    with pytest.raises(ModelError, match=words):
        Gossip(model, optimizer)


def as_bytes(tensor: Tensor) -> bytes:
    return torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor).view(-1).view(
        torch.uint8
    ).numpy().tobytes()  # fmt: skip


buffers = st.builds(
    lambda shape, dtype, layout: layout(torch.randn(shape)).to(dtype),
    st.lists(st.integers(0, 3), min_size=2, max_size=2),
    st.sampled_from(sorted(DTYPES, key=str)),
    st.sampled_from([torch.clone, torch.t, lambda t: t[:, ::2], lambda t: t[1:]]),
)


@given(st.lists(buffers, max_size=4), st.booleans(), st.booleans())
@settings(max_examples=60, deadline=None)
def test_stored_models_are_restored_unchanged(
    tmp_path_factory: pytest.TempPathFactory, several: list[Tensor], tie: bool, persistent: bool
) -> None:
    def make(values: list[Tensor]) -> nn.Module:
        model = holding(*values, persistent=persistent)
        model.other = nn.Linear(2, 2)
        model.extra = Extra(torch.tensor([1, 2]))
        if tie:
            model.other.weight = model.weight
        return model

    path, model = tmp_path_factory.mktemp("model") / "model", make(several)
    check_savable(model)
    save_model(path, model)
    other = make([torch.zeros_like(value) for value in several])
    other.load_state_dict(load_state(path), strict=True)
    for (name, a), b in zip(model.state_dict().items(), other.state_dict().values(), strict=True):
        assert as_bytes(a) == as_bytes(b), name
    assert (other.other.weight is other.weight) == tie


class Inner(nn.Module):
    """Has a part that is called as a wrapper's is."""

    def __init__(self) -> None:
        super().__init__()
        self.module = nn.Linear(2, 2)
        self.norm = nn.BatchNorm1d(2)


WRAPPERS = {
    "compiled": lambda: compiled(nn.Sequential(Inner())),
    "compiled within": lambda: nn.Sequential(compiled(Inner())),
    "twice": lambda: compiled(nn.Sequential(nn.DataParallel(compiled(Inner())))),
    "parallel": lambda: nn.DataParallel(nn.Sequential(Inner())),
    "parallel within": lambda: nn.Sequential(nn.DataParallel(Inner())),
}


def compiled(model: nn.Module) -> nn.Module:
    wrapped: nn.Module = torch.compile(model)
    return wrapped


@pytest.mark.parametrize("kind", WRAPPERS)
def test_names_are_those_of_the_plain_model(kind: str, tmp_path: Path) -> None:
    plain, wrapped = nn.Sequential(Inner()), WRAPPERS[kind]()
    assert any("_orig_mod" in name or "module.0" in name or "0.module.m" in name
               for name in wrapped.state_dict())  # fmt: skip
    assert Layout.of(wrapped) == Layout.of(plain)
    save_model(tmp_path / "model", wrapped)
    plain.load_state_dict(load_state(tmp_path / "model"), strict=True)
    for a, b in zip(plain.parameters(), wrapped.parameters(), strict=True):
        assert torch.equal(a, b)


def test_a_model_with_another_digest_is_refused(tmp_path: Path) -> None:
    """Where it would be merged or loaded; without a digest it is taken as it is."""
    path, out = tmp_path / "a.safetensors", tmp_path / "out.safetensors"
    save_run_model(path, nn.Linear(3, 2))
    merge_files([path, path], out)
    whole = path.read_bytes()
    path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    for use in (lambda: merge_files([path, path], out), lambda: load_state(path)):
        with pytest.raises(DamagedFile, match=r"a\.safetensors was changed after it was written"):
            use()
    digests.digest_path(path).unlink()
    assert load_state(path)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (["model.safetensors"], "model.safetensors"),
        (["model.safetensors", "model.safetensors.index.json"], "model.safetensors"),
        (["model.safetensors", "model.fp16.safetensors"], "model.safetensors"),
        (["model.fp16.safetensors"], "model.fp16.safetensors"),
        (
            ["model-00001-of-00001.safetensors", "model.safetensors.index.json"],
            "model.safetensors.index.json",
        ),
        (
            ["model.fp16-00001-of-00001.safetensors", "model.safetensors.index.fp16.json"],
            "model.safetensors.index.fp16.json",
        ),
        (["diffusion_pytorch_model.safetensors"], "diffusion_pytorch_model.safetensors"),
        (["model.bf16.safetensors", "model.fp16.safetensors"], None),
        (["pytorch_model.bin"], None),
    ],
)
def test_the_model_in_a_folder(tmp_path: Path, files: list[str], expected: str | None) -> None:
    for name in ("config.json", "tokenizer.json", *files):
        (tmp_path / name).touch()
    if expected is None:
        with pytest.raises(ModelError):
            model_in_folder(tmp_path)
        return
    found = model_in_folder(tmp_path)
    assert found.name == expected
    assert file_name(found) == f"{expected.partition('.')[0]}.safetensors"


def test_folders_are_merged_into_one_that_the_library_loads(tmp_path: Path) -> None:
    diffusers = pytest.importorskip("diffusers")
    sizes = {
        "sample_size": 8,
        "block_out_channels": (8,),
        "layers_per_block": 1,
        "norm_num_groups": 4,
    }
    blocks = {"down_block_types": ("DownBlock2D",), "up_block_types": ("UpBlock2D",)}
    models = [diffusers.UNet2DModel(**sizes, **blocks) for _ in range(2)]
    for name, model in zip("ab", models, strict=True):
        model.save_pretrained(tmp_path / name, variant="fp16" if name == "b" else None)
    done = decent("merge", *(str(tmp_path / name) for name in "ab"), "-o", str(tmp_path / "both"))
    assert done.exit_code == 0, done.output
    merged = diffusers.UNet2DModel.from_pretrained(tmp_path / "both")
    for one, other, mean in zip(*(model.parameters() for model in (*models, merged)), strict=True):
        torch.testing.assert_close((one + other) / 2, mean)
