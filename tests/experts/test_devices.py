"""Experts on devices. Torch's "meta" device stands for a GPU: computing with a tensor not moved to
it fails."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Barrier
from time import sleep
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from cli.conftest import decent
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from decent.errors import ConfigError
from decent.experts.launch import parallel
from decent.experts.model.flow import expert_loss, router_loss, student_loss
from decent.experts.model.networks import build_network
from decent.experts.model.settings import Settings, TrainingTable
from decent.experts.training.budget import multiply_adds
from decent.experts.training.evaluation import PairedLoss, calibration, prior_error
from decent.learning import Trainer
from decent.learning.recipe import FlatAdamW
from decent.model import devices
from decent.model.devices import find_device, find_devices

TABLE = TrainingTable(batch_size=8, steps=3)
X, CLUSTERS, LABELS = torch.randn(50, 4), torch.arange(50) % 2, torch.arange(50) % 3


def network(device: str = "cpu", outputs: int | None = None) -> nn.Module:
    torch.manual_seed(0)
    return build_network("mlp", (4,), 3, outputs, width=16).to(device)


class Net:
    """A task of one network and one loss on (x, clusters, labels)."""

    name = "net"

    def __init__(self, make: Callable[[], nn.Module], loss: Callable[..., Tensor]) -> None:
        self.model, self._loss = make, loss

    def data(self, worker: int, workers: int) -> TensorDataset:
        return TensorDataset(X, CLUSTERS, LABELS)

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        return self._loss(model, *batch)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {}


def trainer(task: Net, table: TrainingTable = TABLE, device: str = "cpu") -> Trainer:
    def rule(model: nn.Module) -> torch.optim.Optimizer:
        if device == "meta":  # where there are no fused kernels
            return torch.optim.AdamW(model.parameters(), lr=table.lr)
        return FlatAdamW(model, lr=table.lr)

    return Trainer(task, 0, 1, 0, 8, optimizer=rule, recipe=table, device=device)


def expert(model: nn.Module, x: Tensor, clusters: Tensor, labels: Tensor) -> Tensor:
    return expert_loss(model, x, labels, TABLE)


def router(model: nn.Module, x: Tensor, clusters: Tensor, labels: Tensor) -> Tensor:
    return router_loss(model, x, clusters, labels, TABLE)


def student(model: nn.Module, x: Tensor, clusters: Tensor, labels: Tensor) -> Tensor:
    experts = [network(next(model.parameters()).device.type) for _ in range(2)]
    return student_loss(model, x, clusters, labels, TABLE, experts)


@pytest.fixture
def three(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "_available", lambda: ["cpu", "cuda:0", "cuda:1"])


@pytest.mark.usefixtures("three")
def test_devices_by_name() -> None:
    assert find_device("cuda") == torch.device("cuda")
    assert find_devices("cuda:0, cuda:1") == ["cuda:0", "cuda:1"]
    for name in ("cuda:2", "gpu", "", "cuda:0,cuda:1"):
        with pytest.raises(ConfigError, match=f"device '{name}'.*cpu, cuda:0, cuda:1"):
            find_device(name)
    with pytest.raises(ConfigError, match="cuda:9"):
        find_devices("cuda:0,cuda:9")


@pytest.mark.parametrize(
    "command",
    ["experts train", "experts router", "experts distil", "experts evaluate",
     "experts sample", "experts serve --expert 0"],
)  # fmt: skip
def test_a_missing_device_is_refused_at_once(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "decent.experts.folder.manifest.read", lambda folder: SimpleNamespace(experts=2)
    )
    done = decent(*command.split(), tmp_path, "--device", "cuda:99")
    assert done.exit_code == 2
    assert "device 'cuda:99'" in done.stderr
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(("loss", "outputs"), [(expert, None), (router, 2), (student, None)])
def test_a_step_on_a_device_uses_the_same_random_numbers(
    loss: Callable[..., Tensor], outputs: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    item = Tensor.item
    monkeypatch.setattr(Tensor, "item", lambda self: 1.0 if self.is_meta else item(self))
    task = Net(partial(network, outputs=outputs), loss)
    here, there = (trainer(task, device=device) for device in ("cpu", "meta"))
    for _ in range(2):
        here.step()
        there.step()
    assert torch.equal(here.state_dict()["random"], there.state_dict()["random"])
    moments = [each["exp_avg"] for each in there.optimizer.state.values()]
    assert {each.device.type for each in moments} == {"meta"}
    assert {each.device.type for each in there.state_dict()["average"]} == {"meta"}


class Elsewhere(nn.Module):
    """Has a weight on another device, and wants to be asked there; answers here."""

    def __init__(self, answer: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.weight, self.answer = nn.Parameter(torch.zeros(1, device="meta")), answer

    def forward(self, x: Tensor, t: Tensor, condition: Tensor) -> Tensor:
        assert {each.device.type for each in (x, t, condition)} == {"meta"}
        return self.answer(x)


def test_models_are_evaluated_on_their_device() -> None:
    paired = PairedLoss(X, LABELS)
    still = Elsewhere(lambda x: torch.zeros(x.shape))
    torch.testing.assert_close(paired(still), paired.u.square().mean(1))
    router = Elsewhere(lambda x: torch.zeros(len(x), 2))
    assert prior_error(router, [0.5, 0.5], (4,), LABELS) == pytest.approx(0)
    assert len(calibration(router, X, CLUSTERS, LABELS)) == 10
    assert multiply_adds(still, (4,), LABELS[:1]) == 0


def test_trainings_are_distributed_over_the_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four at a time: the fifth gets that of the first to end."""
    given: dict[str, str] = {}
    all_there, names = Barrier(4), [f"expert_{k}" for k in range(5)]

    def launch(config: Any, out: Path, **_: Any) -> dict[str, Any]:
        given[out.name] = config.runtime.device
        if out.name != names[4]:
            all_there.wait(30)
        while out.name != "expert_1" and names[4] not in given:
            sleep(0.01)
        out.mkdir(parents=True)
        return {"faults": [], "interrupted": False}

    monkeypatch.setattr(parallel, "launch", launch)
    monkeypatch.setattr(parallel, "find_devices", lambda names: names.split(","))
    monkeypatch.setattr("decent.experts.model.settings.read_settings", lambda folder: Settings())
    statuses = parallel.train(tmp_path, names, 4, device="cuda:0,cuda:1")
    assert [each["state"] for each in statuses] == ["done"] * 5
    assert sorted(given[name] for name in names[:4]) == ["cuda:0"] * 2 + ["cuda:1"] * 2
    assert given[names[4]] == given["expert_1"]


