"""`decent.first` in one process, without a run."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

import decent
from decent.errors import RuntimeFault
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.training_process import preparing
from decent.runtime.world import Phase, World, set_current
from decent.system.locks import PathLock


@pytest.fixture(autouse=True)
def alone() -> Iterator[None]:
    yield
    set_current(None)


def begin(**fields: object) -> None:
    """Let this process be a worker that has called `first` never before."""
    preparing._calls = count()
    preparing._outcomes = {}
    set_current(World(**fields))  # type: ignore[arg-type]


def test_a_script_that_runs_alone_does_not_wait() -> None:
    with decent.first():
        pass


def test_each_machine_has_its_own_first_worker(tmp_path: Path) -> None:
    """Workers 0 and 1 are elsewhere, so worker 2 prepares, and worker 3 waits for it alone."""
    begin(me=2, n=4, here=(2, 3), folder=tmp_path)
    with decent.first():
        pass
    with pytest.raises(ValueError, match="disk"), decent.first():
        raise ValueError("disk full")
    assert read_json(RunFolder(tmp_path).worker(2).prepared)["calls"] == {"0": True, "1": False}
    begin(me=3, n=4, here=(2, 3), folder=tmp_path)
    for _ in range(2):  # after a failure it prepares itself
        with decent.first():
            pass


def test_waiting_ends_with_the_launcher_or_the_first_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def report(status: object) -> None:
        raise RuntimeFault("the launcher has ended")

    begin(me=1, n=2, folder=tmp_path, report=report)
    with pytest.raises(RuntimeFault, match="launcher"), decent.first():
        pass
    Endpoints(tmp_path).publish(0, Endpoint(gone="killed"))
    with decent.first():
        pass


def test_workers_that_train_take_turns(tmp_path: Path) -> None:
    """They are at different steps, so none waits for another to arrive."""
    RunFolder(tmp_path).worker(1).path.mkdir(parents=True)
    begin(me=1, n=2, folder=tmp_path, phases=[Phase(1)])
    for _ in range(2):
        with decent.first():
            pass


def is_turn_free(folder: Path) -> bool:
    with closing(PathLock(RunFolder(folder).live / preparing.TURN)) as lock:
        return lock.acquire(wait=False)


@pytest.mark.timeout(10)
def test_a_turn_includes_nested_blocks_and_their_threads(tmp_path: Path) -> None:
    RunFolder(tmp_path).workers.mkdir()
    begin(me=1, n=2, folder=tmp_path, phases=[Phase(1)])
    with decent.first():
        with decent.first(), ThreadPoolExecutor() as threads:
            threads.submit(decent.first()(lambda: None)).result()
        assert not is_turn_free(tmp_path)
        with preparing.outside_turn():
            assert is_turn_free(tmp_path)
        assert not is_turn_free(tmp_path)
    assert is_turn_free(tmp_path)


def test_a_nested_block_is_not_counted(tmp_path: Path) -> None:
    """The other workers may skip it, and would then take their next block for this one."""
    begin(me=0, n=2, folder=tmp_path)
    with decent.first(), decent.first():
        pass
    assert read_json(RunFolder(tmp_path).worker(0).prepared)["calls"] == {"0": True}
