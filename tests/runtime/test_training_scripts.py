"""Scripts may change their models in many ways while a peer exchanges all the time.

No change of either is lost and the merged model is the mean, or a message says why that is
impossible. Without a peer the result equals, to the bit, that of a script without decent.
"""

import multiprocessing
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.multiprocessing import reductions
from torch.nn.utils import parametrizations, parametrize, prune, vector_to_parameters

from decent.errors import ModelError
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.training_process.session import peers
from decent.runtime.world import World
from decent.topology import family
from runtime.scripts import Always, Nothing, Peer, Script, net, vector_in
from runtime.training_loops import SCRIPTS, TrainingLoop, a_copy_is_trained, updates_per_step

Act = Callable[[nn.Module], object]


# single changes of a model


def to_all(act: Callable[[nn.Parameter], object]) -> Act:
    def on_all(model: nn.Module) -> None:
        with torch.no_grad():
            for each in model.parameters():
                act(each)

    return on_all


def to_first(act: Callable[[nn.Module], object]) -> Act:
    return lambda model: act(model.get_submodule("0"))


def set_data(p: nn.Parameter) -> None:
    p.data = p.data.clamp(-0.1, 0.1)


def in_numpy(p: nn.Parameter) -> None:
    p.detach().numpy()[...] *= 0.9


def as_a_vector(model: nn.Module) -> None:
    vector = nn.utils.parameters_to_vector(model.parameters())
    vector_to_parameters(vector.detach() * 0.9, model.parameters())


def through_a_queue(model: nn.Module) -> None:
    reductions.init_reductions()
    multiprocessing.get_context("fork").SimpleQueue().put(model.state_dict())


def pruned(module: nn.Module) -> None:
    prune.l1_unstructured(module, "weight", 0.5)  # type: ignore[no-untyped-call]


def pruned_for_good(module: nn.Module) -> None:
    pruned(module)
    prune.remove(module, "weight")  # type: ignore[no-untyped-call]


class Doubled(nn.Module):
    def forward(self, weight: Tensor) -> Tensor:
        return weight * 2


def doubled(module: nn.Module) -> None:
    parametrize.register_parametrization(module, "weight", Doubled())


ACTS: dict[str, Act] = {
    "clamp_": to_all(lambda p: p.clamp_(-0.1, 0.1)),
    ".data.clamp_": to_all(lambda p: p.data.clamp_(-0.1, 0.1)),
    ".data = …": to_all(set_data),
    "set_": to_all(lambda p: p.set_(p.detach() * 0.9)),  # type: ignore[call-overload]
    "NumPy": to_all(in_numpy),
    "vector_to_parameters": as_a_vector,
    "init": lambda m: nn.init.orthogonal_(m.get_parameter("0.weight")),
    "load_state_dict": lambda m: m.load_state_dict(net().state_dict()),
    "share_memory": lambda m: m.share_memory(),
    "a queue": through_a_queue,
    "half and back": lambda m: m.half().float(),
    "transposed": to_first(lambda m: m.weight.data.t_().t_()),  # type: ignore[operator, union-attr]
    "evaluation": lambda m: m.eval().requires_grad_(False),
    "a buffer": lambda m: m.register_buffer("seen", torch.ones(2)),
    "a parametrisation": to_first(doubled),
    "spectral_norm": to_first(parametrizations.spectral_norm),
    "pruned": to_first(pruned),
    "pruned for good": to_first(pruned_for_good),
}
"""changes that cannot be repeated at each step"""
ONCE = {"evaluation", "a parametrisation", "spectral_norm", "pruned", "pruned for good"}


def at_the_end(act: Act) -> TrainingLoop:
    def loop(s: Script) -> None:
        s.begin()
        s.train()
        act(s.model)

    return loop


def at_each_step(act: Act) -> TrainingLoop:
    def loop(s: Script) -> None:
        s.begin()
        s.train(each=act)

    return loop


# models that are built in other ways


