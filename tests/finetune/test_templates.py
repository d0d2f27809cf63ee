"""Tokens and masks are those of TRL and transformers, for each chat template that TRL ships."""

import re
from collections import Counter
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from datasets import Dataset
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer
from trl.chat_template_utils import get_training_chat_template

from decent.tasks.finetune import templates
from decent.tasks.finetune.columns import samples_in_row
from decent.tasks.finetune.tokens import Tokens, tokenize

FOLDER = Path(str(files("trl"))) / "chat_templates"
NAMES = sorted(each.stem for each in FOLDER.glob("*.jinja") if not each.stem.endswith("_training"))
SPECIAL = re.compile(r"<\|[\w:/]+\|?>|<\w+\|>|<｜[\w▁]+｜>|<(?:start|end)_of_\w+>|\[/?INST\]")
TOOL = {
    "type": "function",
    "function": {
        "name": "weather",
        "description": "Looks outside.",
        "parameters": {
            "type": "object",
            "properties": {"town": {"type": "string", "description": "Where."}},
            "required": ["town"],
        },
    },
}
CALL = {
    "id": "call00001",
    "type": "function",
    "function": {"name": "weather", "arguments": {"town": "Oslo"}},
}


def chat(*turns: str) -> list[dict[str, Any]]:
    return [{"role": a, "content": b} for a, b in zip(turns[::2], turns[1::2], strict=True)]


TWO_TURNS = chat("user", "Who?", "assistant", "Nobody.", "user", "Why?", "assistant", "Because.")
THOUGHTS = dict.fromkeys(("reasoning_content", "reasoning", "thinking"), "Ponder this.")
ROWS: dict[str, dict[str, Any]] = {
    "two turns": {"messages": TWO_TURNS},
    "system": {"messages": chat("system", "Be brief.") + TWO_TURNS},
    "reasoning": {"messages": [TWO_TURNS[0], TWO_TURNS[1] | THOUGHTS]},
    "tools": {
        "tools": [TOOL],
        "messages": [
            TWO_TURNS[0],
            {"role": "assistant", "content": "", "tool_calls": [CALL]},
            {"role": "tool", "name": "weather", "tool_call_id": "call00001", "content": "Rain."},
            TWO_TURNS[1],
        ],
    },
}


