"""A researcher's own objects, in simulations and between real processes."""

import json
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from cli.conftest import decent as command

import decent
from decent.errors import ConfigError, InputWarning, ScheduleError

pytestmark = pytest.mark.real
GALLERY = Path(__file__).parents[2] / "examples/gallery.py"
VALUES = 200


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Path, "home", lambda: tmp_path)


def own_task() -> Any:
    """Return a class that no other process can import, like one in a notebook."""
    inputs = torch.randn(600, 20, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :10].argmax(1)

    class Largest:
        name = "largest"
        least_step_s = 0.02

        def model(self) -> torch.nn.Module:
            return torch.nn.Linear(20, 10, bias=False)

        def data(self, worker: int, workers: int) -> Any:
            return torch.utils.data.TensorDataset(inputs[worker::workers], labels[worker::workers])

        def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
            return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

        def evaluate(self, model: torch.nn.Module) -> dict[str, float]:
            right = (model(inputs).argmax(1) == labels).float().mean().item()
            return {"hits": right, "misses": 1 - right}

    return Largest


def halves(padding: int = 0) -> Any:
    class Halves:
        def encode(self, values: np.ndarray) -> bytes:
            return values.astype(np.float16).tobytes() + bytes(padding)

        def decode(self, data: bytes, size: int) -> np.ndarray:
            return np.frombuffer(data, np.float16, size)

    return Halves()


def test_objects_launch_and_replay() -> None:
    def falling(view: decent.View) -> Iterator[tuple[int, int | None]]:
        for step in count(1):
            yield step, None
            if view.values.get("loss", 9) < 2 and (near := view.neighbours):
                yield step, max(near, key=lambda peer: near[peer].change)

    settings = {
        "steps": 80,
        "optimizer.lr": 0.5,
        "compressor": halves(),
        "runtime.record": True,
        "runtime.records": 4,
    }
    result = decent.run(
        task=own_task(), schedule=falling, topology=nx.cycle_graph(4), settings=settings
    )
    assert result.ok, result.summary["faults"]
    assert not [each for each in result.summary["notices"] if "copy" in each]
    hits = result.curves["merged_hits"].values
    assert hits[0] < 0.3 < 0.8 < hits[-1]
    for worker in result.summary["workers"]:
        assert worker["bytes"]["sent"] >= 2 * VALUES * worker["exchanges"]["completed"] > 0
    replayed = command("dev", "replay", result.folder)
    assert replayed.exit_code == 0, replayed.stderr


@pytest.mark.parametrize(
    ("method", "simulate"), [("choco", True), ("choco", False), ("network", True)]
)
def test_the_bytes_of_a_compressor_are_counted(method: str, simulate: bool) -> None:
    settings = {
        "steps": 20,
        "method": method,
        "topology": "ring",
        "compressor": halves(77),
        "runtime.records": 1,
    }
    result = decent.run(task=own_task(), workers=3, settings=settings, simulate=simulate)
    worker = result.summary["workers"][0]
    if method == "choco":
        assert result.curves["consensus"].costs[-1].bytes == 20 * 2 * (2 * VALUES + 77)
    else:
        each = 4 * VALUES * worker["models_sent"] / worker["exchanges"]["started"]
        assert each == pytest.approx(2 * VALUES + 77, rel=0.1)  # one without a change has no bytes


@pytest.mark.parametrize(
    ("method", "mistake", "words"),
    [("encode", "text", "cannot encode"), ("decode", [1, 2], r"decoded the shape \(2,\)")],
)
def test_a_mistake_of_a_compressor_is_named(method: str, mistake: object, words: str) -> None:
    compressor = halves()
    setattr(compressor, method, lambda *_: mistake)
    with pytest.raises(ConfigError, match=f"the compressor Halves .*{words}"):
        decent.run(
            task=own_task(), settings={"method": "choco", "compressor": compressor}, simulate=True
        )


def test_an_ideal_simulation_refuses_what_it_does_not_know() -> None:
    with pytest.raises(ScheduleError, match=r"view\.neighbours.*--method network"):
        decent.run("ridge", schedule=f"{GALLERY}:FastLinks", simulate=True)