class Adapted(nn.Module):
    """A frozen layer with low-rank adapters."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer.requires_grad_(False)
        self.down, self.up = nn.Linear(3, 1, bias=False), nn.Linear(1, 4, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) + self.up(self.down(x))  # type: ignore[no-any-return]


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(3, 3), nn.Linear(3, 3)
        self.b.weight = self.a.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.b(self.a(x).tanh())  # type: ignore[no-any-return]


def with_first(act: Callable[[nn.Module], object]) -> Callable[[], nn.Module]:
    def make() -> nn.Module:
        model = net()
        act(model.get_submodule("0"))
        return model

    return make


def unparametrised(module: nn.Module) -> None:
    parametrizations.weight_norm(module)
    parametrize.remove_parametrizations(module, "weight")


def adapted() -> nn.Module:
    model = net()
    model.set_submodule("0", Adapted(model.get_submodule("0")))
    return model


def last_channels() -> nn.Module:
    torch.manual_seed(0)
    layers = nn.Unflatten(1, (3, 1, 1)), nn.Conv2d(3, 4, 3, padding=1), nn.Flatten()
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


MODELS: dict[str, Callable[[], nn.Module]] = {
    "weight_norm": with_first(parametrizations.weight_norm),
    "spectral_norm": with_first(parametrizations.spectral_norm),
    "the old spectral_norm": with_first(nn.utils.spectral_norm),
    "a parametrisation removed": with_first(unparametrised),
    "pruned": with_first(pruned),
    "tied": Tied,
    "adapters": adapted,
    "channels last": last_channels,
    "DataParallel": lambda: nn.DataParallel(net()),
}
OPTIMIZERS: dict[str, Callable[..., Any]] = {
    "foreach": partial(torch.optim.Adam, foreach=True),
    "fused": partial(torch.optim.AdamW, fused=True),
    "maximize": partial(torch.optim.SGD, lr=0.01, maximize=True),
    "Adagrad": torch.optim.Adagrad,
}


def of(make: Callable[[], nn.Module]) -> TrainingLoop:
    def loop(s: Script) -> None:
        torch.manual_seed(0)
        s.model = make()
        s.begin()
        s.train()

    return loop


def by(make: Callable[..., Any]) -> TrainingLoop:
    def loop(s: Script) -> None:
        s.begin(make(s.model.parameters()))
        s.train()

    return loop


TRAINING_LOOPS: dict[str, TrainingLoop] = {
    **{each.__name__: each for each in SCRIPTS},
    "two updates per step": updates_per_step(2, 2, 2),
    "a step now and then": updates_per_step(0, 3, 0, 0, 2, 0),
    **{f"{name}, at the end": at_the_end(act) for name, act in ACTS.items()},
    **{f"{name}, always": at_each_step(act) for name, act in ACTS.items() if name not in ONCE},
    **{f"model: {name}": of(make) for name, make in MODELS.items()},
    **{f"optimizer: {name}": by(make) for name, make in OPTIMIZERS.items()},
}


# changes that peers cannot follow


def replaced(model: nn.Module) -> None:
    model.load_state_dict(net().state_dict(), assign=True)


REFUSED: dict[str, tuple[TrainingLoop, str]] = {
    name: (at_the_end(act), words)
    for name, act, words in [
        ("half", lambda m: m.half(), "0.weight is now float16 of shape"),
        ("double", to_first(lambda m: m.double()), "0.weight is now float64.*it was float32 of"),
        ("meta", lambda m: m.to("meta"), "0.weight is now.*without values|was removed, or replace"),
        ("a layer more", lambda m: m.append(nn.Linear(2, 2)), "3.weight has become learnable"),  # type: ignore[operator]
        ("a layer less", lambda m: m.pop(0), "0.bias was removed|0.weight was removed"),  # type: ignore[operator]
        ("assign=True", replaced, "0.weight was removed, or replaced.*without assign=True"),
        ("weight_norm", to_first(parametrizations.weight_norm), "original0 has become learnable"),
        (
            "a shape",
            lambda m: setattr(m.get_parameter("0.bias"), "data", torch.ones(5)),
            "0.bias is",
        ),
    ]
} | {
    "a copy": (
        a_copy_is_trained,
        "SGD updates parameters that are not in the model",
    ),
}


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Gossip]]:
    """Create Gossip in a run of two workers; the other one is a `Peer`."""
    made: list[Gossip] = []
    monkeypatch.setattr(peers, "CommunicatorProcess", Peer)

    def gossip(*args: Any) -> Gossip:
        world = World(0, 2, run="test", folder=tmp_path)
        made.append(Gossip(*args, world=world, topology=family("complete", 2)))
        return made[-1]

    yield gossip
    for each in made:
        each.close()


@pytest.mark.parametrize("name", TRAINING_LOOPS)
def test_without_a_peer_gossip_changes_nothing(name: str, make: Callable[..., Gossip]) -> None:
    ours, theirs = Script(make), Script(Nothing)
    TRAINING_LOOPS[name](theirs)
    TRAINING_LOOPS[name](ours)
    ours.gossip._session.sync()
    pairs = zip(ours.model.state_dict().items(), theirs.model.state_dict().values(), strict=True)
    assert [each for (each, a), b in pairs if not torch.equal(a, b)] == []


@pytest.mark.parametrize("name", TRAINING_LOOPS)
def test_with_a_peer_no_change_is_lost(
    name: str, make: Callable[..., Gossip], tmp_path: Path
) -> None:
    script = Script(make)
    with Always(script):
        TRAINING_LOOPS[name](script)
    flags = [each.requires_grad for each in script.model.parameters()]
    partner = script.gossip._session.communicator
    assert script.gossip.merge() == [0, 1]
    assert partner.off < 1e-4
    np.testing.assert_array_equal(vector_in(tmp_path / "merged.safetensors"), partner.merged)
    parameters = np.concatenate(
        [p.detach().numpy().ravel() for p in script.gossip._state.learnable]
    )
    np.testing.assert_array_equal(parameters, partner.merged)
    assert [each.requires_grad for each in script.model.parameters()] == flags


@pytest.mark.parametrize("name", REFUSED)
def test_what_peers_cannot_follow_is_refused(name: str, make: Callable[..., Gossip]) -> None:
    loop, words = REFUSED[name]
    script = Script(make)
    loop(script)
    with pytest.raises(ModelError, match=words):
        script.gossip.merge()