def tokenizer_with(name: str) -> Any:
    """Return a tokenizer of single bytes, and of the special tokens in a template."""
    source = (FOLDER / f"{name}.jinja").read_text("utf-8")
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE({letter: k for k, letter in enumerate(letters)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    core.add_special_tokens(sorted({*SPECIAL.findall(source)}))
    return PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token="<s>", eos_token="</s>", chat_template=source
    )


@pytest.mark.parametrize("text", ["ab", "<s>ab", "ab</s>", "<s>ab</s>"])
@pytest.mark.parametrize("added", ["<s> $A", "<s> $A </s>"])
def test_a_text_begins_and_ends_with_one_special_token(text: str, added: str) -> None:
    tokenizer = tokenizer_with(NAMES[0])
    special = [(each, tokenizer.convert_tokens_to_ids(each)) for each in ("<s>", "</s>")]
    adding = processors.TemplateProcessing(single=added, special_tokens=special)
    tokenizer.backend_tokenizer.post_processor = adding
    tokens, _ = tokens_of({"text": text}, tokenizer)
    assert tokenizer.decode(tokens.ids) == "<s>ab</s>"


def test_a_conversation_has_only_the_special_tokens_of_its_template() -> None:
    tokenizer = tokenizer_with(NAMES[0])
    adding = processors.TemplateProcessing(
        "<s> $A", special_tokens=[("<s>", tokenizer.bos_token_id)]
    )
    tokenizer.backend_tokenizer.post_processor = adding
    row = ROWS["two turns"]
    tokens, _ = tokens_of(row, tokenizer)
    theirs = tokenizer.apply_chat_template(row["messages"], return_dict=True)
    assert tokens.ids.tolist() == theirs["input_ids"]


def tokens_of(row: dict[str, Any], tokenizer: Any) -> tuple[Tokens | None, Counter[str]]:
    problems: Counter[str] = Counter()
    found = [tokens for _, tokens in tokenize(samples_in_row(row), tokenizer, problems)]
    return next(iter(found), None), problems


def learned(row: dict[str, Any], tokenizer: Any) -> str:
    tokens, _ = tokens_of(row, tokenizer)
    assert tokens is not None
    return tokenizer.decode(tokens.ids[tokens.counted])


@pytest.mark.parametrize("name", NAMES)
def test_tokens_and_mask_are_those_of_trl(name: str) -> None:
    tokenizer = tokenizer_with(name)
    try:
        source = get_training_chat_template(tokenizer, require_prefix_preservation=False)
    except ValueError:  # TRL cannot learn only the answers with this template
        assert re.fullmatch(
            r"\s*Nobody\..*Because\..*", learned(ROWS["two turns"], tokenizer), re.S
        )
        return
    for form, row in ROWS.items():
        tokens, problems = tokens_of(row, tokenizer)
        try:
            theirs = tokenizer.apply_chat_template(
                row["messages"],
                tools=row.get("tools"),
                chat_template=source,
                return_dict=True,
                return_assistant_tokens_mask=True,
            )
        except Exception:  # the template refuses this form
            assert tokens is None, form
            assert problems
            continue
        text = tokenizer.decode(theirs["input_ids"])
        if form == "tools" and "Oslo" not in text:  # TRL would teach an empty answer
            assert tokens is None
            assert "calls of tools" in str(problems)
            continue
        assert tokens is not None, (form, problems)
        assert tokens.ids.tolist() == theirs["input_ids"], form
        assert tokens.counted.tolist() == [*map(bool, theirs["assistant_masks"])], form
        for kind, word in (("reasoning", "Ponder"), ("system", "brief")):
            assert (kind in str(problems)) == (form == kind and word not in text)


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3", "llama3_1", "gemma3", "phi3", "gptoss"])
@pytest.mark.parametrize("has_trl", [True, False])
def test_answers_are_learned_with_their_end_and_nothing_else(
    name: str, has_trl: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_trl:
        monkeypatch.setattr(templates, "_training_template", lambda tokenizer: None)
    tokenizer = tokenizer_with(name)
    text = learned(ROWS["system"], tokenizer)
    assert re.search(r"Nobody\.<[^>]+>.*Because\.<[^>]+>", text, re.S)
    assert not re.search("Who|Why|brief", text)

    unwanted = [TWO_TURNS[0], TWO_TURNS[1] | {"weight": 0}, *TWO_TURNS[2:]]
    text = learned({"messages": unwanted}, tokenizer)
    assert "Because" in text
    assert "Nobody" not in text

    if name not in ("gemma3", "phi3"):
        text = learned(ROWS["tools"], tokenizer)
        assert re.search(r"weather.*Oslo.*<\|\w+\|>.*Nobody", text, re.S)
        assert "Rain" not in text
    if name in ("qwen3", "gptoss"):
        row = {"question": "Who?", "reasoning": "Ponder this.", "answer": "Nobody."}
        assert "Ponder this." in learned(row, tokenizer)


LAST_ANSWER = {"prompt": TWO_TURNS[:3], "completion": TWO_TURNS[3:]}
SHAREGPT = [
    {"from": ("human", "gpt")[k % 2], "value": m["content"]} for k, m in enumerate(TWO_TURNS)
]
WITH_SYSTEM = ROWS["system"]
ONE_TURN = {"messages": TWO_TURNS[:2]}
AS_TEXT = '{"name": "weather", "arguments": {"town": "Oslo"}}'
FORMS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "text": ({"text": "The cat sat."}, {"text": "The cat sat."}),
    "messages": (WITH_SYSTEM, WITH_SYSTEM),
    "messages with tools": (ROWS["tools"], ROWS["tools"]),
    "conversations": ({"system": "Be brief.", "conversations": SHAREGPT}, WITH_SYSTEM),
    "conversations with tools": (
        {
            "tools": [TOOL["function"]],
            "conversations": [
                SHAREGPT[0],
                {"from": "function_call", "value": AS_TEXT},
                {"from": "observation", "value": "Rain."},
                SHAREGPT[1],
            ],
        },
        ROWS["tools"],
    ),
    "prompt and completion": ({"prompt": "Who?", "completion": "Nobody."}, ONE_TURN),
    "messages as prompt and completion": (LAST_ANSWER, LAST_ANSWER),
    "chosen": ({"prompt": TWO_TURNS[:3], "chosen": TWO_TURNS[3:], "rejected": []}, LAST_ANSWER),
    "instruction": (
        {
            "system": "Be brief.",
            "history": [["Who?", "Nobody."]],
            "instruction": "Why?",
            "input": "",
            "output": "Because.",
        },
        WITH_SYSTEM,
    ),
}
"""a row for decent, and the same as TRL wants it"""


@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_data_gives_the_batch_of_trl(form: str, base: Path, tmp_path: Path) -> None:
    ours, theirs = FORMS[form]
    tokenizer = tokenizer_with("qwen2_5")
    settings = SFTConfig(
        str(tmp_path), use_cpu=True, bf16=False, assistant_only_loss="messages" in theirs
    )
    data = Dataset.from_list([theirs], on_mixed_types="use_json")
    trainer = SFTTrainer(str(base), settings, train_dataset=data, processing_class=tokenizer)
    batch = trainer.data_collator([trainer.train_dataset[0]])
    tokens, problems = tokens_of(ours, tokenizer)
    assert tokens is not None
    assert not problems
    assert tokens.ids.tolist() == batch["input_ids"][0].tolist()
    assert tokens.counted[1:].tolist() == (batch["labels"][0, 1:] != -100).tolist()
