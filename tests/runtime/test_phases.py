"""Between two trainings of a script, a worker waits as long as the others are alive."""

from collections.abc import Callable
from pathlib import Path

import pytest

from decent.config import load
from decent.files.run_folder import RunFolder
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.training_process import phases
from decent.runtime.world import Phase, World

NEVER = 1e9


class Clock:
    """Stands in for the module `time`; `act` is called whenever time has passed."""

    def __init__(self, act: Callable[[float], None]) -> None:
        self._now_s = 0.0
        self._act = act

    def perf_counter(self) -> float:
        return self._now_s

    def sleep(self, seconds: float) -> None:
        self._now_s += max(seconds, 1.0)  # finer steps would only write more files
        self._act(self._now_s)


@pytest.mark.parametrize(
    ("here", "alive_s", "trains_s", "gone_s", "expected_s"),
    [
        pytest.param((), 0, 500, NEVER, 500, id="same folder"),
        pytest.param((0, 1), 0, 500, NEVER, 500, id="same machine"),
        pytest.param((0, 1), 0, NEVER, 90, 90, id="same machine, failed"),
        pytest.param((0,), 500, 500, NEVER, 500, id="other machine"),
        pytest.param((0,), 500, NEVER, 90, 90, id="other machine, failed"),
        pytest.param((0,), 200, NEVER, NEVER, 260, id="other machine, lost"),
    ],
)
def test_how_long_a_worker_waits(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    here: tuple[int, ...],
    alive_s: float,
    trains_s: float,
    gone_s: float,
    expected_s: float,
) -> None:
    """The other worker shows that it is alive until `alive_s`, trains again at `trains_s`, and has
    failed at `gone_s`."""
    endpoints = Endpoints(tmp_path)
    endpoints.publish(1, Endpoint())

    def act(now_s: float) -> None:
        if now_s < alive_s:
            RunFolder(tmp_path).worker(1).alive.write_text(str(now_s // phases.ALIVE_S))
        if now_s >= trains_s:
            endpoints.publish(1, Endpoint(phase=2))
        if now_s >= gone_s:
            endpoints.publish(1, Endpoint(gone="killed"))

    clock = Clock(act)
    monkeypatch.setattr(phases, "time", clock)
    config = load(None, ["workers=2", "runtime.start_s=60"])
    phases.begin(World(me=0, n=2, folder=tmp_path, here=here, config=config), 2, 2)
    assert clock.perf_counter() == pytest.approx(expected_s, abs=phases.ALIVE_S)


def test_a_worker_shows_that_it_is_alive_until_it_trains_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(me=1, n=2, folder=tmp_path, here=(1,), phases=[Phase(1)])
    path = RunFolder(tmp_path).worker(1).alive
    path.parent.mkdir(parents=True)
    seen: list[str] = []

    def act(now_s: float) -> None:
        seen.append(path.read_text())
        if now_s > 8 * phases.ALIVE_S:
            world.add_gossip()

    world.phases[0].ended = True
    monkeypatch.setattr(phases, "time", Clock(act))
    phases._write_heartbeats(world, path)
    assert len(seen) == len({*seen}) == 9
