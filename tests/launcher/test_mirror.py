"""A machine receives each status of another machine from several servers."""

import threading
import time
from pathlib import Path

import pytest

from decent.files.machines import MembershipRecord
from decent.files.run_folder import RunFolder
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import Roster
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.servers import MachineMessage


def friend(version: int) -> MembershipRecord:
    return MembershipRecord(name="friend", id="1", workers=[1], state="training", version=version)


def test_files_are_checked_once_for_each_status(tmp_path: Path) -> None:
    own = OwnMachine(MembershipRecord(name="pc", id="0", workers=[0]))
    mirror = RunFolderMirror("run", "token", tmp_path, own, Roster(time.perf_counter()))
    file = RunFolder(tmp_path).worker(1).endpoint
    mirror._on_message(MachineMessage(friend(1), {1: {file.name: "address"}}), is_new=True)
    mirror._on_message(MachineMessage(friend(2)), is_new=True)
    file.unlink()

    mirror._on_message(MachineMessage(friend(2)), is_new=True)
    assert not file.exists()
    mirror._on_message(MachineMessage(friend(3)), is_new=True)
    assert file.read_text() == "address"


@pytest.mark.timeout(30)
def test_it_stops_although_ctrl_c_has_left_its_lock_held(tmp_path: Path) -> None:
    own = OwnMachine(MembershipRecord(name="pc", id="0", workers=[0]))
    mirror = RunFolderMirror("run", "token", tmp_path, own, Roster(time.perf_counter()))
    before = {*threading.enumerate()}
    mirror.start()
    mirror.lock.acquire()
    time.sleep(3 * mirror.servers.sync_s)  # so that its thread waits for the lock
    mirror.close()
    assert {*threading.enumerate()} <= before
