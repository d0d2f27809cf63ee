"""An invited run: `decent launch --invite` and `decent join` as commands, with a relay."""

from __future__ import annotations

import signal
from contextlib import closing

import pytest

from decent.files.run_folder import RunFolder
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
