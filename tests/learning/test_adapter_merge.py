"""The merge of adapters: the result changes a model by the mean of their changes.

peft itself computes what each adapter changes.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from decent.errors import ConfigError, InputError, ModelError
from decent.merge import get
from decent.merge_files.file_merge import MergedFile, merge_models
from decent.model.model_file import load_metadata, load_state, save_model

State = dict[str, Tensor]
MODULES = ("embed", "deep.first", "deep.last", "conv")
MODEL = "adapter_model.safetensors"
CONFIG = "adapter_config.json"


class Net(nn.Module):
    """A model with all kinds of modules that LoRA adapts."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(9, 5)
        self.deep = nn.ModuleDict({"first": nn.Linear(5, 7), "last": nn.Linear(7, 6)})
        self.conv = nn.Conv2d(3, 4, 3)
        self.grouped = nn.Conv2d(4, 6, 3, groups=2)
        self.norm = nn.LayerNorm(6)
        self.head = nn.Linear(6, 2)


@pytest.fixture(scope="module")
def peft() -> Iterator[Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        yield pytest.importorskip("peft")


def base_model() -> Net:
    torch.manual_seed(0)
    return Net()


def randomise(model: nn.Module, seed: int) -> None:
    """Give random values to all parameters that an adapter trains."""
    torch.manual_seed(seed)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = torch.randn_like(parameter)


def make_adapter(peft: Any, folder: Path, seed: int = 0, **options: Any) -> Any:
    """Save a random adapter, and return the model with it."""
    defaults = {"target_modules": [*MODULES], "init_lora_weights": False}
    model = peft.get_peft_model(base_model(), peft.LoraConfig(**defaults | options))
    randomise(model, seed)
    model.save_pretrained(folder)
    return model


def save_adapter(peft: Any, folder: Path, seed: int = 0, **options: Any) -> State:
    """Save a random adapter. Returns the weights of the model with it."""
    return dict(make_adapter(peft, folder, seed, **options).merge_and_unload().state_dict())


def load_adapter(peft: Any, folder: Path) -> State:
    """Return the weights of the model with the adapter in `folder`."""
    model = peft.PeftModel.from_pretrained(base_model(), folder)
    return dict(model.merge_and_unload().state_dict())


def merge(folders: list[Path], out: Path, *arguments: Any, **options: Any) -> MergedFile:
    return merge_models([folder / MODEL for folder in folders], out / MODEL, *arguments, **options)


def mean_state(states: list[State], weights: list[float]) -> State:
    """Return the mean of several models."""
    return {
        name: sum(w * state[name].double() for w, state in zip(weights, states, strict=True))
        / sum(weights)
        for name in states[0]
    }


def assert_equal(found: State, expected: State) -> None:
    for name, value in found.items():
        torch.testing.assert_close(value.double(), expected[name], atol=1e-4, rtol=1e-4, msg=name)


@st.composite
def adapter_options(draw: st.DrawFn) -> dict[str, Any]:
    modules = draw(st.lists(st.sampled_from(MODULES), min_size=1, unique=True))
    names = st.sampled_from([*modules, "deep.*", "first"])
    patterns = st.dictionaries(names, st.integers(1, 4), max_size=2)
    return {
        "target_modules": modules,
        "r": draw(st.integers(1, 4)),
        "lora_alpha": draw(st.integers(1, 9)),
        "use_rslora": draw(st.booleans()),
        "rank_pattern": draw(patterns),
        "alpha_pattern": draw(patterns),
    }


FOUR_ADAPTERS = st.lists(adapter_options(), min_size=4, max_size=4)
FOUR_WEIGHTS = st.lists(st.floats(0.1, 10), min_size=4, max_size=4)


@pytest.mark.filterwarnings("ignore:The following .*_pattern keys did not match")
@settings(max_examples=15)
@given(FOUR_ADAPTERS, FOUR_WEIGHTS)
def test_an_adapter_of_full_rank_has_the_mean_change(
    peft: Any, options: list[dict[str, Any]], weights: list[float]
) -> None:
    with TemporaryDirectory() as name:
        folders = [Path(name, str(k)) for k in range(4)]
        states = [save_adapter(peft, folders[k], k, **options[k]) for k in range(4)]
        merge(folders, Path(name, "out"), weights, rank="all")
        assert_equal(load_adapter(peft, Path(name, "out")), mean_state(states, weights))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:The following .*_pattern keys did not match")
@settings(max_examples=15)
@given(FOUR_ADAPTERS, st.none() | st.integers(1, 6))
def test_a_lower_rank_gives_the_best_approximation(
    peft: Any, options: list[dict[str, Any]], rank: int | None
) -> None:
    with TemporaryDirectory() as name:
        folders = [Path(name, str(k)) for k in range(4)]
        states = [save_adapter(peft, folders[k], k, **options[k]) for k in range(4)]
        done = merge(folders, Path(name, "out"), rank=rank)
        found = load_adapter(peft, Path(name, "out"))
        factors = load_file(Path(name, "out", MODEL))
        base = base_model().state_dict()
        expected = mean_state(states, [1.0] * 4)
        lost = total = 0.0
        for module in MODULES:
            weight = f"{module}.weight"
            kept = [len(value) for key, value in factors.items() if f".{module}.lora" in key]
            change = (expected[weight] - base[weight].double()).flatten(1)
            error = torch.linalg.norm((found[weight] - expected[weight]).flatten(1))
            values = torch.linalg.svdvals(change)
            left_out = torch.linalg.norm(values[min(kept, default=0) :])
            torch.testing.assert_close(error, left_out, atol=1e-4, rtol=1e-4)
            if kept and rank is not None:
                assert rank in kept
            lost += float(left_out) ** 2
            total += float(torch.linalg.norm(values)) ** 2
        assert done.layers is not None
        assert done.layers.lost == pytest.approx((lost / total) ** 0.5, abs=1e-4)


def test_biases_and_whole_modules_have_their_mean(peft: Any, tmp_path: Path) -> None:
    options = {"bias": "all", "modules_to_save": ["head"], "lora_bias": True}
    options |= {"target_modules": ["first", "last"]}
    folders = [tmp_path / str(k) for k in range(3)]
    states = [
        save_adapter(peft, folder, k, lora_alpha=k + 1, **options)
        for k, folder in enumerate(folders)
    ]
    merge(folders, tmp_path / "out", rank="all")
    assert_equal(load_adapter(peft, tmp_path / "out"), mean_state(states, [1.0] * 3))


@pytest.mark.filterwarnings("ignore:LoRA adapter added to ConvNd layer with groups")
def test_convolutions_with_groups(peft: Any, tmp_path: Path) -> None:
    options = {"target_modules": ["grouped"], "r": 2}
    folders = [tmp_path / "0", tmp_path / "1"]
    models = [make_adapter(peft, folders[k], k, lora_alpha=k + 1, **options) for k in range(2)]
    merge(folders, tmp_path / "out", rank="all")
    models.append(peft.PeftModel.from_pretrained(base_model(), tmp_path / "out"))
    images = torch.randn(2, 4, 5, 5)
    one, two, mean = (model.base_model.model.grouped(images) for model in models)
    torch.testing.assert_close(mean, (one + two) / 2, atol=1e-4, rtol=1e-4)
    with pytest.raises(ConfigError):
        merge(folders, tmp_path / "odd", rank=3)


def test_training_can_use_every_rank_of_the_merged_adapter(peft: Any, tmp_path: Path) -> None:
    """Where A and B are both 0, no gradient would ever change them."""
    for k in range(2):
        save_adapter(peft, tmp_path / str(k), 0, target_modules=["first"], r=2, lora_alpha=4)
    merge([tmp_path / "0", tmp_path / "1"], tmp_path / "out", rank=5)
    model = peft.PeftModel.from_pretrained(base_model(), tmp_path / "out", is_trainable=True)
    layer = model.base_model.model.deep["first"]
    layer(torch.randn(30, 5)).square().sum().backward()
    assert layer.scaling["default"] == 2
    assert (layer.lora_B["default"].weight.grad != 0).all()


def test_linear_types_have_the_mean_of_their_parameters(peft: Any, tmp_path: Path) -> None:
    configs = {
        "ia3": peft.IA3Config(target_modules=["first", "last"], feedforward_modules=["last"]),
        "norm": peft.LNTuningConfig(target_modules=["norm"]),
    }
    for kind, config in configs.items():
        states = []
        for k in range(2):
            model = peft.get_peft_model(base_model(), config)
            randomise(model, k)
            model.save_pretrained(tmp_path / f"{kind}{k}")
            states.append(dict(model.merge_and_unload().state_dict()))
        out = tmp_path / kind
        merge([tmp_path / f"{kind}0", tmp_path / f"{kind}1"], out, [3.0, 1.0])
        (out / CONFIG).write_bytes((tmp_path / f"{kind}0" / CONFIG).read_bytes())
        assert_equal(load_adapter(peft, out), mean_state(states, [3.0, 1.0]))


def test_transformers_and_peft_load_the_result(peft: Any, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {
        "vocab_size": 20,
        "hidden_size": 8,
        "intermediate_size": 12,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
    }
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)).save_pretrained(
        tmp_path / "base"
    )

    def base() -> Any:
        return transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base")

    states = []
    for k, modules in enumerate((["q_proj", "v_proj"], ["q_proj", "down_proj"])):
        config = peft.LoraConfig(
            task_type="CAUSAL_LM", r=2 + k, lora_alpha=4, target_modules=modules
        )
        model = peft.get_peft_model(base(), config)
        randomise(model, k)
        model.save_pretrained(tmp_path / str(k))
        states.append(dict(model.merge_and_unload().state_dict()))
    mean = base()
    mean.load_state_dict(mean_state(states, [1.0, 1.0]))
    words = torch.arange(20)[None]
    merge([tmp_path / "0", tmp_path / "1"], tmp_path / "out", rank="all")
    by_peft = peft.PeftModel.from_pretrained(base(), tmp_path / "out")
    torch.testing.assert_close(by_peft(words).logits, mean(words).logits, atol=1e-4, rtol=1e-4)
    by_transformers = base()
    by_transformers.load_adapter(str(tmp_path / "out"))
    found = by_transformers(words).logits
    torch.testing.assert_close(found, mean(words).logits, atol=1e-4, rtol=1e-4)


