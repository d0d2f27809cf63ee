"""Reading texts, formatting conversations, and packing them into windows."""

import re
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import InputWarning, TaskError
from decent.tasks.finetune.columns import MAX_PASSAGE, ChatMessage, Sample, cut_text, samples_in_row
from decent.tasks.finetune.packing import pack
from decent.tasks.finetune.samples import is_held_out, read_samples
from decent.tasks.finetune.templates import Template
from decent.tasks.finetune.tokens import Tokens, tokenize

ASKED = (ChatMessage("user", "2 + 2?"), ChatMessage("assistant", "4"))
WORDS = st.text("ab \n\u00e9", min_size=1).filter(lambda text: bool(text.strip()))
TEMPLATES = {
    "ChatML": None,
    "plain": "",
    "trimmed": "{% for m in messages %}[{{ m.role }}]{{ m.content | trim }} {{ eos_token }}"
    "{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}",
    "without earlier reasoning": "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{% if m.role == 'assistant' and loop.last %}<think>\n\n</think>\n\n{% endif %}"
    "{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n<think>\n{% endif %}",
}


@pytest.mark.parametrize(
    "row",
    [
        {
            "messages": [
                {"role": "user", "content": "2 + 2?"},
                {"role": "assistant", "content": "4"},
            ]
        },
        {"conversations": [{"from": "human", "value": "2 + 2?"}, {"from": "gpt", "value": "4"}]},
        {"prompt": "2 + 2?", "completion": "4"},
        {"instruction": "2 + 2?", "input": "", "output": "4", "text": "### …"},
        {"question": "2 + 2?", "answer": "4"},
        {
            "prompt": [{"role": "user", "content": [{"type": "text", "text": "2 + 2?"}]}],
            "completion": [{"role": "assistant", "content": "4"}],
        },
    ],
    ids=lambda row: "-".join(row),
)
def test_conversations_have_many_shapes(row: dict[str, Any]) -> None:
    assert [*samples_in_row(row)] == [Sample("", messages=ASKED)]


