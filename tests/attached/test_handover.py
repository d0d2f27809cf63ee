"""The states that a worker takes from a peer, and the steps that it repeats until then."""

import pickle
import zlib
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.optim import Optimizer, lr_scheduler
from torch.utils.data import DataLoader, Dataset

from decent.user_scripts.fast_forward import handover, repeats
from decent.user_scripts.fast_forward.handover import NamedStates, State, decode, encode
from decent.user_scripts.fast_forward.repeats import RepeatedSteps

PLAIN = st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.text()
VALUES = st.recursive(
    PLAIN | st.floats(allow_nan=False),
    lambda inner: (
        st.lists(inner)
        | st.tuples(inner, inner)
        | st.dictionaries(st.text() | st.integers(0, 9), inner)
    ),
    max_leaves=10,
)
SCHEDULERS: dict[str, Callable[[Optimizer], Any]] = {
    "plateau": lambda o: lr_scheduler.ReduceLROnPlateau(o, factor=0.5, patience=3, cooldown=2),
    "lambda": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step)),
    "milestones": lambda o: lr_scheduler.MultiStepLR(o, [5, 20, 25]),
    "restarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 3, 2),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 0.1, total_steps=40),
    "cyclic": lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.1, 4, mode="triangular2"),
    "sequence": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o), lr_scheduler.ExponentialLR(o, 0.9)], [20]
    ),
    "chain": lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.StepLR(o, 4), lr_scheduler.ExponentialLR(o, 0.9)]
    ),
}


@given(VALUES)
def test_values_arrive_as_they_were(value: Any) -> None:
    assert repr(decode(encode(value))) == repr(value)


@given(st.binary() | VALUES.map(encode).map(zlib.compress))
def test_any_bytes_give_a_state_or_none(content: bytes) -> None:
    assert isinstance(State.decode(content), State | None)


def test_a_pickle_is_no_state() -> None:
    assert State.decode(zlib.compress(pickle.dumps(State(3)))) is None


class Script:
    """A model with batch norm, and a scheduler of this `kind`."""

    def __init__(self, kind: str) -> None:
        self.model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.9)
        self.scheduler = SCHEDULERS[kind](self.optimizer)
        self.states = NamedStates([self.optimizer], [self.model], {})
        self._watches = kind == "plateau"

    def step(self, metric: float) -> float:
        self.model(torch.randn(4, 2))
        self.optimizer.step()
        self.scheduler.step(*([metric] if self._watches else []))
        return float(self.optimizer.param_groups[0]["lr"])


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_newcomer_goes_on_with_the_rates_and_statistics_of_its_peer(kind: str) -> None:
    peer = Script(kind)
    newcomer = Script(kind)
    for step in range(17):
        peer.step(metric=max(1.0, 10.0 - step))
    state = peer.states.complete(peer.states.read(17), with_buffers=True, with_held=False)
    received = State.decode(state.encode())
    assert received is not None
    newcomer.states.load(received, with_schedules=True)
    torch.testing.assert_close(newcomer.model[1].state_dict(), peer.model[1].state_dict())
    assert [newcomer.step(1.0) for _ in range(15)] == [peer.step(1.0) for _ in range(15)]


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_newcomer_gets_every_saved_buffer(is_whole: bool) -> None:
    peer = Script("lambda")
    newcomer = Script("lambda")
    for each, value in (peer, 5), (newcomer, 0):
        each.model.register_buffer("mask", torch.full((handover.ROOM,), value))
        each.model.register_buffer("centre", torch.full((3,), float(value)))
        each.model.register_buffer("cache", torch.full((3,), value), persistent=False)
    state = peer.states.complete(State(), with_buffers=True, with_held=False)
    received = State.decode((state if is_whole else state.with_small_tensors()).encode())
    assert received is not None
    assert received.lacks_tensors != is_whole
    newcomer.states.load(received, with_schedules=False)
    got = {name: int(each[0]) for name, each in newcomer.model.named_buffers(recurse=False)}
    assert got == {"mask": 5 * is_whole, "centre": 5, "cache": 0}


def test_outputs_of_training_steps_stay_within_the_room(
    repeated: RepeatedSteps, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repeats, "ROOM", 100)
    model = Counted()
    for rows in 20, 20, 30, 30:
        model(torch.ones(rows, 2))
    assert model.calls == 3  # the first output is always kept


class Counted(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(2, 2), nn.BatchNorm1d(2))
        self.calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        return super().forward(x)


@pytest.fixture
def model() -> Counted:
    return Counted()


@pytest.fixture
def repeated(model: Counted) -> Iterator[RepeatedSteps]:
    steps = RepeatedSteps([*model.parameters()])
    steps.begin(is_quick=True)
    yield steps
    steps.end()


@pytest.mark.parametrize("is_quick", [True, False])
def test_repeated_steps_leave_batch_norm_as_it_is(
    model: Counted, repeated: RepeatedSteps, is_quick: bool
) -> None:
    before = deepcopy(model.state_dict())
    repeated.begin(is_quick)
    for _ in range(5):
        assert model(torch.randn(1, 2)).requires_grad
    torch.testing.assert_close(model.state_dict(), before)
    assert model.calls == (1 if is_quick else 5)
    repeated.end()
    model(torch.randn(4, 2))
    assert model[1].num_batches_tracked == 1


@torch.no_grad()
@pytest.mark.usefixtures("repeated")
def test_a_test_is_true_and_computed_once_for_each_model(model: Counted) -> None:
    batches = torch.randn(3, 4, 2)
    model.eval()
    for changes in range(2):
        for x in [*batches, *batches]:
            output = model(x)
            torch.testing.assert_close(output, model[1].forward(model[0].forward(x)))
            output.zero_()  # which must not change what is kept
        assert model.calls == 3 * (changes + 1)
        model[0].weight.add_(1)


class Rows(Dataset[Tensor]):
    def __init__(self, noise: float) -> None:
        self.loaded = 0
        self._noise = noise

    def __len__(self) -> int:
        return 6

    def __getitem__(self, row: int) -> Tensor:
        self.loaded += 1
        return row + (self._noise * torch.rand(()) if self._noise else torch.zeros(()))


@pytest.mark.parametrize(("noise", "room", "loaded"), [(0, 99, 6), (1, 99, 18), (0, 20, 18)])
def test_a_test_loads_its_batches_once_unless_they_are_random_or_large(
    repeated: RepeatedSteps, monkeypatch: pytest.MonkeyPatch, noise: float, room: int, loaded: int
) -> None:
    monkeypatch.setattr(repeats, "ROOM", room)
    torch.manual_seed(0)
    alone = [*(each for _ in range(3) for each in DataLoader(Rows(noise), 2)), torch.rand(2)]
    torch.manual_seed(0)
    rows = Rows(noise)
    loader = DataLoader(rows, 2)
    got = [each for _ in range(3) for each in repeated.test_batches(loader, loader.__iter__)]
    torch.testing.assert_close([*got, torch.rand(2)], alone)
    assert rows.loaded == loaded