# adapters in files, without peft

A = "base_model.model.deep.first.lora_A.weight"
B = "base_model.model.deep.first.lora_B.weight"


def write(folder: Path, state: State | None = None, **changes: Any) -> Path:
    """Write an adapter of rank 2 with these `changes` of its configuration."""
    folder.mkdir(parents=True)
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 4, "target_modules": ["first"]}
    save_file(
        {A: torch.randn(2, 5), B: torch.randn(7, 2)} if state is None else state, folder / MODEL
    )
    (folder / CONFIG).write_text(json.dumps(config | changes))
    return folder


UNSUPPORTED: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "DoRA": ({"use_dora": True}, {}),
    "AdaLoRA": ({"peft_type": "ADALORA"}, {}),
    "LoHa": ({"peft_type": "LOHA"}, {}),
    "an unknown type": ({"peft_type": None}, {}),
    "PiSSA": ({"init_lora_weights": "pissa_niter_4"}, {}),
    "another task": ({"task_type": "CAUSAL_LM"}, {"task_type": "SEQ_CLS"}),
    "another type": ({"peft_type": "IA3"}, {}),
    "other tokens": ({"trainable_token_indices": [1]}, {"trainable_token_indices": [2]}),
    "a setting that decent does not know": ({"use_new_variant": True}, {}),
    "another rank than in the configuration": ({"r": 3}, {}),
    "an invalid rank": ({"r": "two"}, {}),
    "rank 0": ({"r": 0}, {}),
}


