"""Stored states keep their types, order and values, also those of all schedulers of torch."""

import io
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.optim import Optimizer
from torch.optim import lr_scheduler as S
from torch.optim.swa_utils import SWALR, AveragedModel

from decent.config import Config, RuntimeTable
from decent.errors import ConfigError, DamagedFile, ModelError
from decent.files import digests
from decent.runtime.shared.checkpoint_files import resume_points
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.training_process.storable import CONTAINERS, FACTORIES, copy_for_checkpoint
from decent.runtime.world import World
from decent.worker import CheckpointSpan

KEYS = st.one_of(st.integers(), st.text(max_size=4), st.tuples(st.integers(), st.booleans()))
PLAIN = st.one_of(st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text())


def containers(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    pairs = st.lists(st.tuples(KEYS, inner), max_size=3)
    return st.one_of(
        st.lists(inner, max_size=3),
        st.lists(inner, max_size=3).map(tuple),
        pairs.map(dict),
        pairs.map(OrderedDict),
        pairs.map(lambda each: defaultdict(list, each)),
        pairs.map(lambda each: defaultdict(None, each)),
        st.lists(KEYS).map(Counter),
        st.lists(inner, max_size=3).map(lambda each: deque(each, 7)),
        st.frozensets(KEYS, max_size=3),
        st.sets(KEYS, max_size=3),
    )


@given(st.recursive(PLAIN, containers, max_leaves=12))
def test_any_container_is_restored_as_it_was(value: Any) -> None:
    assert alike(through_a_file(value), value)


def through_a_file(value: Any) -> Any:
    """Write and read `value` like a checkpoint."""
    file = io.BytesIO()
    torch.save(copy_for_checkpoint(value, "it"), file)
    file.seek(0)
    with torch.serialization.safe_globals([*CONTAINERS, *FACTORIES]):
        return torch.load(file, weights_only=True)


def alike(a: Any, b: Any) -> bool:
    if type(a) is not type(b) or a != b:
        return False
    if isinstance(a, dict):
        return list(a) == list(b) and all(alike(a[key], b[key]) for key in a)
    if isinstance(a, defaultdict):
        return bool(a.default_factory == b.default_factory)
    if isinstance(a, deque):
        return a.maxlen == b.maxlen and all(map(alike, a, b))
    return all(map(alike, a, b)) if isinstance(a, (list, tuple)) else True


def test_the_state_of_a_module_keeps_its_metadata() -> None:
    state = nn.BatchNorm1d(3).state_dict()
    again = through_a_file(state)
    assert type(again) is OrderedDict
    assert again._metadata == state._metadata  # type: ignore[attr-defined]


# schedulers

SCHEDULERS: dict[str, Callable[[Optimizer], Any]] = {
    "Step": lambda o: S.StepLR(o, 4),
    "MultiStep": lambda o: S.MultiStepLR(o, [3, 9, 9, 14], 0.5),
    "Constant": lambda o: S.ConstantLR(o, 0.1, 5),
    "Linear": lambda o: S.LinearLR(o, 0.1, 1, 12),
    "Exponential": lambda o: S.ExponentialLR(o, 0.9),
    "Sequential": lambda o: S.SequentialLR(
        o, [S.LinearLR(o, 0.1, 1, 4), S.MultiStepLR(o, [2, 6], 0.5)], [8]
    ),
    "Chained": lambda o: S.ChainedScheduler([S.ConstantLR(o, 0.1, 5), S.ExponentialLR(o, 0.98)]),
    "OneCycle": lambda o: S.OneCycleLR(o, 0.2, total_steps=20),
    "Cosine": lambda o: S.CosineAnnealingLR(o, 9),
    "Warm": lambda o: S.CosineAnnealingWarmRestarts(o, 5),
    "Plateau": lambda o: S.ReduceLROnPlateau(o, patience=2),
    "Cyclic": lambda o: S.CyclicLR(o, 0.01, 0.1, step_size_up=3),
    "Lambda": lambda o: S.LambdaLR(o, lambda k: 1 / (1 + k)),
    "Multiplicative": lambda o: S.MultiplicativeLR(o, lambda k: 0.95),
    "Polynomial": lambda o: S.PolynomialLR(o, 18),
    "Swa": lambda o: SWALR(o, 0.03, anneal_epochs=6),
}  # fmt: skip


def test_all_schedulers_of_torch_are_tested() -> None:
    theirs = {
        name.removesuffix("LR") for name in S.__all__ if name not in ("LRScheduler", "LambdaLR")
    }
    names = {
        "ChainedScheduler": "Chained", "CosineAnnealing": "Cosine", "ReduceLROnPlateau": "Plateau",
        "CosineAnnealingWarmRestarts": "Warm",
    }  # fmt: skip
    assert {names.get(name, name) for name in theirs} <= {*SCHEDULERS}


class Killed(Exception):
    pass


def rates(
    folder: Path, make: Callable[[Optimizer], Any], span: CheckpointSpan | None, until: int
) -> Any:
    """Return the learning rates of 20 steps; stop at step `until`."""
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler, found = make(optimizer), []
    config = Config(workers=1, runtime=RuntimeTable(checkpoint_every=5))
    gossip = Gossip(
        model, optimizer, steps=20, world=World(folder=folder, config=config, span=span)
    )
    gossip.keep(scheduler=scheduler, average=AveragedModel(model))
    for step in range(gossip.steps, 20):
        if step == until:
            break
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
        scheduler.step(*([1.0] if isinstance(scheduler, S.ReduceLROnPlateau) else []))
        gossip.step()
        found.append(optimizer.param_groups[0]["lr"])
    gossip.close()
    return found


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", SCHEDULERS)
def test_every_scheduler_resumes(tmp_path: Path, name: str) -> None:
    make = SCHEDULERS[name]
    whole = rates(tmp_path / "whole", make, None, 99)
    begun = rates(tmp_path / "cut", make, None, 13)
    rest = rates(tmp_path / "cut", make, resume_points(tmp_path / "cut", 1)[0], 99)
    assert [*begun[:10], *rest] == whole


# what a checkpoint belongs to


def run(folder: Path, span: CheckpointSpan | None = None, **other: Any) -> None:
    """Train for six steps. `other` replaces run, me, size, optimizer or kept."""
    model = nn.Linear(other.get("size", 3), 1)
    optimizer = other.get("optimizer", torch.optim.SGD)(model.parameters(), lr=0.1)
    config = Config(workers=1, runtime=RuntimeTable(checkpoint_every=5))
    world = World(
        folder=folder, config=config, span=span, run=other.get("run", "a"), me=other.get("me", 0)
    )
    gossip = Gossip(model, optimizer, steps=20, world=world)
    try:
        gossip.keep(scheduler=other.get("kept", S.StepLR)(optimizer, 3))
        for _ in range(6):
            gossip.step()
    finally:
        gossip.close()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("other", "error", "said"),
    [
        ({"run": "b"}, ConfigError, "run a; it is now b"),
        (
            {"size": 4},
            ConfigError,
            r"parameter weight of shape \[1, 3\], float32; it is now weight",
        ),
        ({"optimizer": torch.optim.Adam}, ConfigError, "optimizer SGD; it is now Adam"),
        ({"kept": S.OneCycleLR}, ModelError, r"keep\(scheduler=…\) cannot be restored"),
    ],
)
def test_a_changed_script_is_refused_with_the_difference(
    tmp_path: Path, other: dict[str, Any], error: type[Exception], said: str
) -> None:
    run(tmp_path)
    if "kept" in other:

        class Strange:
            def __init__(self, *_: Any) -> None: ...
            def state_dict(self) -> Any:
                return {}

            def load_state_dict(self, state: Any) -> None:
                state["nothing"]

        other = {"kept": Strange}
    before = sorted(path.name for path in tmp_path.rglob("*"))
    with pytest.raises(error, match=said):
        run(tmp_path, CheckpointSpan(0, 1), **other)
    assert before == sorted(path.name for path in tmp_path.rglob("*"))


def test_the_checkpoint_of_another_worker_or_step_is_refused(tmp_path: Path) -> None:
    run(tmp_path)
    home = tmp_path / "workers/0/checkpoints"
    (tmp_path / "workers/1").mkdir()
    home.rename(tmp_path / "workers/1/checkpoints")
    with pytest.raises(ConfigError, match=r"worker 0; it is now 1"):
        run(tmp_path, CheckpointSpan(0, 1), me=1)
    (tmp_path / "workers/1/checkpoints").rename(home)
    later = home / "00000000-00000002.training.pt"
    (home / "00000000-00000001.training.pt").rename(later)
    digests.write_digest(later)
    with pytest.raises(ConfigError, match="checkpoint 1; it is now 2"):
        run(tmp_path, CheckpointSpan(0, 2))
    later.write_bytes(later.read_bytes()[:-9])
    with pytest.raises(DamagedFile, match="was changed after it was written"):
        run(tmp_path, CheckpointSpan(0, 2))
