"""`Gossip` with real communicators: two workers train in two threads of this process."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace as changed
from torch import nn

from decent.config import Config, RuntimeTable
from decent.errors import CommunicatorError, ConfigError, ModelError, PeerRefused
from decent.files.writing import read_json
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.world import World
from decent.topology import family
from runtime.nodes import until

pytestmark = pytest.mark.usefixtures("forked_communicators")

RING = family("ring", 2).with_models_per_worker(2.0)


class Pair:
    """Two workers that act at the same time."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.made = folder, list[Gossip]()
        self._threads = ThreadPoolExecutor(2)

    def both(self, act: Callable[[int], Any]) -> list[Any]:
        """Call `act(0)` and `act(1)`; return their results, or the exceptions that they raise."""
        futures = [self._threads.submit(act, me) for me in (0, 1)]
        return [future.exception(60) or future.result() for future in futures]

    def join(
        self, values: tuple[int, int] = (4, 4), start_s: float = 60.0, **options: Any
    ) -> list[Any]:
        config = changed(Config(), runtime=RuntimeTable(start_s=start_s))

        def join(me: int) -> Gossip:
            model = nn.Linear(values[me], 1, bias=False)
            with torch.no_grad():
                model.weight.fill_(float(me))
            optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
            world = World(me, run="test", folder=self.folder, config=config)
            gossip = Gossip(model, optimizer, world=world, topology=RING, **options)
            self.made.append(gossip)
            return gossip

        return self.both(join)

    def close(self) -> None:
        self.both(lambda side: [each.close() for each in self.made[side::2]])
        self._threads.shutdown()


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    made = Pair(tmp_path)
    yield made
    made.close()


def step(gossip: Gossip) -> None:
    gossip._state.checkpointer._optimizers[0].step()
    gossip.step(loss=1.0)


def train(gossip: Gossip, steps: int, step_s: float) -> None:
    for _ in range(steps):
        step(gossip)
        time.sleep(step_s)


def process(gossip: Gossip) -> Any:
    """Its communicator's."""
    return gossip._session.communicator._process  # type: ignore[attr-defined]


def value(gossip: Gossip) -> np.ndarray[Any, Any]:
    [parameter] = gossip._state.inventory.model.parameters()
    return parameter.detach().numpy().ravel()


def test_models_reach_consensus(pair: Pair) -> None:
    gossips = pair.join(dynamics="gossip")

    def train(me: int) -> list[int]:
        end_s = time.perf_counter() + 60
        while abs(value(gossips[me])[0] - 0.5) > 0.01 and time.perf_counter() < end_s:
            step(gossips[me])
            time.sleep(0.01)
        gossips[me].log(accuracy=float(me))
        for name, held in (("seen", float(me)), ("mask", -np.inf)):
            gossips[me]._state.inventory.model.register_buffer(name, torch.full((3,), held))
        return gossips[me].merge()

    assert pair.both(train) == [[0, 1], [0, 1]]
    assert value(gossips[0]).tolist() == value(gossips[1]).tolist() == [0.5] * 4
    far = np.array([1e6, -1e7, 1.0])
    means = pair.both(lambda me: gossips[me].mean(far + 0.1 * me, weight=1.0 + me))
    for mean in means:  # large common values do not cost precision
        np.testing.assert_allclose(mean - far, 0.2 / 3, rtol=1e-6)
    assert all(stats["completed"] + stats["answered"] > 0 for stats in pair.both(close(gossips)))
    result = read_json(pair.folder / "workers/1/result.json")
    assert result["merged_among"] == [0, 1]
    assert result["metrics"] == {"accuracy": 1.0}
    assert result["parameters"] == 4
    assert result["buffers"] == {"buffers": {"policy": "average", "tensors": 2}}
    for gossip in gossips:
        assert gossip._state.inventory.model.seen.tolist() == [0.5] * 3
        assert gossip._state.inventory.model.mask.tolist() == [-np.inf] * 3
    assert gossips[0].close() == gossips[0].close()