@pytest.mark.parametrize("case", UNSUPPORTED)
def test_what_is_not_supported_is_refused(case: str, tmp_path: Path) -> None:
    one, two = UNSUPPORTED[case]
    folders = [write(tmp_path / "one", **one), write(tmp_path / "two", **two)]
    for order in (folders, folders[::-1]):
        with pytest.raises(ModelError) as caught:
            merge(order, tmp_path / "out")
        assert caught.value.remedy
    assert not (tmp_path / "out").exists()


def plain(folder: Path, *states: State, **options: Any) -> State:
    """Merge files without a configuration."""
    for k, state in enumerate(states):
        save_file(state, folder / f"{k}.safetensors")
    files = [folder / f"{k}.safetensors" for k in range(len(states))]
    merge_models(files, folder / "merged.safetensors", same=["scale"], **options)
    return load_file(folder / "merged.safetensors")


def factors(rank: int = 2, a: str = A, b: str = B) -> State:
    return {a: torch.randn(rank, 5), b: torch.randn(7, rank)}


@pytest.mark.parametrize(
    "other",
    [
        factors(3),
        {},
        factors() | {A.replace("lora_A", "lora_magnitude_vector"): torch.ones(7)},
        {A: torch.full((2, 5), torch.nan), B: torch.ones(7, 2)},
        {A: torch.ones(2, 5), B: torch.ones(7, 3)},
        {A: torch.ones(2, 6), B: torch.ones(7, 2)},
        factors() | {"head.weight": torch.ones(2)},
    ],
    ids=["another rank", "no layer", "DoRA", "NaN", "no product", "another shape", "a module"],
)
def test_files_that_do_not_match_are_refused(other: State, tmp_path: Path) -> None:
    for states in ((factors(), other), (other, factors())):
        with pytest.raises(ModelError):
            plain(tmp_path, *states)
    assert not (tmp_path / "merged.safetensors").exists()


