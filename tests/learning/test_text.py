"""A small language model, and how its documents are divided."""

from collections import Counter
from pathlib import Path

import pytest
import torch

from decent import config
from decent.errors import InputError, InputWarning, TaskError
from decent.learning import Trainer
from decent.tasks.gpt import GPT, rotate_by_position
from decent.tasks.text import Text, _documents

SMALL = {"context": 8, "width": 8, "layers": 1, "heads": 2}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Files of two folders; the k-th is made of the k-th letter alone."""
    for k in range(40):
        path = tmp_path / ("one" if k % 2 else "other") / f"{k}.txt"
        path.parent.mkdir(exist_ok=True)
        path.write_text(chr(0x41 + k) * 50)
    (tmp_path / "image").write_bytes(b"\0\1\2")
    (tmp_path / ".hidden").write_text("secret" * 50)
    return tmp_path


def test_predictions_do_not_depend_on_later_bytes() -> None:
    torch.manual_seed(0)
    model, text = GPT(256, 16, 2, 2).eval(), torch.randint(256, (3, 10))
    scores = model(text)
    text[:, 6] = (text[:, 6] + 1) % 256
    changed = (model(text) - scores).abs().amax((0, 2)) > 1e-7
    assert changed.tolist() == [False] * 6 + [True] * 4


def test_attention_depends_on_relative_positions() -> None:
    torch.manual_seed(0)
    q, k = (rotate_by_position(torch.randn(8).expand(12, 8)) for _ in range(2))
    alike = q @ k.T
    for apart in range(-5, 6):
        torch.testing.assert_close(
            alike.diagonal(apart), alike.diagonal(apart)[:1].expand(12 - abs(apart))
        )


@pytest.mark.parametrize("sharding", ["documents", "sources"])
def test_no_two_workers_read_the_same_document(folder: Path, sharding: str) -> None:
    task = Text(files=str(folder), sharding=sharding, **SMALL)  # type: ignore[arg-type]
    workers = 2 if sharding == "sources" else 5
    read = [{*task.data(me, workers).tensors[0].flatten().tolist()} - {10} for me in range(workers)]
    tested = {*task.test.flatten().tolist()} - {10}
    assert len(tested) == 2
    assert sum(map(len, read)) == len(set.union(*read)) == 38
    assert not set.union(*read) & tested
    if sharding == "sources":
        assert all(len({letter % 2 for letter in own}) == 1 for own in read)


def test_a_pass_reads_each_byte_once_also_if_it_is_interrupted(tmp_path: Path) -> None:
    (tmp_path / "numbers").write_text("".join(f"{k:08d}" for k in range(9000)))
    words = [f"task.{key}={value}" for key, value in SMALL.items()]
    own = [f"task.files={tmp_path / 'numbers'}", "workers=1", "batch_size=4"]
    about = config.load("text", [*words, *own])

    def trainer() -> Trainer:
        return Trainer.of(about, 0, 1)

    one, seen = trainer(), Counter[int]()
    windows = one.task.data(0, 1).tensors[0]  # type: ignore[attr-defined]
    rows = {tuple(row.tolist()): k for k, row in enumerate(windows)}
    for step in range(len(windows) // 4):
        if step == 20:
            state, one = one.state_dict(), trainer()
            one.load_state_dict(state)
        seen.update(rows[tuple(row.tolist())] for row in one.next_batch()[0])
    assert len(windows) > 5000
    assert set(seen.values()) == {1}
    assert seen.total() == len(windows) // 4 * 4


def test_too_little_text_is_refused(folder: Path) -> None:
    with pytest.raises(TaskError, match=r"no text in .*image"):
        Text(files=str(folder / "image"))
    with pytest.raises(TaskError, match="a multiple of twice the heads"):
        Text(width=6, heads=2)
    task = Text(files=str(folder), **{**SMALL, "context": 40})  # type: ignore[arg-type]
    with pytest.raises(TaskError, match=r"bytes of text for worker 99 of 300.* 40 "):
        task.data(99, 300)


def test_it_learns_something_of_python() -> None:
    torch.manual_seed(0)
    task = Text(context=32, width=32, layers=1, heads=2, lr=0.01)
    model = task.model()
    optimizer, windows = task.optimizer(model), task.data(0, 8).tensors[0]
    before = task.evaluate(model)["bits"]
    for _ in range(60):
        optimizer.zero_grad()
        task.loss(model, [windows[torch.randint(len(windows), (16,))]]).backward()
        optimizer.step()
    assert before == pytest.approx(8, abs=0.3)
    assert task.evaluate(model)["bits"] < 5


def test_other_files_are_ignored_and_other_encodings_refused(tmp_path: Path) -> None:
    text = "Schöne Grüße aus Zürich.\n" * 9
    (tmp_path / "test").mkdir()
    (tmp_path / "test/a.txt").write_bytes(text.encode("utf-8-sig"))
    (tmp_path / "photo.jpg").write_bytes(bytes(range(256)) * 9)
    with pytest.warns(InputWarning, match="1 .jpg"):
        assert dict(_documents(tmp_path)) == {"test/a.txt:0": text.encode()}
    for encoding in ("utf-16", "cp1252"):
        (tmp_path / "test/b.txt").write_bytes(text.encode(encoding))
        with pytest.raises(InputError, match=r"b\.txt: line 1 is not UTF-8"):
            _documents(tmp_path / "test")
