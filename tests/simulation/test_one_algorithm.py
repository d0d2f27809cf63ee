"""One configuration means one algorithm, on a user's own data and graph."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.datasets import dump_svmlight_file, load_iris
from sklearn.linear_model import LogisticRegression, Ridge
from torch.utils.data import TensorDataset

import decent
from decent.errors import TaskError
from decent.learning.task import load
from decent.tasks.logistic import Logistic

X, Y = (each[:99] for each in load_iris(return_X_y=True))
X = X / 8
FRAME = pd.DataFrame(X, columns=[*"abcd"])
WRITERS = {
    "libsvm": lambda path: dump_svmlight_file(X, Y, str(path), zero_based=False, comment="iris"),
    "index": lambda path: FRAME.assign(target=Y).to_csv(path),
    "first": lambda path: FRAME.assign(Target=Y).iloc[:, [4, 0, 1, 2, 3]].to_csv(path, index=False),
    "german": lambda path: FRAME.assign(y=Y).to_csv(path, sep=";", decimal=",", index=False),
    "words": lambda path: FRAME.assign(label=np.array(["no", "yes"])[Y]).to_csv(path),
    "bare": lambda path: np.savetxt(path, np.c_[X, Y]),
}


def simulate(name: str | None, folder: Path, **options: Any) -> Any:
    workers = options.pop("workers", None)
    settings = {key.replace("__", "."): value for key, value in options.items()}
    return decent.run(name, folder, workers=workers, simulate=True, settings=settings).summary


@pytest.mark.filterwarnings("ignore:.*no column called target")
@pytest.mark.parametrize("form", WRITERS)
@pytest.mark.parametrize("workers", [1, 8])
def test_the_optimum_of_a_file_is_that_of_scikit_learn(
    tmp_path: Path, form: str, workers: int
) -> None:
    WRITERS[form](tmp_path / "rows")
    models = {
        "logistic": LogisticRegression(C=1 / (0.1 * len(X)), fit_intercept=False, tol=1e-12),
        "ridge": Ridge(0.1 * len(X) / 2, fit_intercept=False),
    }
    for name, model in models.items():
        optimum = load(name, file=str(tmp_path / "rows"), l2=0.1).objective(workers).optimum
        np.testing.assert_allclose(optimum, model.fit(X, Y).coef_.ravel(), atol=1e-6)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "no rows of numbers"),
        ("a,y\n1,0\n,1\n2,1", "line 3, column .a., has no value"),
        ("1 1:2\n2 1:3\n3 1:4", "3 different labels"),
        ("1 1:2\n0 99999999:3", "the limits are"),
        ("1 1:nan\n0 1:3", "not finite"),
    ],
)
def test_a_bad_file_gets_one_error(tmp_path: Path, text: str, error: str) -> None:
    (tmp_path / "rows").write_text(text)
    with pytest.raises(TaskError, match=error):
        load("logistic", file=str(tmp_path / "rows")).objective(2)


class InRows(Logistic):
    """Gives each sample a row of the data set, as a user's own task does."""

    def data(self, worker: int, workers: int) -> TensorDataset:
        self.objective(workers)
        return TensorDataset(*map(torch.from_numpy, self.local(worker)))


@pytest.mark.parametrize("method", ["ideal", "network"])
def test_dadao_reaches_the_optimum_with_a_data_set_of_rows(tmp_path: Path, method: str) -> None:
    summary = simulate("logistic", tmp_path, workers=3, task=InRows(), method=method, steps=250)
    assert summary["local_mean"]["distance"] < 1e-5


@pytest.mark.parametrize("graph", ["ring", "star", "complete"])
def test_dadao_gets_the_rate_of_its_proof_and_sends_nothing_twice(
    tmp_path: Path, graph: str
) -> None:
    chosen = {"task": "ridge", "dynamics": "dadao", "topology__name": graph, "steps": 30}
    summary = simulate(None, tmp_path, workers=6, simulation__latency_s=0.01, **chosen)
    assert 0.4 < summary["topology"]["chi_1"] * summary["topology"]["chi_2"] <= 0.5
    for each in summary["workers"]:
        assert each["models_sent"] == each["exchanges"]["started"] + each["exchanges"]["answered"]


@pytest.mark.parametrize("spread", [0, 0.5])
def test_local_sgd_takes_the_means_that_are_scheduled(tmp_path: Path, spread: float) -> None:
    chosen = {"task": "consensus", "task__size": 10, "steps": 800, "averaging": "local-sgd"}
    summary = simulate(None, tmp_path, workers=4, simulation__step_spread=spread, **chosen)
    assert summary["account"]["means"][0] == pytest.approx(80, abs=2)


def test_a_graph_file_gives_the_number_of_workers(tmp_path: Path) -> None:
    (tmp_path / "ring.edges").write_text("a b\nb c\nc a")
    chosen = {"topology__name": str(tmp_path / "ring.edges"), "steps": 2}
    assert simulate(None, tmp_path / "run", **chosen)["topology"]["n"] == 3
    with pytest.raises(decent.DecentError, match="workers = 8, but"):
        simulate(None, tmp_path / "other", workers=8, **chosen)


def test_a_schedule_need_not_expect_a_single_worker(tmp_path: Path) -> None:
    late = Path(decent.__file__).parents[1] / "examples/late.py"
    chosen = {"averaging": "gossip", "schedule": f"{late}:late", "steps": 5}
    assert not simulate(None, tmp_path, workers=1, **chosen)["faults"]


class Noisy:
    def encode(self, values: Any) -> bytes:
        noise = 1.5 * np.random.standard_normal(values.size)
        return (values * (1 + noise)).astype(np.float32).tobytes()

    def decode(self, data: bytes, size: int) -> Any:
        return np.frombuffer(data, np.float32)


def test_a_random_compressor_follows_the_seed_and_is_named_if_too_coarse(tmp_path: Path) -> None:
    chosen = {"method": "choco", "compressor": Noisy(), "steps": 5}
    first, second = (simulate(None, tmp_path / k, workers=4, **chosen) for k in "ab")
    assert first["merged"] == second["merged"]
    assert "the error of the compressor Noisy" in str(first["notices"])
