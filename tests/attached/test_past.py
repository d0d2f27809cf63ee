"""A script that fast-forwards gets its recorded numbers, tensors, models and logs back."""

import copy
import pickle
import statistics
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import DataLoader

from decent.files.run_folder import RunFolder
from decent.files.script_logs import ResumedLogs
from decent.user_scripts.fast_forward import past as pasts
from decent.user_scripts.fast_forward.handover import NamedStates, State
from decent.user_scripts.fast_forward.held_tensors import HeldTensors
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.fast_forward.saved_models import (
    is_plain_data,
    latest_of_each_series,
    open_saved_model,
)


class Reader(nn.Module):
    def forward(self, x: Tensor) -> float:
        return x.sum().item()


def under_default_device(x: Tensor) -> Any:
    with torch.device("cpu"):
        return x[0].item(), x[1].item()


READS: dict[str, Callable[[Tensor], Any]] = {
    "item": lambda x: x[0].item(),
    "float": lambda x: float(x[0]),
    "int": lambda x: int(100 * x[0]),
    "comparison": lambda x: bool(x[0] < 0.5),
    "min": lambda x: min(range(3), key=x.__getitem__),
    "list": lambda x: x.tolist(),
    "array": lambda x: x.numpy().round(3).tolist(),
    "array by NumPy": lambda x: float(np.mean(np.asarray(x))),
    "format": lambda x: f"{x[0]:.3f}",
    "text": lambda x: str(x[0]),
    "bfloat16": lambda x: x.bfloat16().tolist(),
    "library": lambda x: torch.no_grad()(statistics.fmean)(x),
    "default device": under_default_device,
}
COMPUTED: dict[str, Callable[[Tensor], Any]] = {
    "model": Reader(),
    "loader": lambda x: next(iter(DataLoader([x], collate_fn=lambda batch: batch[0][0].item()))),
}
THEN, NOW = torch.tensor([0.9, 0.2, 0.4]), torch.tensor([0.1, 0.7, 0.3])


def replay(past: Past, record: Callable[[], Any], again: Callable[[], Any]) -> tuple[Any, Any]:
    """Return what two calls give, of which the second gets the past of the first."""
    past.begin_step(1, is_replaying=False)
    first = record()
    past.end_step()
    state = State.decode(State(2, past=past.rows).encode())
    assert state is not None
    past.forget()
    past.add(state.past or {}, state.step)
    past.begin_step(1, is_replaying=True)
    second = again()
    past.end_step()
    return first, second


@pytest.mark.parametrize("name", READS | COMPUTED)
def test_only_the_reads_of_the_script_are_replayed(past: Past, name: str) -> None:
    read = (READS | COMPUTED)[name]
    values = iter([THEN, NOW])
    first, second = replay(past, *[lambda: read(next(values))] * 2)
    assert read(NOW) != first
    assert second == (first if name in READS else read(NOW))
    assert not past.has_missed


def test_a_read_that_only_one_worker_makes_shifts_no_other(past: Past) -> None:
    def test(x: Tensor, prints: bool) -> float:
        if prints:
            x[1].item()
        return x[0].item()

    first, second = replay(past, lambda: test(THEN, True), lambda: test(NOW, False))
    assert first == second


def test_after_a_failure_only_floats_are_replayed(past: Past) -> None:
    past.replays_only_floats = True
    values = iter([THEN, NOW])

    def test() -> tuple[float, int]:
        x = next(values)
        return x[0].item(), int(x.argmax())

    first, second = replay(past, test, test)
    assert second == (first[0], 1)
    assert past.has_missed


