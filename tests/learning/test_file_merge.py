"""`decent merge` on model files as other programs write them."""

import json
import math
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import save_file
from torch import Tensor, nn

from decent.errors import ModelError
from decent.merge_files.file_merge import merge_files
from decent.model.model_file import load_state, save_model

State = dict[str, Tensor]
W = {"w": torch.ones(3)}


def put(path: Path, state: State, **texts: str) -> Path:
    path.parent.mkdir(exist_ok=True, parents=True)
    save_file({name: value.contiguous() for name, value in state.items()}, path, texts or None)
    return path


def merged(folder: Path, *states: State, weights: list[float] | None = None) -> State:
    paths = [put(folder / f"{k}.safetensors", state) for k, state in enumerate(states)]
    merge_files(paths, folder / "out", weights)
    return load_state(folder / "out")


# wrappers' names

Rename = Callable[[str], str]
NAMES: dict[str, Rename] = {
    "plain": str,
    "compiled": lambda name: f"_orig_mod.{name}",
    "parallel": lambda name: f"module.{name}",
    "both": lambda name: f"module._orig_mod.{name}",
    "within": lambda name: name.replace("a.", "a.module."),
    "compiled within": lambda name: name.replace("a.", "a._orig_mod."),
}


@pytest.mark.parametrize("one", NAMES)
@pytest.mark.parametrize("two", NAMES)
def test_wrappers_in_names_make_no_difference(one: str, two: str, tmp_path: Path) -> None:
    names = ("a.w", "a.b.module.w", "c")
    states = [
        {NAMES[kind](name): torch.full((2,), float(k + j)) for j, name in enumerate(names)}
        for k, kind in enumerate((one, two))
    ]
    found = merged(tmp_path, *states)
    if "parallel" in {one, two} and {one, two} <= {"parallel", "both"}:
        assert all(name.startswith("module.") for name in found)  # it may be the model's own
    elif one != two:
        assert {n.replace(".module", "") for n in found} == {"a.w", "a.b.w", "c"}
    assert not any("_orig_mod" in name for name in found)
    assert sorted(value[0].item() for value in found.values()) == [0.5, 1.5, 2.5]


def test_a_part_of_the_model_called_module_stays(tmp_path: Path) -> None:
    state = {"module.w": torch.ones(1), "w": torch.zeros(1), "net.module.w": torch.ones(1)}
    assert merged(tmp_path, state, state).keys() == state.keys()
    longer = {f"_orig_mod.{name}": value for name, value in state.items()}
    assert merged(tmp_path / "b", state, longer).keys() == state.keys()


# values without a mean, and models that take no part


@pytest.mark.parametrize("sign", [math.inf, -math.inf])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_infinities_of_one_sign_stay(sign: float, dtype: torch.dtype, tmp_path: Path) -> None:
    mask = torch.tensor([0.0, sign, 1.0]).to(dtype)
    assert torch.equal(merged(tmp_path, {"mask": mask}, {"mask": mask})["mask"], mask)
    half = torch.tensor([0.0, 2.0, 3.0]).to(dtype)
    found = merged(tmp_path / "b", {"mask": mask}, {"mask": half})["mask"]
    assert found.tolist() == [0.0, sign, 2.0]


def test_infinities_of_both_signs_are_refused_by_name(tmp_path: Path) -> None:
    mask = torch.tensor([0.0, math.inf])
    with pytest.raises(ModelError, match=r"tensor mask .*0.safe.*1.safe"):
        merged(tmp_path, {"mask": mask}, {"mask": -mask})
    norm = {"n.running_mean": torch.tensor([math.inf]), "n.running_var": torch.ones(1)}
    with pytest.raises(ModelError, match=r"tensor n.running"):
        merged(tmp_path, norm, norm)
    assert not (tmp_path / "out").exists()


BROKEN: dict[str, Callable[[Path], object]] = {
    "NaN": lambda path: put(path, {"w": torch.tensor([1, math.nan, 1])}),
    "other shapes": lambda path: put(path, {"w": torch.ones(7)}),
    "other names": lambda path: put(path, {"v": torch.ones(3)}),
    "other numbers": lambda path: put(path, {"w": torch.ones(3).half()}),
    "no model": lambda path: path.write_text("nothing"),
    "absent": lambda path: path,
}


