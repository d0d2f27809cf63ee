"""A wait without a time limit says what it waits for, and what the user can do."""

from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

import decent
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.process import ranks
from decent.runtime.shared import answers, communicator_process, waiting
from decent.runtime.training_process import phases, preparing
from decent.runtime.world import World, set_current
from decent.system.locks import PathLock
from decent.user_scripts.main_process import LocalBarriers
from decent.user_scripts.meetings import MeansOnDemand, ModelSyncPoints
from decent.worker import Limits

pytestmark = pytest.mark.timeout(20)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let ten seconds pass whenever the module `waiting` reads its clock."""
    monkeypatch.setattr(waiting, "time", SimpleNamespace(perf_counter=count(0, 10).__next__))
    yield
    set_current(None)


def prepare(world: World) -> None:
    with decent.first():
        pass


def take_turn(world: World) -> None:
    world.add_gossip()
    path = RunFolder(world.folder).live / preparing.TURN
    path.touch()
    with closing(PathLock(path)) as lock:
        lock.acquire(wait=True)
        prepare(world)


def meet(kind: type[ModelSyncPoints]) -> None:
    session = Mock(met_step=0, exchanged_bytes=0, limits=Limits())
    points = kind(session, Mock(learnable=[torch.zeros(3)]), [], lambda: [0], lambda: 7)
    points.after_step(7)
    points.sync_with_peers(saves=True, is_likely=True)


WAITS: dict[str, Callable[[World], object]] = {
    "worker 0 to prepare": prepare,
    "another worker to leave main_process_first or first()": take_turn,
    "worker 0 to reach save": lambda world: LocalBarriers().wait_for_main("save", lambda _: True),
    "worker 0 to train again": lambda world: phases.begin(world, 2, 2),
    "the updates of worker 0 at step 7": lambda world: meet(ModelSyncPoints),
    "the updates of worker 0 at step 7.": lambda world: meet(MeansOnDemand),
    "the script to end at rank 1": lambda world: ranks._wait_for_ranks(
        world, Mock(processes=[Mock()])
    ),
}


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("awaited", WAITS)
def test_a_long_wait_is_explained(
    awaited: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shown = []

    def press_ctrl_c(status: WorkerStatus) -> None:
        if "doing" in status:
            shown.append(status["doing"])
        if status.get("doing"):
            raise KeyboardInterrupt

    RunFolder(tmp_path).worker(1).path.mkdir(parents=True)
    world = World(me=1, n=2, folder=tmp_path, report=press_ctrl_c)
    set_current(world)
    with pytest.raises(KeyboardInterrupt):
        WAITS[awaited](world)
    text = f"waiting for {awaited.removesuffix('.')}. {waiting.IF_STUCK}"
    assert capsys.readouterr().out == f"worker 1: {text}\n"
    assert shown == [text, ""]


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("kind", "awaited"),
    [
        (answers.CommonModelHeld, "its communicator process 5"),
        (answers.CommunicatorReady, "the other workers to start"),
    ],
)
def test_a_long_wait_for_the_communicator_is_explained(
    kind: type[answers.CommunicatorAnswer],
    awaited: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    silent = Mock(closed=False, poll=lambda wait_s: False)
    monkeypatch.setattr(communicator_process, "start", lambda *_: (Mock(pid=5), silent))
    spec = Mock(me=1, settings=Mock(limits=Limits()))
    meanwhile = Mock(side_effect=[None] * 5 + [KeyboardInterrupt])
    with pytest.raises(KeyboardInterrupt):
        communicator_process.CommunicatorProcess(spec, Mock(pulse=0), meanwhile).wait_for(kind)
    assert capsys.readouterr().out == f"worker 1: waiting for {awaited}. {waiting.IF_STUCK}\n"


def test_a_short_wait_is_silent(capsys: pytest.CaptureFixture[str]) -> None:
    report = Mock()
    with waiting.Reminder(0, report) as reminder:
        reminder.remind("waiting")
    assert not report.called
    assert capsys.readouterr().out == ""


@pytest.mark.usefixtures("clock")
def test_a_peer_has_stalled_only_if_it_stays_at_one_step_for_longer_than_steps_take() -> None:
    stalls = waiting.Stalls()
    assert not any(stalls.has_stalled(1, step, 0.0) for step in range(20))
    assert [stalls.has_stalled(1, 20, 10.0) for _ in range(9)] == [False] * 7 + [True] * 2
    assert not stalls.has_stalled(1, 21, 10.0)
