"""Merges of folders respect labels, tokens and modules, as the libraries read them."""

import copy
import json
from pathlib import Path
from typing import Any

import numpy as np
import peft
import pytest
import torch
import transformers
from click.testing import CliRunner, Result
from tokenizers import Tokenizer, models

from decent.cli import main
from decent.model.run_adapters import merge_adapters
from decent.model.vector import Layout, to_vector

SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
WORDS = ["<unk>", *"abcde"]
LABELS = ["bad", "good", "ugly"]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def merge(*options: str) -> Result:
    return CliRunner().invoke(main, ["merge", "one", "two", "-o", "both", *options])


def make(kind: str, head: str, **settings: Any) -> Any:
    config = transformers.AutoConfig.for_model(
        kind, vocab_size=8, initializer_range=0.5, pad_token_id=0, **SIZES | settings
    )
    return getattr(transformers, f"AutoModelFor{head}").from_config(config).eval()


def save_tokenizer(folder: str, added: list[str]) -> None:
    core = Tokenizer(models.WordLevel({word: k for k, word in enumerate(WORDS)}, "<unk>"))
    core.add_tokens(added)
    transformers.PreTrainedTokenizerFast(tokenizer_object=core).save_pretrained(folder)


def assert_same_model(expected: Any) -> None:
    found = type(expected).from_pretrained("both").state_dict()
    torch.testing.assert_close(found, expected.state_dict())


@pytest.mark.parametrize(
    ("kind", "head"),
    [
        ("bert", "SequenceClassification"),
        ("bert", "TokenClassification"),
        ("roberta", "SequenceClassification"),
        ("distilbert", "SequenceClassification"),
        ("llama", "SequenceClassification"),
        ("vit", "ImageClassification"),
    ],
)
def test_labels_in_another_order_are_matched(kind: str, head: str) -> None:
    model = make(kind, head, id2label=dict(enumerate(LABELS)), type_vocab_size=3)
    model.save_pretrained("one")
    other = copy.deepcopy(model)
    *_, last = (each for each in other.modules() if getattr(each, "out_features", 0) == 3)
    for parameter in last.parameters():
        parameter.data = parameter.data[[1, 2, 0]]
    other.config.id2label = dict(enumerate([*LABELS[1:], LABELS[0]]))
    other.save_pretrained("two")
    assert "warning" not in merge().output
    assert_same_model(model)


def test_other_labels_are_refused() -> None:
    for name, label in (("one", "good"), ("two", "fine")):
        make("bert", "TokenClassification", id2label={0: "bad", 1: label}).save_pretrained(name)
    assert "label 'fine' in two, but not in one" in merge().output
    assert not Path("both").exists()


@pytest.mark.parametrize(
    ("kind", "head"),
    [("llama", "CausalLM"), ("gpt2", "CausalLM"), ("gpt_neox", "CausalLM"), ("bert", "MaskedLM")],
)
def test_added_tokens_in_another_order_are_matched(kind: str, head: str) -> None:
    model = make(kind, head)
    layers = model.get_input_embeddings(), model.get_output_embeddings()
    rows = {each for layer in layers for each in layer.parameters()}
    for parameter in rows:
        parameter.data.normal_()
    model.save_pretrained("one")
    expected = copy.deepcopy(model)
    for parameter in rows:
        parameter.data[6:] = parameter.data[6:].flip(0)
    model.save_pretrained("two")
    save_tokenizer("one", ["<x>", "<y>"])
    save_tokenizer("two", ["<y>", "<x>"])
    assert merge().exit_code == 0
    assert_same_model(expected)


def test_other_added_tokens_and_other_settings_are_refused() -> None:
    for name, token in (("one", "<x>"), ("two", "<y>")):
        make("llama", "CausalLM", rms_norm_eps=1e-5 * ord(token[1])).save_pretrained(name)
        save_tokenizer(name, [token])
    assert "row 6 is the token '<x>' in one, but not in two" in merge().output
    save_tokenizer("two", ["<x>"])
    assert "differ in rms_norm_eps" in merge().output
    assert not Path("both").exists()


def test_a_pipeline_of_diffusers_is_merged_module_by_module() -> None:
    import diffusers

    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"]}
    nets = [diffusers.UNet2DModel(8, block_out_channels=[32], **blocks) for _ in range(2)]
    for name, net in zip(("one", "two"), nets, strict=True):
        diffusers.DDPMPipeline(net, diffusers.DDPMScheduler()).save_pretrained(name)
    Path("one/checkpoint-5").mkdir()
    assert "left out: checkpoint-5" in merge().output
    found = diffusers.DDPMPipeline.from_pretrained("both").unet.conv_in.weight
    torch.testing.assert_close(found, sum(net.conv_in.weight for net in nets) / 2)


def test_a_module_that_one_model_lacks_leaves_no_result() -> None:
    for name in ("one", "two", "one/2_Dense"):
        make("bert", "MaskedLM").save_pretrained(name)
    Path("one/modules.json").write_text(json.dumps([{"path": ""}, {"path": "2_Dense"}]))
    assert "two has no subfolder 2_Dense" in merge().output
    assert not Path("both").exists()


@pytest.mark.parametrize("target", ["lm_head", "embed_tokens"])
@pytest.mark.parametrize("owner", ["one", "two"])
@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
def test_only_one_adapter_may_change_the_head_or_the_embedding(target: str, owner: str) -> None:
    base = make("llama", "CausalLM")
    changed = []
    for name in ("one", "two"):
        targets = ["q_proj", target] if name == owner else ["q_proj"]
        config = peft.LoraConfig(r=2, target_modules=targets, init_lora_weights=False)
        model = peft.get_peft_model(copy.deepcopy(base), config)
        model.save_pretrained(name)
        changed.append(model.merge_and_unload().state_dict())
    assert merge("--rank", "all").exit_code == 0
    found = peft.PeftModel.from_pretrained(base, "both").merge_and_unload().state_dict()
    torch.testing.assert_close(found, {k: (changed[0][k] + changed[1][k]) / 2 for k in found})


@pytest.mark.parametrize("adapter", ["experts", "AdaLoRA"])
def test_a_run_does_not_factorise_adapters_that_are_no_single_product(adapter: str) -> None:
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 6}
    base = make("qwen3_moe", "CausalLM", num_key_value_heads=2, **experts)
    config: Any = peft.AdaLoraConfig(init_r=3, target_modules=["q_proj"], total_step=9)
    if adapter == "experts":
        config = peft.LoraConfig(r=2, target_modules=[], target_parameters=["experts.down_proj"])
    model = peft.get_peft_model(base, config)
    own = [*np.random.default_rng(0).normal(size=(2, len(to_vector(model))))]
    plain = np.mean(own, 0)
    merged, _ = merge_adapters(Layout.of(model), plain, own, lambda each: np.mean(each, 0))
    assert np.array_equal(merged, plain)