@pytest.mark.parametrize("kind", BROKEN)
@pytest.mark.parametrize("at", [0, 1, 2])
def test_a_model_with_weight_0_is_ignored_whatever_its_content(
    kind: str, at: int, tmp_path: Path
) -> None:
    paths = [put(tmp_path / str(k), {"w": torch.full((3,), float(k))}) for k in range(3)]
    paths[at].unlink()
    BROKEN[kind](paths[at])
    weights = [0.0 if k == at else 2.0 for k in range(3)]
    merge_files(paths, tmp_path / "out", weights)
    assert load_state(tmp_path / "out")["w"].tolist() == [(3 - at) / 2] * 3
    with pytest.raises(ModelError):
        merge_files(paths, tmp_path / "no", [1, 1, 1])
    assert not (tmp_path / "no").exists()


@given(st.lists(st.sampled_from([0.0, 1.0, 1e-300, 3.5, 1e300]), min_size=1, max_size=5))
@settings(max_examples=30, deadline=None)
def test_a_weight_of_0_is_as_if_the_model_were_not_there(
    tmp_path_factory: pytest.TempPathFactory, weights: list[float]
) -> None:
    folder = tmp_path_factory.mktemp("merge")
    states = [{"w": torch.randn(4), "n": torch.tensor(k)} for k in range(len(weights))]
    if not any(weights):
        with pytest.raises(ModelError, match="at least one above 0"):
            merged(folder, *states, weights=weights)
        return
    found = merged(folder, *states, weights=weights)
    taken = [state for state, weight in zip(states, weights, strict=True) if weight]
    expected = merged(folder / "b", *taken, weights=[weight for weight in weights if weight])
    assert torch.equal(found["w"], expected["w"])
    assert found["n"] == expected["n"] == weights.index(next(w for w in weights if w))


# whole numbers, complex ones, small ones


def test_integers_come_from_the_first_model_with_a_warning_if_they_differ(tmp_path: Path) -> None:
    same = {"ids": torch.arange(3), "flag": torch.tensor([True])}
    one = same | {"seen": torch.tensor([4, 5]), "b.num_batches_tracked": torch.tensor(1)}
    two = same | {"seen": torch.tensor([4, 6]), "b.num_batches_tracked": torch.tensor(2)}
    paths = [put(tmp_path / "1", one), put(tmp_path / "2", two)]
    assert merge_files(paths, tmp_path / "out") == ["seen"]
    assert load_state(tmp_path / "out")["seen"].tolist() == [4, 5]


@pytest.mark.parametrize("name", ["l.qweight", "l.weight", "weight_packed"])
def test_quantised_weights_are_refused(name: str, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=f"{name} .*quantised"):
        merged(tmp_path, {name: torch.tensor([[1, 2]])}, {name: torch.tensor([[1, 3]])})


def test_complex_numbers_have_a_mean(tmp_path: Path) -> None:
    found = merged(tmp_path, {"z": torch.tensor([1 + 2j])}, {"z": torch.tensor([3 - 4j])})
    assert found["z"].tolist() == [2 - 1j]


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.float8_e5m2, torch.bfloat16])
def test_small_numbers_are_rounded_once(dtype: torch.dtype, tmp_path: Path) -> None:
    values = [torch.randn(50).to(dtype) for _ in range(8)]  # an eighth is exact, so ties are too
    expected = torch.stack([value.double() for value in values]).mean(0).to(dtype)
    found = merged(tmp_path, *({"w": value} for value in values))["w"]
    assert torch.equal(found.double(), expected.double())


# ties


class Language(nn.Module):
    """A language model's first and last layer."""

    def __init__(self, tie: bool) -> None:
        super().__init__()
        self.emb, self.head = nn.Embedding(6, 4), nn.Linear(4, 6, bias=False)
        if tie:
            self.head.weight = self.emb.weight


def test_tied_weights_stay_tied_or_are_refused(tmp_path: Path) -> None:
    models = [Language(True), Language(True), Language(False)]
    paths = [tmp_path / str(k) for k in range(3)]
    for model, path in zip(models, paths, strict=True):
        save_model(path, model)
    merge_files(paths[:2], tmp_path / "out")
    found = Language(True)
    found.load_state_dict(load_state(tmp_path / "out"), strict=True)
    torch.testing.assert_close(found.head.weight, (models[0].emb.weight + models[1].emb.weight) / 2)
    for mixed in ([paths[0], paths[2]], [paths[2], paths[0]]):
        with pytest.raises(ModelError, match=r"head.weight is tied to emb.weight"):
            merge_files(mixed, tmp_path / "no")


