"""However people have saved their data, the samples are the same, and what is ignored is named."""

import bz2
import gzip
import json
import lzma
import shutil
import tracemalloc
import warnings
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import InputWarning, TaskError
from decent.files.text_files import NotUtf8
from decent.tasks.finetune import rows
from decent.tasks.finetune.samples import read_samples

ROWS = [{"question": "Grüße, or not?", "answer": "Yes."}, {"question": "2 + 2?", "answer": "4"}]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS).encode()
TABLE = '"Grüße, or not?",Yes.\n2 + 2?,4\n'
EXPECTED = {(row["question"], row["answer"]) for row in ROWS}


def pairs_in(data: Path | str) -> set[tuple[str, ...]]:
    return {tuple(each.content for each in sample.messages) for sample in read_samples(data)}


def write_zip(path: Path) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data/a.jsonl", LINES)
        archive.writestr("__MACOSX/data/._a.jsonl", b"\0")


WRITERS: dict[str, Callable[[Path], object]] = {
    "a.jsonl.gz": lambda path: path.write_bytes(gzip.compress(LINES)),
    "a.jsonl.bz2": lambda path: path.write_bytes(bz2.compress(LINES)),
    "a.json.xz": lambda path: path.write_bytes(lzma.compress(json.dumps(ROWS).encode())),
    "a.zip": write_zip,
    "saved": lambda path: datasets.Dataset.from_list(ROWS).save_to_disk(path),
    "a.parquet": lambda path: datasets.Dataset.from_list(ROWS).to_parquet(path),
    "upper.csv": lambda path: path.write_text(f"Question,ANSWER\n{TABLE}"),
    "spaces.csv": lambda path: path.write_text("Question, Answer \n" + TABLE.replace('",', '", ')),
    "excel.csv": lambda path: path.write_text(
        "sep=;\r\nquestion;answer\r\nGrüße, or not?;Yes.\r\n2 + 2?;4\r\n;\r\n", "utf-8-sig"
    ),
}


@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("in_folder", [False, True])
@pytest.mark.filterwarnings("error::decent.errors.InputWarning")
def test_files_give_the_same_samples(tmp_path: Path, name: str, in_folder: bool) -> None:
    WRITERS[name](tmp_path / name)
    assert pairs_in(tmp_path if in_folder else tmp_path / name) == EXPECTED


def test_a_title_above_the_header_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(f"Export of May; all questions,\n\nquestion,answer\n{TABLE}")
    with pytest.warns(InputWarning, match=r"above the names of the columns \(1\)"):
        assert pairs_in(tmp_path) == EXPECTED


@pytest.mark.parametrize("on_hub", [False, True])
def test_only_the_split_for_training_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_hub: bool
) -> None:
    test = [{"question": "Secret?", "answer": "Yes."}]
    splits = {"test": datasets.Dataset.from_list(test), "train": datasets.Dataset.from_list(ROWS)}
    datasets.DatasetDict(splits).save_to_disk(tmp_path)
    monkeypatch.setattr(datasets, "load_dataset", {"owner/name": splits}.__getitem__)
    with pytest.warns(InputWarning, match="the split test"):
        assert pairs_in(rows.find_data("owner/name" if on_hub else str(tmp_path))) == EXPECTED


def test_the_first_class_of_a_data_set_is_not_taken_for_false(tmp_path: Path) -> None:
    data = datasets.Dataset.from_dict({"text": ["a", "b"], "label": [0, 1]})
    data.cast_column("label", datasets.ClassLabel(names=["cat", "dog"])).save_to_disk(tmp_path)
    with pytest.warns(InputWarning, match="column 'label'"):
        assert len(read_samples(tmp_path)) == 2


def test_a_file_that_ends_early_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl.gz").write_bytes(gzip.compress(LINES)[:-20])
    with pytest.raises(TaskError, match=r"a\.jsonl\.gz"):
        read_samples(tmp_path)