def test_leaving_the_block_merges_all(pair: Pair) -> None:
    gossips = pair.join()

    def train(me: int) -> list[int]:
        with gossips[me]:
            step(gossips[me])
        return gossips[me].merge()

    assert pair.both(train) == [[0, 1], [0, 1]]
    assert value(gossips[0]).tolist() == value(gossips[1]).tolist()
    with pytest.raises(ModelError):
        gossips[0].merge(samples=3)  # the communicator has ended


def test_the_model_that_all_workers_share_can_be_evaluated(pair: Pair) -> None:
    gossips = pair.join(schedule={"name": "everyone", "every": 5}, dynamics="diloco")

    def learn(me: int) -> tuple[Any, Any, Any]:
        gossip = gossips[me]
        end_s = time.perf_counter() + 30
        shared = np.zeros(0)
        while not shared.any() and time.perf_counter() < end_s:
            with torch.no_grad():
                gossip._state.inventory.model.weight += 1 + me
            step(gossip)
            own = value(gossip).copy()
            with gossip.averaged():
                shared = value(gossip).copy()
        return own, value(gossip), shared

    for own, afterwards, shared in pair.both(learn):
        np.testing.assert_array_equal(own, afterwards)
        assert 0 < shared.max() != own.max()


def test_without_outer_steps_no_model_is_shared(pair: Pair) -> None:
    [gossip, _] = pair.join(dynamics="a2cid2")
    with pytest.raises(ConfigError, match="diloco"), gossip.averaged():
        pass


def close(gossips: list[Gossip]) -> Callable[[int], Any]:
    return lambda me: gossips[me].close()


def test_a_killed_communicator_is_reported(pair: Pair) -> None:
    gossips = pair.join()
    os.kill(process(gossips[0]).pid, signal.SIGKILL)
    process(gossips[0]).wait(60)
    with pytest.raises(CommunicatorError, match=r"ended with code -9; see log\.txt"):
        train(gossips[0], steps=20, step_s=0.05)
    with pytest.raises(CommunicatorError):
        gossips[0].merge()  # it does not pretend to have merged
    gossips[0].close()


def test_the_error_of_a_communicator_is_raised(pair: Pair) -> None:
    """Use a schedule that fails after a while."""

    def bad(view: Any) -> Iterator[tuple[float, int]]:
        yield 2.0, 1 - view.worker
        raise ZeroDivisionError("a mistake of the user's")

    gossips = pair.join(schedule=bad)
    with pytest.raises(CommunicatorError, match="ZeroDivisionError: a mistake of the user's"):
        train(gossips[0], steps=600, step_s=0.01)


def test_a_killed_communicator_is_noticed_in_the_merge(pair: Pair) -> None:
    gossips = pair.join()

    def act(me: int) -> list[int]:
        if me == 0:
            return gossips[0].merge()  # waits for worker 1
        time.sleep(0.5)
        os.kill(process(gossips[0]).pid, signal.SIGKILL)
        return []

    [error, _] = pair.both(act)
    assert isinstance(error, CommunicatorError)
    assert "code -9" in str(error)


def test_another_model_is_refused(pair: Pair) -> None:
    errors = pair.join(values=(4, 5), start_s=3.0)
    assert isinstance(errors[1], PeerRefused)
    assert "parameters in the model: 5 at worker 1, 4 at worker 0" in str(errors[1])


def test_a_port_in_use_is_a_configuration_error(pair: Pair, tmp_path: Path) -> None:
    pair.join()
    taken = read_json(tmp_path / "workers/0/endpoint.json")["address"]
    model = nn.Linear(4, 1)
    topology = replace(RING, addresses=(taken, None))
    with pytest.raises(ConfigError, match="in use"):
        Gossip(
            model, torch.optim.SGD(model.parameters(), lr=0.1), topology=topology,
            world=World(run="other", folder=tmp_path / "other"),
        )  # fmt: skip


def test_close_ends_all_processes(pair: Pair) -> None:
    gossips = pair.join()
    processes = [process(gossip) for gossip in gossips]
    pair.both(close(gossips))
    until(lambda: all(process.poll() is not None for process in processes), "both have ended")
    assert [process.poll() for process in processes] == [0, 0]
    assert not gossips[0]._state.checkpointer._optimizers[0]._optimizer_step_pre_hooks
