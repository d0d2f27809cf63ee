"""Errors of the system do not end a run, and none is mistaken for a full disk."""

import errno
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from decent import config as configs
from decent.files import journal, writing
from decent.files.machines import MembershipRecord
from decent.launcher.driver import MachineDriver
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import Roster
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.stored import StoredCheckpoints
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.servers import MachineMessage

FULL = [errno.ENOSPC, errno.EDQUOT]
OTHERS = [errno.EACCES, errno.EROFS, errno.EIO, errno.ESTALE, errno.EMFILE, errno.ENETUNREACH]
each_error = pytest.mark.parametrize("number", [*FULL, *OTHERS], ids=errno.errorcode.get)


def mirror_of(folder: Path) -> RunFolderMirror:
    own = OwnMachine(MembershipRecord(name="pc", id="0", workers=[0]))
    return RunFolderMirror("run", "token", folder, own, Roster(time.perf_counter()))


def send_a_status(folder: Path, fail: Mock) -> None:
    mirror = mirror_of(folder)
    with patch.object(writing, "replace", fail):
        mirror.publish_or_warn()
    assert mirror.servers.status is not None


def send_files(folder: Path, fail: Mock) -> None:
    mirror = mirror_of(folder)
    mirror.servers.workers = (0,)
    with patch.object(Path, "read_text", fail):
        mirror.publish()
    assert mirror.servers.files is not None


def receive_files(folder: Path, fail: Mock) -> None:
    mirror = mirror_of(folder)
    friend = MembershipRecord(name="friend", id="1", workers=[1])
    with patch.object(writing, "replace", fail):
        mirror._on_message(MachineMessage(friend, {1: {"endpoint.json": "{}"}}), is_new=True)
    assert mirror.roster.present == [friend]


def decide_to_train(folder: Path, fail: Mock) -> None:
    connection = Mock(mirror=mirror_of(folder))
    setup = MachineSetup(2, "run", is_assigned=True, may_start_over=True)
    config = configs.load(None, ["workers=2"])
    driver = MachineDriver(setup, config, folder, StoredCheckpoints(""), connection, Mock())
    driver._prepare_run(driver._wait_for_start())
    connection.reset_mock()
    connection.poll = fail
    status: Any = {"worker": 0, "state": "ready"}
    driver._handle_statuses([status])
    connection.on_workers_reserved().check.assert_called_once()
    assert driver.may_begin()


def close_a_journal(folder: Path, fail: Mock) -> None:
    with patch.object(writing, "replace", fail):
        journal.Journal(folder / "trace.jsonl").close()


@each_error
@pytest.mark.parametrize(
    "work", [send_a_status, send_files, receive_files, decide_to_train, close_a_journal]
)
def test_work_continues_and_the_cause_is_named_once(
    work: Callable[[Path, Mock], None],
    number: int,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(writing, "_reported", set())
    for _ in range(2):
        fail = Mock(side_effect=OSError(number, os.strerror(number)))
        work(tmp_path, fail)
        fail.assert_called()
    said = capsys.readouterr().err
    assert said.count(writing.DISK_FULL) == (number in FULL)
    assert said.count(os.strerror(number)) == (number not in FULL)


@each_error
def test_a_journal_asks_for_room_only_on_a_full_disk(
    number: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trace = journal.Journal(tmp_path / "trace.jsonl")
    trace({"event": "step"})
    with patch.object(trace, "_write", side_effect=OSError(number, os.strerror(number))):
        trace.close()
    said = capsys.readouterr().out
    assert os.strerror(number) in said
    assert ("until there is room" in said) == (number in FULL)