@pytest.mark.parametrize("limit", ["MAX_READ_BYTES", "MAX_PLACE_BYTES"])
def test_what_is_too_large_to_record_is_a_miss(
    past: Past, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(pasts, limit, 0)
    values = iter([THEN, NOW])
    _, second = replay(past, *[lambda: next(values).tolist()] * 2)
    assert second == NOW.tolist()
    assert past.has_missed


def test_held_tensors_and_the_scaler_are_handed_over() -> None:
    def script(value: float, state: State | None) -> tuple[State, list[float]]:
        model = nn.Linear(3, 2)
        data = torch.full((2, 3), value)  # it has the shape of the weights
        average = copy.deepcopy(model)
        scaler = torch.amp.GradScaler("cpu", init_scale=value)
        held = HeldTensors()
        states = NamedStates([torch.optim.SGD(model.parameters())], [model], {}, held, scaler)
        held.on_first_step(states.in_use)
        for each in (model, average):
            each.weight.data.fill_(value)
        kept = {"model": copy.deepcopy(model.state_dict())}
        live = model.state_dict()
        batch = data[:]
        with torch.inference_mode():
            best = torch.tensor(value)
        if state is not None:
            states.load(state, with_schedules=True)
        tensors = average.weight, kept["model"]["weight"], best, live["weight"], data, batch
        values = [scaler.get_scale(), *(each.mean().item() for each in tensors)]
        return states.complete(states.read(1), with_buffers=True, with_held=True), values

    theirs, _ = script(8.0, None)
    _, values = script(2.0, State.decode(theirs.encode()))
    assert values == [8, 8, 8, 8, 2, 2, 2]


class RunsCode:
    def __reduce__(self) -> tuple[Any, ...]:
        return print, ("it ran",)


def test_only_plain_models_travel(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    weights = nn.Linear(2, 2).state_dict()
    torch.save({"model": weights, "best": np.float32(1), "args": Namespace(a=1)}, tmp_path / "a.pt")
    save_file(weights, tmp_path / "b.safetensors")
    torch.save(RunsCode(), tmp_path / "code.pt")
    (tmp_path / "pickle.pt").write_bytes(pickle.dumps(RunsCode()))
    (tmp_path / "cut.pt").write_bytes((tmp_path / "a.pt").read_bytes()[:-50])
    (tmp_path / "secret.txt").write_text("a secret")
    plain = {each.name for each in tmp_path.iterdir() if is_plain_data(each, each.suffix)}
    assert plain == {"a.pt", "b.safetensors"}
    assert not is_plain_data(tmp_path / "b.safetensors", ".pt")
    assert not capsys.readouterr().out


def test_a_peer_gets_only_a_model_that_the_script_has_written(tmp_path: Path) -> None:
    worker = RunFolder(tmp_path / "run").worker(0)
    worker.path.mkdir(parents=True)
    paths = [tmp_path / each for each in ("a/best.pt", "b/best.pt", "b/other.pt")]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        torch.save(path.parent.name, path)
    worker.written.write_text("".join(f'"{each}"\n' for each in paths[:2]))
    file = open_saved_model(tmp_path / "run", "elsewhere/b/best.pt")
    assert file is not None
    with file:
        assert torch.load(file) == "b"
    for name in ("c/best.pt", "b/other.pt", str(paths[2]), ""):
        assert open_saved_model(tmp_path / "run", name) is None


def test_of_a_series_only_the_last_model_is_fetched() -> None:
    names = "epoch-1.pt", "best-0.91.pt", "epoch-2.pt", "best-0.9.pt", "last.pt"
    latest = latest_of_each_series(map(Path, names))
    assert {each.name for each in latest} == {"epoch-2.pt", "best-0.9.pt", "last.pt"}


@pytest.mark.parametrize(
    ("before_run", "at_checkpoint", "at_crash", "expected"),
    [
        ("", "1\n", "1\n2\n", "1\n"),
        ("", "1\n", "rewritten\n", "rewritten\n"),
        ("0\n", None, "0\n1\n", "0\n"),
        ("", None, "1\n", None),
    ],
)
def test_a_log_is_cut_back_to_the_checkpoint(
    tmp_path: Path, before_run: str, at_checkpoint: str | None, at_crash: str, expected: str | None
) -> None:
    worker = RunFolder(tmp_path / "run").worker(0)
    worker.path.mkdir(parents=True)
    logs = ResumedLogs(tmp_path / "run", worker)
    log = tmp_path / "log.csv"
    ends = logs.ends()
    worker.written.write_text(f'["{log}", {len(before_run)}]\n')
    if at_checkpoint is not None:
        log.write_text(at_checkpoint)
        ends = logs.ends()
    log.write_text(at_crash)
    logs.cut(ends)
    assert (log.read_text() if log.exists() else None) == expected


def test_an_open_log_that_a_bucket_has_lost_comes_back(tmp_path: Path) -> None:
    logs = ResumedLogs(tmp_path / "run", RunFolder(tmp_path / "run").worker(0))
    log = tmp_path / "log.csv"
    with log.open("w") as file:
        file.write("epoch\n1\n")
        ends = logs.ends()
    log.unlink()
    with log.open("w") as file:
        file.write("epoch\n")
        logs.mute()
        file.write("1\n")
        logs.unmute()
        logs.cut(ends)
        file.write("2\n")
    assert log.read_text() == "epoch\n1\n2\n"
