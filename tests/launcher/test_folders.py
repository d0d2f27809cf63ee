"""A repeated command finds its run, and no other."""

import json
import shutil
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner

from decent.cli import main
from decent.config import Config
from decent.errors import ConfigError
from decent.files.machines import MembershipRecord, State, write_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import write_stored
from decent.launcher.friends import folders
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.friends.invited import Participant
from decent.launcher.resume import RunRecord
from launcher.jobs import locked_elsewhere

INVITE = "launch --invite 2 train.py --lr 1"
EARLIER = Path("runs/earlier")


class Commands:
    """Runs commands up to the moment at which they would train."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._launch = Mock(side_effect=ConfigError("would train"))
        monkeypatch.setattr(Participant, "launch", lambda *given, **_: self._launch(*given))
        monkeypatch.setattr("decent.system.fork_server.prepare_early", lambda: None)

    def __call__(self, command: str) -> tuple[Participant, Config, Path]:
        self.output = CliRunner().invoke(main, command.split()).output
        assert "would train" in self.output, self.output
        return self._launch.call_args.args

    def interrupted(self, command: str, state: State = "stopped") -> InvitationCode:
        """Leave the folder EARLIER as this command does if it is interrupted."""
        participant, config, _ = self(command)
        EARLIER.mkdir(parents=True)
        RunRecord.new(config, EARLIER).prepare_folder(EARLIER, config, [0])
        files = RunFolder(EARLIER)
        files.invitation.write_text(str(participant.invitation_code))
        write_stored(files.offer, msgspec.to_builtins(participant.offer))
        friend = MembershipRecord(name="b", id="b", workers=[1], state=state)
        write_machines(
            EARLIER, [MembershipRecord(name="a", id="a", workers=[0], here=True), friend]
        )
        return participant.invitation_code


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Commands:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("x = 1")
    return Commands(monkeypatch)


@pytest.mark.parametrize(
    ("command", "continues"),
    [
        (INVITE, True),
        ("launch --invite 2 -o runs/earlier train.py --lr 1", True),
        ("launch --invite 2 --name desk --for 8h train.py --lr 1", True),
        ("launch --invite 2 -o other train.py --lr 1", False),
        ("launch --invite 2 train.py --lr 2", False),
        ("launch --invite 3 train.py --lr 1", False),
    ],
)
def test_the_same_command_continues_its_run(
    commands: Commands, command: str, continues: bool
) -> None:
    before = commands.interrupted(INVITE)
    participant, _, out = commands(command)
    assert (out == EARLIER, participant.code.run == before.run) == (continues, continues)


def test_an_edited_script_continues_its_run(commands: Commands) -> None:
    before = commands.interrupted(INVITE)
    Path("train.py").write_text("x = 2")
    participant, _, out = commands(INVITE)
    assert (out, participant.code.run) == (EARLIER, before.run)
    assert "Changed since it stopped: train.py" in commands.output


def test_a_run_that_is_left_behind_is_named(commands: Commands) -> None:
    commands.interrupted(INVITE)
    commands("launch --invite 2 train.py --lr 2")
    assert f"{EARLIER} is left behind: script.arguments is now" in commands.output
    Path("other.py").write_text("x = 1")
    assert commands("launch --invite 2 other.py")[2] != EARLIER
    assert "left behind" not in commands.output


def test_a_new_token_does_not_make_another_run(commands: Commands) -> None:
    commands.interrupted(f"{INVITE} --hub_token abcdefgh")
    assert commands(f"{INVITE} --hub_token ijklmnop")[2] == EARLIER


def test_a_run_that_others_have_finished_is_not_continued(commands: Commands) -> None:
    commands.interrupted(INVITE, "done")
    assert commands(INVITE)[2] != EARLIER


def test_an_active_run_is_not_started_twice(commands: Commands) -> None:
    commands.interrupted(INVITE)
    with locked_elsewhere(EARLIER):
        done = CliRunner().invoke(main, INVITE.split())
    assert done.exit_code == 2
    assert "active already" in done.output


def test_the_command_of_a_release_continues_with_its_method(commands: Commands) -> None:
    """There, pairs were the default."""
    commands.interrupted("launch --invite 2 --averaging pairs train.py")
    identity = RunFolder(EARLIER).identity
    identity.write_text(json.dumps(json.loads(identity.read_text()) | {"format": 3}))
    identity.with_name("run.json.xxh3").unlink()
    _, config, out = commands("launch --invite 2 -o runs/earlier train.py")
    assert (out, config.averaging) == (EARLIER, "pairs")


def test_a_friend_continues_from_the_folder_that_got_furthest(commands: Commands) -> None:
    ours, other = (
        InvitationCode(("a:1",), "run", "secret"),
        InvitationCode(("a:1",), "run", "other"),
    )
    for name, code, step in (("far", ours, 90), ("runs/near", ours, 10), ("other", other, 500)):
        write_machines(
            Path(name), [MembershipRecord(name="b", id="b", workers=[1], here=True, step=step)]
        )
        RunFolder(Path(name)).invitation.write_text(str(code))
    assert folders.joined_run_folders(ours.run) == [Path("far"), Path("runs/near")]
    shutil.rmtree("other")
    assert folders.latest_joined_run() == ours
