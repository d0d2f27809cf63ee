"""A user's data set is split by its labels, wherever it keeps them, as Dirichlet's law says."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

import decent
from decent.errors import TaskError
from decent.learning import shards, task

Y = np.random.default_rng(0).integers(0, 4, 200).tolist()
WORDS = ["abcd"[label] for label in Y]
TENSORS = TensorDataset(torch.zeros(200, 2), torch.tensor(Y))


class Unread:
    """A data set with these attributes, whose samples must not be loaded."""

    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __len__(self) -> int:
        return 200

    def __getitem__(self, i: int) -> Any:
        raise AssertionError("a sample was loaded")


def split(dataset: Any, labels: Any = None) -> list[Any]:
    return [each.indices for each in decent.dirichlet_split(dataset, 5, 0.3, 1, labels=labels)]


def expected(labels: list[Any]) -> list[Any]:
    return [each.tolist() for each in shards.divide_by_class(labels, 5, 0.3, 1, minimum=1)]


@pytest.mark.parametrize(
    ("dataset", "labels"),
    [
        (Unread(targets=[0] * 200), WORDS),
        (Unread(targets=Y), None),
        (Unread(targets=[*torch.tensor(Y)]), None),
        (Unread(labels=np.array(WORDS, dtype=object)), None),
        (Unread(labels=torch.tensor(Y).float()[:, None]), None),
        (TENSORS, None),
        (Subset(Unread(targets=Y[::-1]), range(199, -1, -1)), None),
        (ConcatDataset([Subset(Unread(targets=Y), range(k, k + 100)) for k in (0, 100)]), None),
        ([(0.5, word) for word in WORDS], None),
        ([{"label": torch.tensor(label)} for label in Y], None),
        ([{"label": 0, "site": word} for word in WORDS], "site"),
    ],
)
def test_labels_are_found(dataset: Any, labels: Any) -> None:
    assert split(dataset, labels) == expected(Y)


def test_labels_of_a_hugging_face_data_set_are_found() -> None:
    datasets = pytest.importorskip("datasets")
    data = datasets.Dataset.from_dict({"number": range(200), "label": WORDS})
    renamed = data.rename_column("label", "topic")
    assert split(data) == split(data.with_format("torch")) == expected(Y)
    assert split(renamed, "topic") == split(renamed.class_encode_column("topic")) == expected(Y)
    assert split(data.select(range(199, -1, -1))) == expected(Y[::-1])
    share = decent.dirichlet_split(data, 3)[0]
    batch = next(shards.endless_batches(share, 4, np.random.default_rng(0)))
    assert {*batch["number"].tolist()} <= {*share.indices}
    with pytest.raises(TaskError, match=r"number, topic.*labels="):
        split(renamed)
    with pytest.raises(TaskError, match="DatasetDict"):
        split(datasets.DatasetDict(train=data))


@pytest.mark.parametrize(
    ("dataset", "labels", "message"),
    [
        (TENSORS, Y[1:], r"\(199,\), for 200 samples"),
        (TENSORS, np.eye(4)[Y], r"\(200, 4\)"),
        (TENSORS, [0.5] * 200, "0.5 is not a class"),
        (TENSORS, [np.nan, *Y[1:]], "nan is not a class"),
        (TENSORS, [None, *Y[1:]], "cannot read the labels"),
        (TENSORS, "label", "no column 'label'"),
        (TensorDataset(torch.zeros(9, 2)), None, "no label"),
        (iter(Y), None, "cannot split"),
        ([(0, 1)] * 4, None, "at most 4 workers"),
    ],
)
def test_what_cannot_be_split_is_refused(dataset: Any, labels: Any, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        split(dataset, labels)


@pytest.mark.parametrize("workers", [1, 7, 200])
@pytest.mark.parametrize("alpha", [1e-6, 0.1, 100])
def test_every_sample_has_one_worker_and_no_worker_is_empty(workers: int, alpha: float) -> None:
    shares = decent.dirichlet_split(TENSORS, workers, alpha)
    assert len(shares) == workers
    assert all(map(len, shares))
    assert sorted(i for share in shares for i in share.indices) == [*range(200)]


@pytest.mark.parametrize("alpha", [0.1, 1.0, 10.0])
def test_shares_of_a_class_vary_as_in_numpys_dirichlet(alpha: float) -> None:
    labels = np.repeat(np.arange(500), 400)
    shares = decent.dirichlet_split(labels, 8, alpha, labels=labels)
    found = np.array([np.bincount(labels[each.indices], minlength=500) for each in shares]) / 400
    drawn = np.random.default_rng(0).dirichlet([alpha] * 8, 20_000)
    assert found.var() == pytest.approx(drawn.var(), rel=0.1)
    assert found.max(0).mean() == pytest.approx(drawn.max(1).mean(), rel=0.05)


def test_another_process_gets_the_same_split() -> None:
    call = f"decent.dirichlet_split(range(200), 5, 0.3, 1, labels={WORDS})"
    command = [sys.executable, "-c", f"import decent; print([s.indices for s in {call}])"]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "7"}, text=True)
    assert printed.strip() == str(expected(Y))


def test_the_documented_task_trains_and_splits_once_for_all_workers(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs/tasks.md").read_text()
    [code] = re.findall(r"# skewed\.py\n(.*?)```", page, re.S)
    (tmp_path / "skewed.py").write_text(code)
    name = f"{tmp_path}/skewed.py:Skewed"
    shares = [task.load(name).data(worker, 1000) for worker in range(1000)]
    assert sum(map(len, shares)) == 5000
    assert task.load(name).data(0, 1000) is shares[0]
    settings = {"task": name, "steps": 20}
    assert decent.run(None, tmp_path / "run", workers=4, simulate=True, settings=settings).ok