def test_an_instruction_may_have_an_input_and_a_system_message() -> None:
    row = {"system": "Be brief.", "instruction": "Add.", "input": "2, 2", "output": "4"}
    [sample] = samples_in_row(row)
    assert sample.messages == (
        ChatMessage("system", "Be brief."),
        ChatMessage("user", "Add.\n\n2, 2"),
        ChatMessage("assistant", "4"),
    )


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", '{"text": "Grüße"}\r\n\r\n{"text": "two"}\r\n'),
        ("a.json", '[{"text": "Grüße"}, "two"]'),
        ("a.json", '{"version": 1, "data": [{"text": "Grüße"}, {"text": "two"}]}'),
        ("a.json", '{"text": "Grüße"}\n{"text": "two"}'),
        ("a.csv", "id;text\n1;Grüße\n2;two\n"),
        ("a.tsv", "text\tid\nGrüße\t1\ntwo\t2\n"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_tables_are_read_with_or_without_a_mark(
    tmp_path: Path, name: str, content: str, encoding: str
) -> None:
    (tmp_path / name).write_bytes(content.encode(encoding))
    assert {sample.text for sample in read_samples(tmp_path / name)} == {"Grüße", "two"}


def test_parquet_files_are_read(tmp_path: Path) -> None:
    parquet = pytest.importorskip("pyarrow.parquet")
    table = pytest.importorskip("pyarrow").table({"prompt": ["2 + 2?"], "completion": ["4"]})
    parquet.write_table(table, tmp_path / "a.parquet")
    assert [sample.messages for sample in read_samples(tmp_path)] == [ASKED]


def test_what_cannot_be_used_is_counted(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("one")
    (tmp_path / "image").write_bytes(b"\x89PNG\0\0\0\r")
    rows = ['{"text": "two"}', "{", "7", '{"text": ""}', '{"other": 1}', '{"messages": []}']
    (tmp_path / "a.jsonl").write_text("\n".join(rows))
    with pytest.warns(InputWarning, match="not JSON"):
        assert len(read_samples(tmp_path)) == 2


@pytest.mark.parametrize(
    ("files", "names"),
    [
        ({}, "no files"),
        ({"a.jsonl": '{"speech": "a", "label": 1}'}, "speech, label"),
        ({"a.csv": "speech,label\na,1\n"}, "speech, label"),
        ({"a.jsonl": '{"prompt": "a", "completion": ""}'}, "prompt, completion"),
        ({"image": "\0"}, "not text"),
        ({"a.parquet": "PAR"}, "a.parquet"),
    ],
)
def test_unusable_data_are_explained(tmp_path: Path, files: dict[str, str], names: str) -> None:
    folder = tmp_path / "data"
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_text(content)
    with pytest.raises(TaskError, match=names):
        read_samples(folder)
    with pytest.raises(TaskError, match="missing"):
        read_samples(tmp_path / "missing")


@given(
    st.lists(st.sampled_from(["a", " ", "\n", "\n\n"]), max_size=9), st.integers(0, 3 * MAX_PASSAGE)
)
def test_pieces_of_a_text_are_the_text(parts: list[str], fill: int) -> None:
    text = "".join(parts).join(["word " * (fill // 10), "x" * (fill // 2)])
    pieces = cut_text(text)
    assert "".join(pieces) == text
    assert all(len(piece) <= MAX_PASSAGE for piece in pieces)


@given(WORDS, st.floats(0.01, 0.5), st.floats(0.01, 0.5))
def test_equal_texts_are_held_out_everywhere(text: str, one: float, other: float) -> None:
    here = Sample("mine", text)
    there = Sample("yours", f" {text}\n")
    assert is_held_out(here, one) == is_held_out(there, one)
    if is_held_out(here, min(one, other)):
        assert is_held_out(here, max(one, other))


def test_the_held_out_share_is_as_asked() -> None:
    held = sum(is_held_out(Sample("", str(number)), 0.1) for number in range(5000))
    assert 400 < held < 600


@pytest.mark.parametrize("template", TEMPLATES)
@given(contents=st.lists(WORDS, min_size=2, max_size=6))
def test_the_loss_counts_answers_only(
    base: Path, tokenizer: Any, template: str, contents: list[str]
) -> None:
    own = type(tokenizer).from_pretrained(base)
    if TEMPLATES[template] is not None:
        own.chat_template = TEMPLATES[template] or None
    contents = contents[: len(contents) // 2 * 2]
    messages = tuple(
        ChatMessage(("user", "assistant")[k % 2], content) for k, content in enumerate(contents)
    )
    formatted = Template(own, for_training=False).search_answers(messages, None)
    answers = [content.strip() for content in contents[1::2] if content.strip()]
    assert len(formatted.answers) == len(answers)
    for place, answer in zip(formatted.answers, answers, strict=True):
        assert re.fullmatch(rf"\s*{re.escape(answer)}\s*<\|\w+\|>", formatted.text[place])

    [(_, tokens)] = tokenize([Sample("", messages=messages)], own, Counter())
    assert own.decode(tokens.ids) == formatted.text
    counted = own.decode(tokens.ids[tokens.counted])
    expected = "".join(formatted.text[place] for place in formatted.answers)
    assert counted.split() == expected.split()  # a space may share a token with one of the prompt


def test_a_text_ends_with_a_mark(tokenizer: Any) -> None:
    samples = [Sample("", "one"), Sample("", "two", is_end=False)]
    (_, one), (_, two) = tokenize(samples, tokenizer, Counter())
    assert one.ids[-1] == tokenizer.eos_token_id != two.ids[-1]
    assert one.counted.all()


def test_conversations_that_a_template_refuses_are_counted(base: Path, tokenizer: Any) -> None:
    own = type(tokenizer).from_pretrained(base)
    own.chat_template = "{{ raise_exception('no system messages') }}"
    problems: Counter[str] = Counter()
    assert [*tokenize([Sample("", messages=ASKED)], own, problems)] == []
    assert problems.total() == 1


@st.composite
def token_lists(draw: st.DrawFn) -> list[Tokens]:
    """Texts whose tokens are all different, and not 0."""
    masks = draw(st.lists(st.lists(st.booleans(), max_size=30), max_size=12))
    if draw(st.booleans()):
        masks = [[True] * len(mask) for mask in masks]
    first = 1
    texts = []
    for mask in masks:
        texts.append(
            Tokens(np.arange(first, first + len(mask), dtype=np.int32), np.array(mask, bool))
        )
        first += len(mask)
    return texts


@given(token_lists(), st.integers(2, 12))
def test_every_token_is_in_one_window_or_left_out(texts: list[Tokens], context: int) -> None:
    windows = pack(texts, context)
    total = sum(len(text.ids) for text in texts)
    present = windows.tokens[windows.tokens > 0]
    assert len(present) == len({*present.tolist()})
    assert len(present) + windows.left_out == total
    counted = {int(token) for text in texts for token in text.ids[text.counted]}
    assert {*windows.tokens[windows.counted].tolist()} <= counted
    for tokens, marks, positions in zip(*windows[:3], strict=True):
        assert marks.any()
        starts = np.flatnonzero(positions == 0)
        assert not marks[starts].any()
        for part in np.split(np.arange(context), starts[1:]):
            assert (np.diff(positions[part]) == 1).all()
            assert (np.diff(tokens[part]) == 1).all()


@given(st.lists(st.integers(2, 20), min_size=1), st.integers(20, 40))
def test_windows_are_at_least_half_full(lengths: list[int], context: int) -> None:
    texts = [Tokens(np.ones(n, np.int32), np.ones(n, bool)) for n in lengths]
    windows = pack(texts, context)
    assert windows.left_out == 0
    assert len(windows.tokens) <= 2 * sum(lengths) / context + 1