def test_methods_and_ranks_that_do_not_fit_are_refused(tmp_path: Path) -> None:
    for options in ({"operator": get("median")}, {"rank": 2}):
        with pytest.raises(InputError):
            plain(tmp_path, factors(), factors(), **options)
    with pytest.raises(ConfigError):
        plain(tmp_path, {"w": torch.ones(2)}, {"w": torch.ones(2)}, rank=2)


def test_the_mean_needs_no_base(tmp_path: Path) -> None:
    state = factors()
    save_file({"w": torch.ones(1)}, tmp_path / "base")
    assert plain(tmp_path, state, state, base=tmp_path / "base").keys() == state.keys()


def test_models_of_a_run_with_an_adapter(tmp_path: Path) -> None:
    """Factors are merged by their products, and all other tensors as usual."""
    a, b = (name.replace(".weight", ".default.weight") for name in (A, B))
    states = [factors(2, a, b) | {"w": torch.full((3,), float(k))} for k in range(2)]
    states[1][a] = states[0][a]  # so the mean has the same rank
    merged = plain(tmp_path, *states)
    assert torch.equal(merged["w"], torch.full((3,), 0.5))
    assert torch.equal(merged[a], states[0][a])
    torch.testing.assert_close(merged[b], (states[0][b] + states[1][b]) / 2)