def test_tied_weights_may_be_stored_under_another_name(tmp_path: Path) -> None:
    one = put(tmp_path / "1", {"a": torch.zeros(2)}, **{"decent.aliases": '{"b": "a"}'})
    two = put(tmp_path / "2", {"b": torch.ones(2)}, **{"decent.aliases": '{"a": "b"}'})
    merge_files([one, two], tmp_path / "out")
    assert {k: v.tolist() for k, v in load_state(tmp_path / "out").items()} == {
        "a": [0.5, 0.5], "b": [0.5, 0.5],
    }  # fmt: skip


# shards, and what is no model


def sharded(folder: Path, state: State, weight_map: dict[str, str] | None = None) -> Path:
    shards = {name: f"model-{k % 2}.safetensors" for k, name in enumerate(state)}
    for shard in set(shards.values()):
        put(folder / shard, {name: state[name] for name in state if shards[name] == shard})
    index = folder / "model.safetensors.index.json"
    index.write_text(json.dumps({"metadata": {"n": 1}, "weight_map": weight_map or shards}))
    return index


def test_shards_are_read_through_their_index(tmp_path: Path) -> None:
    states = [{name: torch.randn(3, 2) for name in "abc"} for _ in range(2)]
    whole = put(tmp_path / "whole", states[1])
    merge_files([sharded(tmp_path / "hf", states[0]), whole], tmp_path / "out", [1, 3])
    for name, value in load_state(tmp_path / "out").items():
        torch.testing.assert_close(value, states[0][name] / 4 + states[1][name] * 3 / 4)


@pytest.mark.parametrize(
    ("weight_map", "words"),
    [
        ({"a": "../w"}, "'../w'.*same folder"),
        ({"a": "/etc/passwd"}, "same folder"),
        ({"a": "gone.safetensors"}, "gone.safetensors does not exist"),
        ({"z": "model-0.safetensors"}, "model-0.safetensors has no tensor z"),
        ({"a": 3}, "index of shards"),
    ],
)
def test_an_index_with_missing_files_is_refused(
    weight_map: dict[str, str], words: str, tmp_path: Path
) -> None:
    put(tmp_path / "w", W)
    index = sharded(tmp_path / "hf", {"a": torch.ones(1), "b": torch.ones(1)}, weight_map)
    with pytest.raises(ModelError, match=words):
        merge_files([index, index], tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"weight_map": {}}', "[" * 9999, "\x00"])
def test_an_invalid_index_is_refused(text: str, tmp_path: Path) -> None:
    index = tmp_path / "m.index.json"
    index.write_text(text)
    with pytest.raises(ModelError, match="index of shards"):
        merge_files([index, index], tmp_path / "out")


INSTEAD = {
    b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 3\n": "Run git lfs pull",
    b"": "is empty",
    b"<!DOCTYPE html><html>": "a web page",
    b"<html><body>404</body></html>": "a web page",
    b"PK\x03\x04rest": "torch.save",
    b"\x80\x02}q\x00.": "a pickle",
    b"GGUF\x03\x00": "a GGUF file",
    b'{"weight_map": {}}': "JSON.*index of shards",
    bytes(3): "truncated",
    (99).to_bytes(8, "little") + b"{}": "truncated",
}


@pytest.mark.parametrize("content", INSTEAD)
def test_other_files_in_place_of_a_model_are_named(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    path.write_bytes(content)
    with pytest.raises(ModelError, match=f"(?s){INSTEAD[content]}"):
        merge_files([put(tmp_path / "w", W), path], tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_the_error_for_a_folder_names_its_models(tmp_path: Path) -> None:
    index = sharded(tmp_path / "hf", dict(W))
    with pytest.raises(ModelError, match=f"folder.*Give {index}"):
        merge_files([tmp_path / "hf"] * 2, tmp_path / "out")
    put(tmp_path / "w" / "model.safetensors", W)
    with pytest.raises(ModelError, match=r"folder.*Give .*w/model.safetensors"):
        merge_files([tmp_path / "w"] * 2, tmp_path / "out")


def test_numbers_that_are_packed_are_refused(tmp_path: Path) -> None:
    packed = {"w": torch.zeros(4, dtype=torch.uint8).view(torch.float8_e8m0fnu)}
    with pytest.raises(ModelError, match=r"tensor w is F8_E8M0"):
        merged(tmp_path, packed, packed)
