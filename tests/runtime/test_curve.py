"""The curve of a real run, with workers as threads that take their means in memory."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decent.config import load
from decent.errors import RuntimeFault
from decent.files import journal
from decent.learning import Trainer
from decent.model.vector import to_vector
from decent.process import curve
from decent.process.curve import CurveRecorder, Vector
from decent.runtime import world

STEPS = 20


class Run:
    """Two workers that train alone, and then write their curve together."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.monkeypatch = monkeypatch
        self.trainers: list[Trainer] = []
        self.recorders: list[CurveRecorder] = []

    def train(self, *settings: str, first: int = 0, stride: int = 1, last: int = STEPS) -> None:
        config = load("digits", ["workers=2", "task.hidden=8", "merge=mean", *settings])
        me = len(self.trainers)
        here = world.World(me=me, folder=self.folder, config=config)
        self.monkeypatch.setattr(world, "here", lambda: here)
        trainer = Trainer.of(config, me, 2)
        recorder = CurveRecorder(trainer, config, STEPS, lambda: 100.0 * trainer.steps)
        recorder.begin(first, 0)
        for step in range(first + stride, last + 1, stride):
            recorder.after_step(step, trainer.step())
        recorder.end(last)
        self.trainers.append(trainer)
        self.recorders.append(recorder)

    def write(self, point_s: float = 0.01) -> list[list[str]]:
        barrier = threading.Barrier(2, timeout=60)
        given: dict[int, tuple[Vector, float]] = {}

        def write(me: int) -> list[str]:
            def mean(vector: Vector, weight: float) -> Vector:
                assert np.isfinite(vector).all()
                given[me] = vector, weight
                barrier.wait()
                vectors, weights = zip(given[0], given[1], strict=True)
                barrier.wait()
                return np.asarray(np.average(vectors, 0, weights))

            return self.recorders[me].write([0, 1], mean, point_s)

        with ThreadPoolExecutor(2) as pool:
            return [*pool.map(write, range(2))]

    def column(self, name: str) -> list[Any]:
        return [point.get(name) for point in journal.read(self.folder / "curve.jsonl", "curve")]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    return Run(tmp_path, monkeypatch)


@pytest.mark.parametrize("memory", [curve.MEMORY_BYTES, 100])
def test_a_number_is_obeyed_and_the_models_are_restored(run: Run, memory: int) -> None:
    run.monkeypatch.setattr(curve, "MEMORY_BYTES", memory)
    run.train("runtime.records=4")
    run.train("runtime.records=4")
    one, other = (to_vector(trainer.model) for trainer in run.trainers)
    assert run.write(point_s=1e6) == [[], []]
    assert run.column("time") == [0, 5, 10, 15, 20]
    assert run.column("bytes") == [0, 500, 1000, 1500, 2000]
    assert run.column("consensus")[-1] == pytest.approx(np.square(one - other).sum() / 4, rel=1e-5)
    losses = [trainer.evaluate()["loss"] for trainer in run.trainers]
    assert run.column("local_loss")[-1] == pytest.approx(np.mean(losses))
    assert np.array_equal(to_vector(run.trainers[0].model), one)


def test_workers_skip_steps_join_late_and_end_early(run: Run) -> None:
    run.train("runtime.records=4", stride=10, last=10)
    run.train("runtime.records=4", first=12)
    assert run.write() == [[], []]
    assert run.column("time") == [0, 10, 10, 15, 15]
    assert [each > 1e-12 for each in run.column("consensus")] == [False] * 4 + [True]


def test_a_resumed_run_has_the_points_after_its_checkpoint(run: Run) -> None:
    run.train("runtime.records=4", first=8)
    run.train("runtime.records=4", first=8)
    run.write()
    assert run.column("time") == [10, 15, 20]
    assert None not in run.column("real_seconds")


@pytest.mark.parametrize(("memory", "point_s"), [(4000, 0.01), (curve.MEMORY_BYTES, 10.0)])
def test_a_large_or_slow_model_has_no_curve(run: Run, memory: int, point_s: float) -> None:
    run.monkeypatch.setattr(curve, "MEMORY_BYTES", memory)
    run.train()
    run.train()
    assert run.write(point_s) == [[], []]
    assert not run.column("time")


def test_fewer_points_are_spread_over_the_run(run: Run) -> None:
    run.monkeypatch.setattr(curve, "affordable_points", lambda point_s, training_s: 3)
    run.train()
    run.train()
    run.write()
    assert run.column("time") == [0, 10, 20]


@pytest.mark.parametrize(
    ("evaluate", "has_local", "notices"),
    [
        (lambda model: {}, True, 0),
        (lambda model: {"accuracy": np.nan, "loss": np.inf}, True, 0),
        (lambda model: {"other": 1.0}, False, 0),
        (lambda model: 1 / 0, True, 1),
    ],
)
def test_one_worker_measures_something_else(
    run: Run, evaluate: Callable[[Any], Any], has_local: bool, notices: int
) -> None:
    run.train("runtime.records=2")
    run.train("runtime.records=2")
    run.monkeypatch.setattr(run.trainers[1].task, "evaluate", evaluate)
    assert [*map(len, run.write())] == [0, notices]
    assert None not in run.column("merged_accuracy")
    own = pytest.approx(run.trainers[0].evaluate()["loss"])
    assert run.column("local_loss")[-1] == (own if has_local else None)


def test_a_failed_mean_drops_the_curve_with_a_notice(run: Run) -> None:
    def fail(vector: Vector, weight: float) -> Vector:
        raise RuntimeFault("worker 1 ended")

    run.train()
    [notice] = run.recorders[0].write([0, 1], fail, 0.01)
    assert notice.startswith("the run has no curve")
    assert not run.column("time")