def message(role: str, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": "Words.", **more}


@pytest.mark.parametrize(
    ("row", "named"),
    [
        (ROWS[0] | {"Topic": "x"}, "column 'topic'"),
        (ROWS[0] | {"label": False}, "label is false"),
        (ROWS[0] | {"label": 3}, "column 'label'"),
        (ROWS[0] | {"weight": 0}, "weight 0"),
        (ROWS[0] | {"weight": 0.5}, "column 'weight'"),
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, "column 'rejected'"),
        ({"text": "a", "title": "b"}, "column 'title'"),
        ({"messages": [message("user"), message("assistant", score=2)]}, "field 'score'"),
        ({"messages": [message("user"), message("assistant", weight=0)]}, "without an answer"),
        (
            {"system": "Other.", "messages": [*map(message, ("system", "user", "assistant"))]},
            "'system'",
        ),
    ],
)
def test_what_is_not_used_is_named(tmp_path: Path, row: dict[str, Any], named: str) -> None:
    (tmp_path / "a.json").write_text(json.dumps([ROWS[1], row]))
    with pytest.warns(InputWarning, match=named):
        read_samples(tmp_path)


@given(st.lists(st.text(min_size=1), max_size=8), st.integers(1, 40), st.sampled_from([None, 2]))
def test_a_list_in_parts_is_that_of_the_json_module(
    tmp_path_factory: pytest.TempPathFactory, texts: list[str], chunk: int, indent: int | None
) -> None:
    path = tmp_path_factory.getbasetemp() / "list.json"
    path.write_text(json.dumps([{"text": text} for text in texts], indent=indent))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rows, "READ_SIZE", chunk)
        assert [row for _, row in rows.RowReader().read(path)] == json.loads(path.read_text())


@pytest.mark.parametrize("suffix", [".json", ".jsonl", ".ndjson"])
@pytest.mark.parametrize("form", ["lines", "a list", "an indented list", "an indented table"])
def test_each_form_of_json_is_read_under_each_name(tmp_path: Path, suffix: str, form: str) -> None:
    given = [{"text": "one [1]"}, {"text": "two"}]
    path = tmp_path / f"rows{suffix}"
    texts = {
        "lines": "\n".join(map(json.dumps, given)),
        "a list": json.dumps(given),
        "an indented list": json.dumps(given, indent=1),
        "an indented table": json.dumps({"data": given}, indent=1),
    }
    path.write_text(texts[form] + "\n")
    assert [row for _, row in rows.RowReader().read(path)] == given


def test_another_encoding_is_noticed_late_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text\n" + "plain words\n" * 20_000 + "Grüße\n", "cp1252")
    with pytest.raises(NotUtf8, match=r"a\.csv: line 20002 "):
        read_samples(tmp_path, 1.0)


@pytest.mark.long(unless=["txt"])
@pytest.mark.parametrize("suffix", ["jsonl", "json", "csv", "txt"])
def test_data_are_not_held_in_memory(tmp_path: Path, suffix: str) -> None:
    texts = [str(number) + " word" * 2000 for number in range(3000)]
    lines = [json.dumps({"text": text}) for text in texts]
    contents = {"jsonl": "\n".join(lines), "json": f"[{','.join(lines)}]"}
    path = tmp_path / f"a.{suffix}"
    path.write_text(contents.get(suffix, "\n".join(["text", *texts])))
    tracemalloc.start()
    try:
        with warnings.catch_warnings(action="error", category=UserWarning):
            samples = read_samples(path, 0.1)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.05 < sum(len(sample.text) for sample in samples) / path.stat().st_size < 0.2
    assert peak < path.stat().st_size / 4


SPLITS = [
    ("train.jsonl", "test.jsonl validation.jsonl Dev.jsonl"),
    ("chat_train.jsonl more.jsonl", "chat_val.jsonl"),
    ("data/train-00000-of-00001.jsonl", "data/test-00000-of-00001.jsonl"),
    ("train/a.jsonl train_val.jsonl", "eval/a.jsonl train_test_split/test.jsonl"),
    ("chats.jsonl blood_test.jsonl contest.jsonl", "test.jsonl valid/a.jsonl test_2.jsonl"),
    ("test.jsonl", ""),
]


@pytest.mark.parametrize("is_zip", [False, True])
@pytest.mark.parametrize(("used", "skipped"), SPLITS)
def test_files_for_a_test_are_not_trained_on(
    tmp_path: Path, used: str, skipped: str, is_zip: bool
) -> None:
    folder = tmp_path / "test"
    for name in f"{used} {skipped}".split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps({"text": name}))
    data = Path(shutil.make_archive(str(folder), "zip", folder)) if is_zip else folder
    reader = rows.RowReader()
    assert sorted(row["text"] for _, row in reader.read(data)) == sorted(used.split())
    assert reader.skipped.counts[rows.TESTS] == len(skipped.split())