@pytest.mark.parametrize(
    ("a", "b"),
    [("q.lora_down.weight", "q.lora_up.weight"), ("q_lora.down.weight", "q_lora.up.weight")],
)
def test_names_of_other_programs(a: str, b: str, tmp_path: Path) -> None:
    states = [factors(2, a, b), factors(2, a, b)]
    alphas = [1.0, 1.0]
    if "lora_down" in a:  # kohya's scripts store α
        alphas = [1.0, 3.0]
        for state, alpha in zip(states, alphas, strict=True):
            state["q.alpha"] = torch.tensor(alpha)
    change = sum(alpha * s[b] @ s[a] for alpha, s in zip(alphas, states, strict=True)) / 2
    merged = plain(tmp_path, *states)
    u, values, v = torch.linalg.svd(torch.as_tensor(change))
    best = u[:, :2] * values[:2] @ v[:2]
    torch.testing.assert_close(merged[b] @ merged[a], best, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(("m", "n"), [(5, 5), (4, 8), (8, 4)])
def test_models_that_multiply_from_the_left(m: int, n: int, tmp_path: Path) -> None:
    """Adapters written by hand often compute x·A·B, with A [m, r] and B [r, n]."""
    states = [{"lora.A": torch.randn(m, 2), "lora.B": torch.randn(2, n)} for _ in range(2)]
    states[1]["lora.B"] = states[0]["lora.B"]  # so the mean has the same rank
    merged = plain(tmp_path, *states)
    mean = (states[0]["lora.A"] + states[1]["lora.A"]) @ states[0]["lora.B"] / 2
    torch.testing.assert_close(merged["lora.A"] @ merged["lora.B"], mean)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
def test_the_dtype_stays(dtype: torch.dtype, tmp_path: Path) -> None:
    states = [{name: value.to(dtype) for name, value in factors().items()} for _ in range(2)]
    assert {value.dtype for value in plain(tmp_path, *states).values()} == {dtype}


def test_adapters_may_have_different_dtypes(tmp_path: Path) -> None:
    states = [factors(), factors()]
    states[0][A] = states[0][A].bfloat16()
    states[1][B] = states[1][B].half()
    merged = plain(tmp_path, *states)
    assert (merged[A].dtype, merged[B].dtype) == (torch.bfloat16, torch.float32)


def test_equal_adapters_stay_as_they_are(tmp_path: Path) -> None:
    state = factors()
    merged = plain(tmp_path, state, state, state)
    assert all(torch.equal(merged[name], value) for name, value in state.items())


def test_a_file_needs_a_configuration_that_fits(tmp_path: Path) -> None:
    """Without a folder for the result, it is used with the first adapter's configuration."""
    files = [
        write(tmp_path / name, lora_alpha=alpha) / MODEL for name, alpha in (("a", 2), ("b", 8))
    ]
    merge_models(files, tmp_path / "out.safetensors")
    assert [*tmp_path.glob("*.json")] == []
    with pytest.raises(ConfigError):
        merge_models(files, tmp_path / "other.safetensors", rank=3)


@pytest.mark.parametrize(
    ("name", "revision", "is_same"),
    [
        ("org/llama/", None, True),
        ("/x/models--org--llama/snapshots/12ab", "v1", True),
        (None, None, True),
        ("org/llama", "v2", False),
        ("org/mistral", None, False),
        ("other/llama", None, False),
        ("/data/llama", None, False),
    ],
)
def test_other_base_models_are_refused(
    name: str | None, revision: str | None, is_same: bool, tmp_path: Path
) -> None:
    folders = [
        write(tmp_path / "unnamed"),
        write(tmp_path / "a", base_model_name_or_path="org/llama", revision="v1"),
        write(tmp_path / "b", base_model_name_or_path=name, revision=revision),
    ]
    if not is_same:
        with pytest.raises(ModelError, match="was trained on"):
            merge(folders, tmp_path / "out")
    merge(folders, tmp_path / "out", same=[] if is_same else ["base"])


def test_metadata_of_diffusers_with_another_scale_are_refused(tmp_path: Path) -> None:
    files = [tmp_path / f"{k}.safetensors" for k in range(2)]
    for path, alpha in zip(files, (2, 4), strict=True):
        settings = {"unet.r": 2, "unet.lora_alpha": alpha}
        save_file(factors(), path, {"lora_adapter_metadata": json.dumps(settings)})
    with pytest.raises(ModelError):
        merge_models(files, tmp_path / "out")


@pytest.mark.parametrize("use_rslora", [False, True])
def test_an_exact_merge_keeps_the_scale_in_metadata_of_diffusers(
    use_rslora: bool, tmp_path: Path
) -> None:
    def change(path: Path) -> torch.Tensor:
        found = json.loads(load_metadata(path)["lora_adapter_metadata"])
        state = load_file(path)
        rank = found["unet.rank_pattern"]["first"]
        assert rank == len(state[A])
        return found["unet.lora_alpha"] / rank ** (1 - use_rslora / 2) * state[B] @ state[A]

    settings = {"r": 4, "rank_pattern": {"first": 2}, "lora_alpha": 3, "use_rslora": use_rslora}
    text = json.dumps({f"unet.{key}": value for key, value in settings.items()})
    files = [tmp_path / f"{k}.safetensors" for k in range(3)]
    for path in files:
        save_file(factors(), path, {"lora_adapter_metadata": text})
    merge_models(files, tmp_path / "out", rank="all")
    torch.testing.assert_close(change(tmp_path / "out"), sum(map(change, files)) / 3)


def test_adapters_of_experts_are_refused(peft: Any, tmp_path: Path) -> None:
    class Experts(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.up = nn.Parameter(torch.randn(3, 4, 5))

    config = peft.LoraConfig(r=2, target_modules=[], target_parameters=["experts.up"])
    model = peft.get_peft_model(nn.ModuleDict({"experts": Experts()}), config)
    model.save_pretrained(tmp_path / "adapter")
    save_model(tmp_path / "whole", model)
    for path in (tmp_path / "adapter" / MODEL, tmp_path / "whole"):
        with pytest.raises(ModelError):
            merge_models([path, path], tmp_path / "out")


def test_a_layer_may_be_used_twice(tmp_path: Path) -> None:
    """Its factors are stored under one of their names."""
    shared = nn.Module()
    shared.lora_A = nn.Linear(5, 2, bias=False)
    shared.lora_B = nn.Linear(2, 7, bias=False)
    for k, names in enumerate((("one", "two"), ("two", "one"))):
        model = nn.ModuleDict(dict.fromkeys(names, shared))
        save_model(tmp_path / f"{k}.safetensors", model)
    merge_models(
        [tmp_path / f"{k}.safetensors" for k in range(2)], tmp_path / "out", same=["scale"]
    )
    assert load_state(tmp_path / "out").keys() == model.state_dict().keys()