@pytest.mark.parametrize(
    ("kind", "shape"), [("mlp", (4,)), ("dit", (1, 8, 8)), ("unet", (1, 8, 8))]
)
def test_in_bfloat16_weights_and_answers_stay_float32(kind: str, shape: tuple[int, ...]) -> None:
    seen: set[torch.dtype] = set()
    losses, answers = {}, set()
    size = {"widths": [16, 16]} if kind == "unet" else {"width": 16}
    for precision in ("float32", "bfloat16"):
        table = TrainingTable(steps=20, precision=precision)  # type: ignore[arg-type]

        def loss(model: nn.Module, *batch: Tensor, table: TrainingTable = table) -> Tensor:
            model.register_forward_hook(lambda *hooked: answers.add(hooked[-1].dtype))
            return expert_loss(model, 0.5 * torch.randn(32, *shape), None, table)

        training = trainer(Net(lambda: build_network(kind, shape, **size), loss), table)
        for layer in training.model.modules():
            if isinstance(layer, nn.Linear):
                layer.register_forward_hook(lambda *hooked: seen.add(hooked[-1].dtype))
        for _ in range(20):
            training.step()
        assert {value.dtype for value in training.model.parameters()} == {torch.float32}
        losses[precision] = training.loss
    assert seen == {torch.float32, torch.bfloat16}
    assert answers == {torch.float32}
    assert losses["bfloat16"] != losses["float32"]
    assert losses["bfloat16"] == pytest.approx(losses["float32"], rel=0.05)
