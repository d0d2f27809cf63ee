"""An invited run: `decent launch --invite` and `decent join` as commands, with a relay."""

import signal
from contextlib import ExitStack, closing

import pytest

from decent.files.run_folder import RunFolder
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.rendezvous import RendezvousAddress
from decent.transport.rendezvous_server import RendezvousServer
from real.runs import Command, Project, Run, send, wait_until

pytestmark = [pytest.mark.real, pytest.mark.long]

SLEEPER = """
import pathlib, sys, time
import learner

learner.MARKS = pathlib.Path(sys.argv[1])  # the friend gets a copy of the module
own = learner.Learner()
with own.gossip:
    learner.say(began=own.gossip.steps, known=own.rows[1, 0].min().item())
    if not learner.marked("evening"):
        own.learn(0)
        while own.me == 1:  # a laptop that never catches up by itself
            learner.mark("slow")
            own.step()
            time.sleep(0.2)
        own.train_until(lambda: learner.marked("asleep"))
        own.lesson = 1
        learner.PAUSE_S = 0
        own.train_to(own.gossip.steps + 2000)
        learner.mark("evening", own.gossip.steps)
        learner.PAUSE_S = 0.01
        own.train_until(lambda: False)
    own.learn(2)
    own.end_together()
"""


def invite(project: Project, place: RendezvousAddress) -> Command:
    relay = f"{place.host}:{place.port}"
    options = "--invite", "1", "--rendezvous", relay, "--name", "pc", "-o", "pc"
    return project.start("launch", *options, "train.py", str(project.folder / "marks"))


def test_a_laptop_that_has_slept_and_wakes_first_does_not_set_the_run_back(
    project: Project, place: RendezvousAddress
) -> None:
    """The PC trains on while the laptop sleeps, and is stopped. It returns when the laptop trains
    again."""
    project.write(SLEEPER)
    pc, laptop = Run(project.folder / "pc"), Run(project.folder / "laptop")
    with closing(RendezvousServer(place.host, place.port, "the secret of a test")):
        first = invite(project, place)
        wait_until(pc.files.invitation.exists, project.describe)
        code = pc.files.invitation.read_text().strip()
        friend = project.start("join", code, "--yes", "--name", "laptop", "-o", "laptop")
        project.wait_for_marks(["slow"], first, friend)
        asleep = friend.processes
        send(signal.SIGSTOP, asleep)
        project.mark("asleep")
        project.wait_for_marks(["evening"], first)
        first.press_ctrl_c()
        project.check_exit(first, 130)
        send(signal.SIGCONT, asleep)
        project.check_exit(invite(project, place), 0)
        project.check_exit(friend, 0)

    evening = int((project.folder / "marks/evening").read_text())
    assert pc.said(0, "began")[-1] >= evening
    assert laptop.said(1, "began")[-1] >= evening
    assert laptop.said(1, "known")[-1] > 10
    assert "pc has a newer model" in friend.output
    assert pc.files.merged.read_bytes() == laptop.files.merged.read_bytes()
    for run in (pc, laptop):
        run.check_merged([0, 1])
        run.check_learned(2, [0, 1])
        assert [each["state"] for each in run.summary["machines"]] == ["done", "done"]
        assert all(each["exchanges"]["means"] for each in run.summary["workers"])
    [kept] = laptop.files.earlier.iterdir()
    assert f"is kept in {kept.relative_to(project.folder)}" in friend.output
    assert len([*RunFolder(kept).worker(1).checkpoints.glob("*.xxh3")]) == 2


READS_DATA = """
import pathlib, time, torch, decent

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with decent.Gossip(model, optimizer) as gossip:
    print("reads", pathlib.Path("data/rows.txt").read_text(), flush=True)
    while True:
        model.weight.sum().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.05)
"""


def test_a_removed_machine_stays_out(project: Project, place: RendezvousAddress) -> None:
    """The inviter restarts with another model, while a friend who was not removed takes a break."""
    project.write(READS_DATA)
    (project.folder / "data").mkdir()
    (project.folder / "data/rows.txt").write_text("the rows")
    commands: list[Command] = []

    def start(home: str, *words: str) -> Command:
        (project.folder / home).mkdir(exist_ok=True)
        commands.append(Command(words, project.folder / home, project.folder / f"{len(commands)}"))
        return commands[-1]

    def shows(command: Command, text: str) -> Command:
        wait_until(
            lambda: text in command.output or command.process.poll() is not None, project.describe
        )
        assert text in command.output
        return command

    def invite() -> Command:
        options = "--invite", "3", "--rendezvous", place.host_and_port, "--send", "data"
        return shows(start("", "launch", *options, "train.py"), "They have to reach")

    def join(home: str, code: str) -> Command:
        return start(home, "join", code, "--yes", "--name", home.rpartition("/")[2])

    def check_refused() -> None:
        for home in ("homes/attic", "homes/cellar"):
            assert shows(join(home, old), "no longer valid").process.wait() == 1
        assert not [*(project.folder / "homes/cellar").iterdir()]

    (project.folder / "homes").mkdir()
    with ExitStack() as stack:
        stack.callback(RendezvousServer(place.host, place.port, "the secret of a test").close)
        stack.callback(lambda: [each.kill() for each in commands])
        first = invite()
        old = first.output.partition("decent join ")[2].split()[0]
        friend, attic = join("homes/friend", old), join("homes/attic", old)
        for each in (friend, attic):
            shows(each, "reads the rows")
        friend.press_ctrl_c()
        friend.process.wait()
        shows(start("", "invite", "--remove", "attic"), "is removed")
        assert shows(attic, "has removed this machine").process.wait() == 1
        check_refused()
        meeting = "--rendezvous", f"{place.host_and_port}/{InvitationCode.parse(old).name}"
        for numbers in ((), ("--place", "3", "-n", "4")):
            worker = start("", "worker", *numbers, *meeting, "train.py")
            assert shows(worker, "another token").process.wait() == 2

        first.press_ctrl_c()
        first.process.wait()
        project.write(READS_DATA.replace("Linear(1, 1)", "Linear(2, 1)"))
        first = shows(invite(), "A new run begins")
        wait_until(
            lambda: "decent join" in first.output.partition("A new run")[2], project.describe
        )
        check_refused()
        shows(join("homes/friend", old), "reads the rows")
        new = shows(start("homes/friend", "invite"), "decent join").output.split()[2]
        shows(join("homes/newcomer", new), "reads the rows")
