"""Journals are cut to a length, rotated, and keep working when the disk is full."""

import errno
import json
import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.compat import FORMAT
from decent.errors import DamagedFile, NewerFormat
from decent.files import journal
from decent.files.journal import Journal

Lines = list[dict[str, Any]]


def lines(path: Path) -> Lines:
    """Return the lines of a journal, without the number of their format."""
    found = [json.loads(line) for line in path.read_text().splitlines()]
    return [{key: each[key] for key in each if key != "format"} for each in found]


class Disk:
    """`os.write` on a disk of so many bytes, which takes what fits of each write."""

    def __init__(self, room: int) -> None:
        self.room = room

    def __call__(self, fd: int, data: Any) -> int:
        if not self.room:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken = real_write(fd, data[: self.room])
        self.room -= taken
        return taken


real_write = os.write


@settings(deadline=None, max_examples=60, derandomize=True)
@given(st.lists(st.tuples(st.integers(0, 60), st.integers(0, 3)), max_size=30))
def test_a_full_disk_loses_complete_lines_and_counts_them(
    tmp_path_factory: pytest.TempPathFactory, rounds: list[tuple[int, int]]
) -> None:
    """Room comes and goes: what stands in the file are the lines in order, none torn, and in the
    place of those that are missing a word of how many."""
    path, disk = tmp_path_factory.mktemp("j") / "a.jsonl", Disk(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(journal.os, "write", disk)
        kept, written = Journal(path), 0
        for room, count in rounds:
            disk.room += room
            for _ in range(count):
                kept({"k": written})
                written += 1
            kept.flush()
        disk.room = 10_000
        kept({"k": written})
        kept.close()
    position = 0
    for line in lines(path):
        if line.get("event") == "gap":
            position += line["lost"]
        else:
            assert line["k"] == position
            position += 1
    assert position == written + 1


def test_a_full_disk_is_reported_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    disk = Disk(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(journal.os, "write", disk)
        kept = Journal(tmp_path / "a.jsonl")
        for k in range(5):
            kept({"k": k})
            kept.flush()
        kept.close()
    said = capsys.readouterr().out
    assert said.count("No space left on device; lines are dropped until there is room") == 1


@pytest.mark.parametrize("keep", [0, 1, 9, 500, 10_000])
def test_rotated_files_are_cut_to_a_common_length(tmp_path: Path, keep: int) -> None:
    """At most twice the limit is kept; a length is that of all that was ever written."""
    path = tmp_path / "a.jsonl"
    kept = Journal(path, most=230)
    lengths = []
    for k in range(60):
        kept({"k": k})
        lengths.append(kept.length())
    kept.close()
    assert lengths == sorted(lengths)
    files = {each.name: each.stat().st_size for each in tmp_path.glob("*.jsonl")}
    assert set(files) == {"a.jsonl", "a.1.jsonl"}
    assert max(files.values()) < 330
    numbers = [
        each["k"] for name in sorted(files) for each in lines(tmp_path / name) if "k" in each
    ]
    assert numbers == list(range(numbers[0], 60))
    again = Journal(path, keep=lengths[57] if keep == 500 else keep)
    again({"k": "new"})
    again.close()
    assert lines(path)[-1] == {"k": "new"}
    if keep == 500:
        assert {"k": 57} in lines(path)
        assert {"k": 58} not in lines(path)


def test_a_link_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("not a journal\n")
    (tmp_path / "a.jsonl").symlink_to(tmp_path / "precious")
    with pytest.raises(OSError, match="symbolic links"):
        Journal(tmp_path / "a.jsonl")
    assert (tmp_path / "precious").read_text() == "not a journal\n"


def test_the_first_line_after_each_opening_has_the_number_of_the_format(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    for life in range(2):
        kept = Journal(path, keep=10_000)
        kept({"life": life})
        kept({"life": life})
        kept.close()
    found = [json.loads(line) for line in path.read_text().splitlines()]
    assert [line.get("format") for line in found] == [FORMAT, None, FORMAT, None]


@pytest.fixture
def upgraded(monkeypatch: pytest.MonkeyPatch) -> Lines:
    """Make a kind of file, "sample", whose lines had `old` in place of `k` in format 1. Return the
    lines that were upgraded, as a list that grows."""
    seen: Lines = []

    def from_1(line: dict[str, Any]) -> dict[str, Any]:
        seen.append(line)
        return {"k": line["old"]} if "old" in line else line

    module = ModuleType("decent.compat.sample")
    module.from_1 = from_1  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return seen


def test_a_journal_continued_by_a_newer_version_is_read_whole(
    tmp_path: Path, upgraded: Lines
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"old":0}\n{"old":1}\n')
    kept = Journal(path, keep=10_000)
    for k in range(2, 6):
        kept({"k": k})
    kept.close()
    assert list(journal.read(path, "sample")) == [{"k": k} for k in range(6)]
    assert upgraded == [{"old": 0}, {"old": 1}]
    assert list(journal.read(path, "sample", max_bytes=20)) == [{"k": 4}, {"k": 5}]
    with path.open("a") as file:
        file.write(f'{{"format":{FORMAT + 1},"k":6}}\n')
    found = journal.read(path, "sample")
    assert [next(found) for _ in range(6)] == [{"k": k} for k in range(6)]
    with pytest.raises(NewerFormat):
        next(found)


def test_an_incomplete_last_line_is_ignored_and_others_are_errors(
    tmp_path: Path, upgraded: Lines
) -> None:
    path = tmp_path / "a.jsonl"
    assert list(journal.read(path, "sample")) == []
    path.write_text(f'{{"format":{FORMAT}}}\n{{"k":1}}\n{{"k":')
    assert list(journal.read(path, "sample")) == [{}, {"k": 1}]
    assert upgraded == []
    for broken in ('{"k":\n', "[" * 100_000 + "\n", f'{{"format":{FORMAT}\n', '{"format":true}\n'):
        path.write_text('{"k":0}\n' + broken + '{"k":2}\n')
        found = journal.read(path, "sample")
        assert next(found) == {"k": 0}
        with pytest.raises(DamagedFile):
            next(found)