def test_a_generator_of_means_is_local_sgd() -> None:
    def squares(view: decent.View) -> Iterator[tuple[int, int]]:
        return ((k * k, decent.schedule.EVERYONE) for k in count(2))

    settings = {"averaging": "local-sgd", "steps": 20}
    result = decent.run(
        task=own_task(), schedule=squares, workers=2, settings=settings, simulate=True
    )
    assert result.summary["workers"][0]["exchanges"]["means"] == 3


@pytest.mark.parametrize("metric", ["merged_hits", "merged_misses"])
def test_a_sweep_is_one_call_and_says_what_differs(metric: str) -> None:
    with pytest.warns(InputWarning) as caught:
        result = decent.run_sweep(
            seeds=[1],
            settings={"task": own_task(), "workers": 4, "steps": 15, "simulation.records": 1},
            tune={"metric": metric, "optimizer.lr": np.array([1e-4, 1.0])},
            methods={
                "a": {"method": "dpsgd"},
                "b": {"method": "sgp"},
                "c": {"method": "dpsgd", "exchange.block": 4},
            },
            jobs=1,
        )
    assert [line.values["optimizer.lr"] for line in result.lines] == [1.0] * 3
    assert [line.graph for line in result.lines] == ["ring", "one_peer_exponential", "ring"]
    assert result.differences == ["a: method=dpsgd", "b: method=sgp", "c: method=dpsgd"]
    [equal] = [str(each.message) for each in caught if "same results" in str(each.message)]
    assert equal.startswith('"a" and "c"')
    assert "b (one peer exponential)" in result._repr_svg_()


SCRIPT = """
import itertools, time, torch, decent
model = torch.nn.Linear(20, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
state = {"urgent": False}

def adaptive(view):
    for step in itertools.count(1):
        yield step, None
        if state["urgent"] or view.values.get("urgent"):
            yield step, view.draw_peer()

with decent.Gossip(model, optimizer, averaging="gossip", schedule=adaptive, steps=80) as gossip:
    for step in gossip.range():
        model(torch.randn(8, 20)).square().mean().backward()
        optimizer.step()
        state["urgent"] = True
        time.sleep(0.02)
        gossip.step(urgent=torch.tensor(float(step > 20)))
"""


def test_a_script_reaches_its_schedule_by_values_and_is_told_so() -> None:
    Path("train.py").write_text(SCRIPT)
    summary = decent.run("train.py", workers=2).summary
    assert summary["workers"][0]["exchanges"]["completed"] > 0
    assert any("a copy of `state`" in each for each in summary["notices"])


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    ["ConsensusControl", "EventTriggered", "SimilarPeers", "FastLinks", "Matcha", "LateMeans"],
)
def test_the_gallery_on_four_processes(name: str) -> None:
    """Sleep sets the pace. Otherwise busy cores would decide whose classes are learned last."""
    settings = {"averaging": "gossip", "steps": 200, "task.least_step_s": 0.1}
    result = decent.run(schedule=f"{GALLERY}:{name}", workers=4, settings=settings)
    assert result.ok, result.summary["faults"]
    assert result.summary["merged"]["accuracy"] > 0.85
    assert all(each["exchanges"]["completed"] > 4 for each in result.summary["workers"])


@pytest.mark.long
def test_dadao_needs_about_the_gradients_of_its_ideal_simulation() -> None:
    done = command("launch", "ridge", "-n", "8", "-o", "run")
    assert done.exit_code == 0, done.stderr
    summary = json.loads(Path("run/summary.json").read_text())
    assert summary["notices"] == []
    ideal = summary["compare"]["ideal"]
    needed = ideal["steps"][np.argmax(np.array(ideal["distance"]) < 1e-6)]
    curve = [*map(json.loads, Path("run/curve.jsonl").read_text().splitlines())]
    assert (
        max(each["distance"] for each in curve if each.get("gradients", 0) > 1.45 * needed) < 1e-6
    )
    assert "ideal simulation" in Path("run/report.html").read_text()
