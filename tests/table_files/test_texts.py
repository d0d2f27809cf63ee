"""Tables of texts for fine-tuning give the samples that were meant, or the cause is named."""

import json
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from suite.warned import recorded_warnings

from decent.errors import TaskError
from decent.tasks.finetune.samples import read_samples

SUFFIXES = ["csv", "tsv", "jsonl", "json", "parquet"]


def save(folder: Path, suffix: str, rows: list[dict[str, Any]]) -> Path:
    """Write rows with pandas."""
    path = folder / f"a.{suffix}"
    frame = pd.DataFrame(rows)
    if suffix == "parquet":
        frame.to_parquet(path)
    elif suffix in ("json", "jsonl"):
        frame.to_json(path, orient="records", lines=suffix == "jsonl")
    else:
        frame.to_csv(path, sep="," if suffix == "csv" else "\t")
    return path


def read(path: Path) -> tuple[list[str], str]:
    """Return the texts and answers that are learned, and the warnings."""
    with recorded_warnings() as said:
        samples = [*read_samples(path)]
    learned = [each.text for each in samples if each.text]
    learned += [turn.content for each in samples for turn in each.messages if turn.is_learned]
    return sorted(learned), " ".join(str(each.message) for each in said)


def chat(*turns: str) -> list[dict[str, Any]]:
    return [{"role": a, "content": b} for a, b in zip(turns[::2], turns[1::2], strict=True)]


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("column", ["label", "kto_tag", "Weight"])
@pytest.mark.parametrize(
    ("no", "yes"), [(0, 1), (0, None), (False, True), ("0", "1"), ("FALSE ", "TRUE"), ("no", "yes")]
)
def test_rejected_rows_are_not_learned(
    tmp_path: Path, suffix: str, column: str, no: Any, yes: Any
) -> None:
    rows = [
        {"prompt": "a", "completion": "bad", column: no},
        {"prompt": "b", "completion": "good", column: yes},
        {"text": "of class 0", column: no},
    ]
    learned, said = read(save(tmp_path, suffix, rows))
    is_weight = column == "Weight"
    assert learned == (["good"] if is_weight else ["good", "of class 0"])
    assert column.lower() in said
    assert f"0 ({2 if is_weight else 1}" in said


@pytest.mark.parametrize("no", [0, 0.0, False, "0", "false", "No"])
def test_rejected_messages_are_not_learned(tmp_path: Path, no: Any) -> None:
    messages = chat("user", "a", "assistant", "bad", "user", "b", "assistant", "good")
    messages[1]["weight"] = no
    assert read(save(tmp_path, "csv", [{"messages": messages}])) == (["good"], "")


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("through_arrow", [False, True])
def test_lists_and_gaps_of_pandas(tmp_path: Path, suffix: str, through_arrow: bool) -> None:
    rows: Any = [
        {"messages": chat("user", "It's?", "assistant", 'A "b",\n\\ é')},
        {"prompt": chat("system", "s", "user", "a"), "completion": chat("assistant", "c")},
        {"text": "d"},
    ]
    if through_arrow:  # lists become arrays of numpy
        rows = pd.read_parquet(save(tmp_path, "parquet", rows)).to_dict("records")
    assert read(save(tmp_path, suffix, rows)) == (['A "b",\n\\ é', "c", "d"], "")


GOOD = '{"text": "good"}\n'


def conversation(*turns: str) -> str:
    return json.dumps({"messages": chat(*turns)})


@pytest.mark.parametrize(
    ("name", "content", "named"),
    [
        ("a.jsonl", f"\n\n{GOOD}{{", "not JSON (1, in a.jsonl, line 4)"),
        ("a.json", f"\n{GOOD}\n{{\n{{", "not JSON (2, first in a.json, line 4)"),
        ("a.json", f"\n[{GOOD},\n{{'a'}}]", "syntax error (1, in a.json, line 4)"),
        ("a.jsonl", GOOD + "[" * 10**5, "not JSON (1, in a.jsonl, line 2)"),
        ("a.jsonl", GOOD + '{"prompt": "a", "completion": NaN}', "missing (1, in a.jsonl, line 2)"),
        ("a.jsonl", GOOD + conversation("user.", "a", "assistant", "b"), "'user.' in place of"),
        ("a.jsonl", GOOD + conversation("user", "a", "asistant", "b"), "place of 'assistant'"),
        ("a.jsonl", conversation("customer", "a", " Assistant ", "good"), "role 'customer'"),
        ("a.jsonl", f"{GOOD}\0\0", "NUL"),
        ("a.csv", "text\ngo\0od", "NUL"),
        ("a.csv", "prompt,completion\n ,a\nb,good", "missing (1, in a.csv, line 2)"),
        ("a.csv", "prompt,completion\na,b,c\nb,good", "need quotes (1, in a.csv, line 2)"),
    ],
    ids=lambda value: value[-20:].replace("\0", ""),
)
def test_the_cause_is_named(tmp_path: Path, name: str, content: str, named: str) -> None:
    (tmp_path / name).write_text(content)
    learned, said = read(tmp_path)
    assert learned == ["good"]
    assert named in said


def test_repeated_rows_are_used_and_counted(tmp_path: Path) -> None:
    learned, said = read(save(tmp_path, "csv", [{"text": text} for text in "abaa"]))
    assert learned == [*"aaab"]
    assert "repeated texts, which are used each time (2)" in said


@pytest.mark.parametrize(("header", "answer"), [("prompt,output", " b "), ("prompt, output", "b")])
def test_spaces_are_text_unless_the_header_has_them(
    tmp_path: Path, header: str, answer: str
) -> None:
    (tmp_path / "a.csv").write_text(f"{header}\na, b \n")
    learned, said = read(tmp_path)
    assert learned == [answer]
    assert ("spaces around cells of 'output'" in said) == (answer != "b")


@pytest.mark.parametrize("name", ["a.csv", "a.tsv"])
def test_a_single_column_keeps_its_commas(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("text\nWell, yes; no\n")
    assert read(tmp_path)[0] == ["Well, yes; no"]


def test_an_open_quote_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('prompt,completion\na,"b\nc,d\n')
    with pytest.raises(TaskError, match=r"a\.csv: line 2 opens a quote.*Close"):
        read_samples(tmp_path)
