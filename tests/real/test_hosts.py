"""Runs between hosts: a `decent worker` command for each, with a run folder of its own.

The hosts are addresses of the loopback interface, in their short form (127.2 for 127.0.0.2). decent
does not recognise that form as this machine, so it treats the workers as it does between machines:
it needs a token, encrypts, and chooses the limits of a network.
"""

import pytest
import torch
from cli.conftest import decent

from decent.files.writing import read_json
from decent.launcher.rendezvous import RendezvousAddress
from decent.transport.configured import WHOLE_MERGE_BYTES
from real.learner import START, STRIDE
from real.runs import Command, Project, Run

pytestmark = pytest.mark.real


def start_host(
    project: Project, place: RendezvousAddress, host: int, workers: str, *options: str
) -> Command:
    """Start these `workers` of the project's script, with the run folder `host-N`."""
    return project.start(
        "worker",
        *("--place", workers, "--rendezvous", str(place), "--interface", f"127.{host + 2}"),
        *("--name", f"host-{host}", "-o", f"host-{host}"),
        *("--set", "runtime.shared_memory=false", *options, "train.py"),
    )


def run_of(project: Project, host: int) -> Run:
    return Run(project.folder / f"host-{host}")


LARGE = """
from learner import Learner, say

own = Learner(width=5000)
with own.gossip:
    own.learn(0)
    own.learn(1)
    own.end_together()
    # The last step changes few values, and by most. So they are sent first, however slow the link.
    own.loss = lambda: -100 * own.rows[2, own.me, :4].sum()
    own.step()
say(total=own.rows.double().sum().item())
"""


def test_hosts_end_with_the_common_model_if_it_is_too_large_to_send(
    project: Project, place: RendezvousAddress
) -> None:
    """A small model ends with the mean of the workers' own models, which differ. A large one ends
    with their common model: each contributes the same, and that is the result."""
    project.write(LARGE)
    hosts = {0: [0], 1: [1, 2]}
    commands = [start_host(project, place, 0, "0", "-n", "3")]
    commands.append(start_host(project, place, 1, "1,2", "-n", "3"))
    project.wait_for_marks(["lesson-1-0"], *commands)
    for command in commands:
        project.check_exit(command, 0)

    first = run_of(project, 0)
    merged = first.merged["rows"]
    assert merged.nbytes > WHOLE_MERGE_BYTES[True]
    for host, workers in hosts.items():
        run = run_of(project, host)
        run.check_merged(range(3))
        assert run.files.merged.read_bytes() == first.files.merged.read_bytes()
        for lesson in range(2):
            run.check_learned(lesson, range(3))
        assert merged[2, :, :4].min() - START > 100 * STRIDE / 8  # the last step of each worker
        machines = [(each["name"], each["state"]) for each in run.summary["machines"]]
        assert machines == [("host-0", "done"), ("host-1", "done")]
        assert all(each["exchanges"]["means"] for each in run.summary["workers"])
        for me in range(3):
            assert run.files.worker(me).log.exists() == (me in workers)
            assert read_json(run.files.worker(me).endpoint)["key"]
        for me in workers:
            assert torch.equal(run.model_of(me)["rows"], merged)
            assert run.said(me, "total") == [merged.double().sum().item()]


COME_AND_GO = """
from learner import Learner, marked, say

own = Learner(width=5000)
with own.gossip:
    if own.me == 2:
        say(began=own.gossip.steps, known=own.rows[0, :2].min().item())
    else:
        own.learn(0, among=[0, 1])
    own.meet("joined")
    own.learn(1)
    own.train_until(lambda: own.me != 0 and marked("left"))
    own.learn(2, among=[1, 2])
    own.end_together([1, 2])
"""


@pytest.mark.long
def test_a_host_joins_late_and_the_first_one_leaves(
    project: Project, place: RendezvousAddress
) -> None:
    """The rendezvous server goes with it."""
    project.write(COME_AND_GO)
    options = "-n", "3", "--min-workers", "2"
    commands = [start_host(project, place, host, str(host), *options) for host in (0, 1)]
    project.wait_for_marks(["joined-0", "joined-1"], *commands)
    commands.append(start_host(project, place, 2, "2", *options))
    project.wait_for_marks([f"lesson-1-{me}" for me in range(3)], *commands)
    left = decent("leave", project.folder / "host-0")
    assert left.exit_code == 0, left.output
    project.check_exit(commands[0], 0)
    project.mark("left")
    for command in commands[1:]:
        project.check_exit(command, 0)

    first, second, late = (run_of(project, host) for host in range(3))
    assert first.result_of(0)["ended"] == "left"
    assert first.result_of(0)["left_to"] == [1, 2]
    assert first.files.worker(0).model.exists()
    assert late.said(2, "began")[0] > 0
    assert late.said(2, "known")[0] > 1
    assert second.files.merged.read_bytes() == late.files.merged.read_bytes()
    for run in (second, late):
        run.check_merged([1, 2])
        run.check_learned(0, [0, 1])
        run.check_learned(1, [0, 1, 2])
        run.check_learned(2, [1, 2])
        assert [each["state"] for each in run.summary["machines"]] == ["left", "done", "done"]
        assert any("left the run" in each for each in run.summary["notices"])


RESUME_AND_FAIL = """
from learner import Learner, die, mark, say

own = Learner()
with own.gossip:
    if not own.gossip.resumed:
        own.learn(0)
        mark(f"trains-{own.me}")
        own.train_until(lambda: False)
    say(known=own.rows[0].min().item())
    own.learn(1)
    if own.me == 2:
        die()
    own.learn(2, among=[0, 1])
    own.end_together([0, 1])
"""


@pytest.mark.long
def test_interrupted_hosts_continue_with_the_same_commands_and_one_fails(
    project: Project, place: RendezvousAddress
) -> None:
    """All workers are needed for success here, so both commands report the failure."""

    def start_both() -> list[Command]:
        shares = enumerate(["0,1", "2"])
        return [start_host(project, place, host, workers, "-n", "3") for host, workers in shares]

    project.write(RESUME_AND_FAIL)
    commands = start_both()
    project.wait_for_marks([f"trains-{me}" for me in range(3)], *commands)
    for command in commands:
        command.press_ctrl_c()
    for command in commands:
        project.check_exit(command, 130)

    for command in start_both():
        project.check_exit(command, 1)
    first, second = run_of(project, 0), run_of(project, 1)
    first.check_merged([0, 1], failed=[2])
    first.check_learned(1, [0, 1, 2])
    assert first.faults[2] == "was not there when the others were merged"
    assert second.faults[2] == "killed by signal 9 (SIGKILL)"
    assert not second.files.merged.exists()
    for me, run in enumerate([first, first, second]):
        assert run.said(me, "known")[0] > 1
