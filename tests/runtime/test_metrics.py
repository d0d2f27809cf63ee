"""Which metrics a script may report, and which of them are written."""

import json
import math
import sys
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import decent
from decent.config import from_dict
from decent.errors import InputError, MissingExtra
from decent.files.journal import Journal
from decent.files.writing import read_json
from decent.runtime.training_process import tracker
from decent.runtime.training_process.metrics import MetricsLog, metrics_as_numbers
from decent.runtime.world import World
from decent.topology import family

GRAPH = torch.ones(3, requires_grad=True).mean()
SCALARS = [
    1.0, 1, True, GRAPH, GRAPH.detach(), GRAPH.reshape(1, 1), torch.tensor(1), torch.tensor(True),
    torch.tensor(1.0, dtype=torch.bfloat16), torch.tensor(1.0, dtype=torch.float64),
    torch.nn.Parameter(torch.ones(())), np.float32(1), np.float16(1), np.int64(1), np.bool_(True),
    np.longdouble(1), np.array(1.0), np.ones((1, 1)), Decimal(1), Fraction(1),
]  # fmt: skip
NONE = [
    torch.ones(2), torch.ones(0), torch.ones(1, device="meta"), torch.tensor(1j), np.ones(3),
    np.datetime64("2026-01-01"), np.array("1.0"), "1.0", b"1", [1.0], (1.0,), {"a": 1.0}, 1j,
    object(), 10**400,
]  # fmt: skip


@pytest.mark.parametrize("value", SCALARS, ids=lambda value: type(value).__name__)
def test_any_scalar_is_a_number(value: Any) -> None:
    found = metrics_as_numbers({"loss": value})["loss"]
    assert type(found) in (float, int, bool)
    assert found == 1


@pytest.mark.parametrize("value", [math.nan, math.inf, torch.tensor(math.nan), np.float32("inf")])
def test_nan_and_infinity_are_kept(value: Any) -> None:
    assert not math.isfinite(metrics_as_numbers({"loss": value})["loss"])


@pytest.mark.parametrize("value", NONE, ids=lambda value: type(value).__name__)
def test_anything_else_is_refused_by_name_and_type(value: Any) -> None:
    with pytest.raises(InputError, match=r"the metric val is a .*not a single number") as error:
        metrics_as_numbers({"loss": 1.0, "val": value})
    assert type(value).__qualname__ in str(error.value)


def test_none_is_left_out_and_reserved_names_are_refused() -> None:
    assert metrics_as_numbers({"loss": None, "lr": 0.1}) == {"lr": 0.1}
    with pytest.raises(InputError, match="called 'step'"):
        metrics_as_numbers({"step": 3})


def written(path: Path, steps: list[dict[str, Any]], planned: int | None = None) -> list[Any]:
    metrics = MetricsLog(Journal(path), planned)
    for step, had in enumerate(steps, 1):
        metrics.step(step, had)
    metrics.close()
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_rare_metrics_are_always_written_and_constant_ones_every_tenth_step(
    tmp_path: Path,
) -> None:
    steps = [{"loss": float(k)} | ({"val": 1.0} if k in (7, 8, 33) else {}) for k in range(1, 36)]
    lines = written(tmp_path / "m", steps)
    assert [each["step"] for each in lines if "val" in each] == [7, 8, 33]
    assert {10, 20, 30, 35} <= {each["step"] for each in lines if "loss" in each}
    assert len(lines) < 10
    assert all(each["loss"] == each["step"] for each in lines if "loss" in each)


@given(st.lists(st.sets(st.sampled_from("abc")), max_size=60))
def test_first_tenth_and_last_of_every_row_are_kept_in_order(rows: list[set[str]]) -> None:
    class Memory(Journal):
        def __init__(self) -> None:
            self.lines: list[dict[str, Any]] = []

        def __call__(self, event: dict[str, Any]) -> None:
            self.lines.append(event)

        def flush(self) -> None:
            pass

        def close(self) -> None:
            pass

    memory = Memory()
    metrics = MetricsLog(memory)
    for step, names in enumerate(rows, 1):
        metrics.step(step, dict.fromkeys(names, step))
    metrics.close()
    order = [line["step"] for line in memory.lines]
    assert order == sorted(order)
    for name in "abc":
        kept = [line["step"] for line in memory.lines if name in line]
        assert kept == sorted(set(kept))
        for step in range(1, len(rows) + 1):
            if name not in rows[step - 1]:
                assert step not in kept
                continue
            begins = step > 1 and name not in rows[step - 2]
            ends = step == len(rows) or name not in rows[step]
            assert step in kept or not (begins or ends or step % 10 == 0)


def test_a_loss_with_its_graph_is_reported_as_a_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decent.runtime.training_process.gossip.REPORT_S", -1.0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    said: list[dict[str, Any]] = []
    world = World(folder=tmp_path, report=said.append)
    ring = family("ring", 1)
    with decent.Gossip(model, optimizer, topology=ring, world=world) as gossip:
        for _ in range(3):
            loss = model(torch.ones(4, 2)).square().mean()
            loss.backward()
            optimizer.step()
            gossip.step(loss=loss, state=np.float32(2), worker=torch.tensor(5))
        gossip.log(err=loss, nan=float("nan"))
        gossip.merge()
        gossip.log(err=np.float32(0.5))
    result = read_json(tmp_path / "workers/0/result.json")
    assert result["loss"] == pytest.approx(loss.item())
    assert result["metrics"]["err"] == pytest.approx(loss.item())
    assert result["merged"] == {"err": 0.5}
    last = [status for status in said if "loss" in status][-1]
    assert type(last["loss"]) is float
    assert (last["worker"], last["state"]) == (0, "training")


def test_lines_are_written_while_training_continues(tmp_path: Path) -> None:
    metrics = MetricsLog(Journal(tmp_path / "metrics.jsonl"))
    metrics.step(10, {"loss": 1.0})
    line = json.loads((tmp_path / "metrics.jsonl").read_text())
    assert (line["step"], line["loss"]) == (10, 1.0)


def test_a_tracker_gets_what_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[Any] = []
    run = SimpleNamespace(log=lambda *line: told.append(line), finish=lambda: told.append("end"))
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=lambda **about: run))
    metrics = MetricsLog(Journal(None), 12, tracker.open_tracker(tracked(tmp_path, "wandb")))
    for step in range(1, 13):
        metrics.step(step, {"loss": 1 / step})
    metrics.log(12, True, {"accuracy": 0.5})
    metrics.close()
    steps = [({"loss": 1 / step}, step) for step in (10, 12)]
    assert told == [*steps, ({"merged/accuracy": 0.5}, 12), "end"]


def test_a_tracker_that_is_not_installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "trackio", None)
    with pytest.raises(MissingExtra, match="Pip install trackio"):
        tracker.open_tracker(tracked(tmp_path, "trackio"))


def tracked(folder: Path, name: str) -> World:
    return World(folder=folder, config=from_dict({"runtime": {"tracker": name}}))
