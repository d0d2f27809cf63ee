"""Machines of an invited run come and go. Here all are threads, with real workers, and a relay."""

import os
import signal
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from decent import observe
from decent.errors import ConfigError, RuntimeFault
from decent.files.machines import read_machines
from decent.inputs.script import Script
from decent.launcher.friends import folders, join, removal
from decent.launcher.friends.entrance import ReachableRendezvous
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.friends.invited import Participant
from decent.launcher.machine.decisions import MachineLifecycle
from decent.launcher.rendezvous import RendezvousAddress
from decent.observe.audit.render import audit_run
from decent.transport.keyring import Keyring
from decent.transport.local_network import LocalNetwork
from decent.transport.rendezvous_server import RendezvousServer
from launcher.averaging import config_with, until
from launcher.jobs import PATIENCE_S, Statuses

pytestmark = pytest.mark.real
SCRIPT = """
import os, sys, time, torch, decent

class Notes(dict):
    def state_dict(self):
        return {"odd": (lambda: 0) if os.path.exists(sys.argv[1] + ".odd") else 0}

    def load_state_dict(self, state): ...

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with decent.Gossip(model, optimizer) as gossip:
    gossip.keep(notes=Notes())
    print("begins", gossip.steps, model.weight.item())
    while not os.path.exists(sys.argv[1]):
        optimizer.zero_grad()
        (-model.weight.sum()).backward()  # so the weight tells how far the model has been trained
        optimizer.step()
        gossip.step()
        time.sleep(0 if os.path.exists(sys.argv[1] + ".fast") else 0.02)
"""


class Machine:
    """A command that runs in a thread."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.future: Future[Any]
        self._status: dict[str, Any] = {}
        self._interrupts = False

    def on_status(self, statuses: Statuses) -> None:
        self._status = dict(statuses[0])
        if self._interrupts:
            self._interrupts = False
            raise KeyboardInterrupt

    @property
    def step(self) -> int:
        return int(self._status.get("step", 0))

    def trains(self, steps: int = 30) -> None:
        """Wait until it has made so many further steps."""

        def is_at(step: int) -> bool:
            assert not self.future.done(), self.future.result()
            return self._status.get("state") == "training" and self.step >= step

        until(lambda: is_at(1), "the first step")
        goal = self.step + steps
        until(lambda: is_at(goal), f"step {goal}")

    def interrupt(self) -> None:
        self._interrupts = True

    def stop(self) -> int:
        """Press Ctrl-C, and return the last step."""
        self.interrupt()
        assert self.outcome["interrupted"]
        return self.step

    def kill(self) -> None:
        os.kill(self._status["pid"], signal.SIGKILL)
        assert self.outcome["faults"]

    @property
    def outcome(self) -> dict[str, Any]:
        return dict(self.future.result(PATIENCE_S))

    @property
    def log(self) -> str:
        [file] = self.folder.glob("workers/*/log.txt")
        return file.read_text()

    @property
    def beginning(self) -> tuple[int, float]:
        """The step and the weight with which its latest process has begun."""
        step, weight = self.log.rpartition("begins ")[2].split()[:2]
        return int(step), float(weight)


class Run:
    """An invited run with a relay, whose machine "a" invites."""

    def __init__(self, home: Path, place: RendezvousAddress) -> None:
        self.home = home
        self.code = InvitationCode((f"{place.host}:{place.port}",), "ours", "secret")
        self.machines: list[Machine] = []
        self._threads = ThreadPoolExecutor()
        (home / "script.py").write_text(SCRIPT)
        self.configure("all", places=2)

    def configure(self, averaging: str, places: int, **settings: Any) -> None:
        script = Script(file=str(self.home / "script.py"), arguments=(str(self.home / "enough"),))
        settings |= {"topology__name": "complete", "runtime__min_workers": 1}
        self.config = config_with(averaging, 1 + places, **settings).running(script)
        self._offer = msgspec.structs.replace(OfferedRun.of(self.config), has_relay=True)

    def start(self, name: str, wait_for: int = 0, code: InvitationCode | None = None) -> Machine:
        machine = Machine(self.home / name)
        runtime = msgspec.structs.replace(self.config.runtime, machine=name)
        config = msgspec.structs.replace(self.config, runtime=runtime)

        def take_part() -> Any:
            with closing(ReachableRendezvous(self.code.token)) as entrance:
                arguments = config.script.arguments
                keys = folders.read_keyring(machine.folder, code or self.code)
                parts = self.code, keys, self._offer, entrance, LocalNetwork([]), arguments
                taking_part = Participant(*parts, invites=name == "a", wait_for=wait_for)
                return taking_part.launch(config, machine.folder, on_status=machine.on_status)

        machine.future = self._threads.submit(take_part)
        self.machines.append(machine)
        return machine

    def merge(self, *machines: Machine) -> None:
        """End the training; check that these machines get one model, without a fault."""
        for each in machines:
            each.trains(100)
        (self.home / "enough").touch()
        for each in machines:
            assert len(each.outcome["merged_among"]) == len(machines)
            assert (
                observe.summarise(self.config, self.config.make_topology(), each.outcome)["faults"]
                == []
            )
            assert audit_run(each.folder).findings == []
        assert len({(each.folder / "merged.safetensors").read_bytes() for each in machines}) == 1


@pytest.fixture
def run(tmp_path: Path, place: RendezvousAddress) -> Iterator[Run]:
    made = Run(tmp_path, place)
    with closing(RendezvousServer(place.host, place.port, made.code.token)):
        yield made
        (tmp_path / "enough").touch()
        for machine in made.machines:
            machine.interrupt()
            machine.future.exception(PATIENCE_S)


@pytest.mark.long
def test_the_newest_model_counts_whoever_returns_first(run: Run) -> None:
    """The machine that invited stops early and returns first. A newcomer joins it, at the place
    that has never been used, before the newest model is back. tests/real has this with means."""
    run.configure("pairs", places=2)
    a, b = run.start("a", wait_for=1), run.start("b")
    b.trains()
    assert b.beginning == (0, 0.0)
    early = a.stop()
    (run.home / "enough.fast").touch()
    b.trains(10_000)  # more than the others can make before it is back
    late = b.stop()
    (run.home / "enough.fast").unlink()

    a = run.start("a")
    a.trains(1)
    assert a.beginning[0] == early
    c = run.start("c")
    c.trains(1)
    b = run.start("b")
    b.trains()
    step, weight = b.beginning
    assert step == late
    assert weight > 9
    run.merge(a, b, c)
    for each in (a, c):
        assert each.beginning[0] >= late
        assert each.beginning[1] == pytest.approx(weight, rel=0.1)
    assert [each["name"] for each in c.outcome["machines"]] == ["a", "b", "c"]
    assert c.outcome["notices"] == []


def test_a_killed_machine_continues_from_its_latest_checkpoint(run: Run) -> None:
    """Nobody joins meanwhile, or after the end; both are told why."""
    run.configure("all", places=1, runtime__checkpoint_s=0.5)
    a = run.start("a")
    a.trains(100)
    a.kill()
    with pytest.raises(join.NobodyThere, match="a has its newest model"):
        join.find_run(run.code, Keyring(), LocalNetwork([]))
    a = run.start("a")
    run.merge(a)
    assert a.beginning[0] >= 50
    assert len([*a.folder.glob("workers/0/checkpoints/*.pt")]) == 1
    with pytest.raises(RuntimeFault, match="has ended, and a received the merged model"):
        join.find_run(run.code, Keyring(), LocalNetwork([]))


def test_a_state_that_cannot_be_stored_does_not_end_the_training(run: Run) -> None:
    (run.home / "enough.odd").touch()
    run.configure("all", places=1, runtime__checkpoint_s=0.1)
    a = run.start("a")
    run.merge(a)
    assert a.log.count("no checkpoints are taken") == 1


@pytest.mark.long
def test_places_are_limited_and_a_machine_can_be_removed(run: Run) -> None:
    """Two that join at the same time get different places. The removed one cannot return."""
    a = run.start("a")
    b, c = run.start("b"), run.start("c")
    for each in (b, c):
        each.trains()
    with pytest.raises(ConfigError, match="places for other machines are taken"):
        run.start("d").future.result(PATIENCE_S)
    with pytest.raises(ConfigError, match="only the machine that has invited"):
        removal.ask_to_remove(b.folder, "c")
    with pytest.raises(ConfigError, match="Choose from b, c"):
        removal.ask_to_remove(a.folder, "nobody")

    removal.ask_to_remove(a.folder, "c")
    with pytest.raises(RuntimeFault, match="has removed this machine"):
        c.future.result(PATIENCE_S)
    with pytest.raises(RuntimeFault, match="has removed this machine"):
        run.start("c").future.result(PATIENCE_S)
    d = run.start("d", code=folders.read_invitation_code(b.folder))
    run.merge(a, b, d)
    states = {each.name: each.state for each in read_machines(b.folder)}
    assert states == {"a": "done", "b": "done", "c": "removed", "d": "done"}


@pytest.mark.long
def test_after_a_removal_only_friends_return_with_the_old_invitation(run: Run) -> None:
    """c takes a break meanwhile, and returns when the machine that has invited is off."""
    run.configure("all", places=3)
    a, b, c, d = run.start("a", wait_for=3), *map(run.start, "bcd")
    for each in (b, c, d):
        each.trains(1)
    c.stop()
    removal.ask_to_remove(a.folder, "d")
    with pytest.raises(RuntimeFault, match="has removed this machine"):
        d.future.result(PATIENCE_S)
    until(lambda: "removed" in [each.state for each in read_machines(b.folder)], "b knows it")
    a.stop()
    for folder in (d.folder, None):
        with pytest.raises(RuntimeFault, match="no longer valid"):
            join.find_run(run.code, folders.read_keyring(folder, run.code), LocalNetwork([]))
    with pytest.raises(RuntimeFault, match="has removed this machine"):
        run.start("e").future.result(PATIENCE_S)
    assert join.find_run(run.code, folders.read_keyring(c.folder, run.code), LocalNetwork([])).offer
    run.merge(b, run.start("c"))


def test_a_removed_machine_that_stays_is_ignored(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MachineLifecycle, "_is_removed", lambda machine: False)
    a, b = run.start("a", wait_for=1), run.start("b")
    b.trains()
    until(lambda: len(read_machines(a.folder)) == 2, "the machine is known")
    removal.ask_to_remove(a.folder, "b")
    until(lambda: read_machines(a.folder)[1].state == "removed", "the removal")
    with pytest.raises(RuntimeFault, match="no longer valid"):
        join.find_run(run.code, Keyring(), LocalNetwork([]))
    run.merge(a)
    assert "b (worker 1) was removed from the run" in a.outcome["notices"][0]


@pytest.mark.long
def test_the_others_learn_why_a_machine_has_gone(run: Run) -> None:
    a, b, c = run.start("a", wait_for=2), run.start("b"), run.start("c")
    for each in (b, c):
        each.trains()
    b.stop()
    c.kill()
    run.merge(a)
    summary = observe.summarise(run.config, run.config.make_topology(), a.outcome)
    stopped, failed = sorted(summary["notices"])
    assert "was stopped by Ctrl-C" in stopped
    assert "failed at step" in failed
    assert "SIGKILL" in failed


SLOW_FRIEND = """
import sys, time, numpy, torch, decent

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with decent.Gossip(model, optimizer, steps=200) as gossip:
    for _ in range(gossip.steps, 200):
        optimizer.zero_grad()
        model.weight.sum().backward()
        optimizer.step()
        gossip.step()
        time.sleep(1.0 if gossip.world.me else 0.02)
    gossip.merge()
    print("the mean is", gossip.mean(numpy.ones(1)))
"""


def test_a_slow_friend_with_a_plain_loop_keeps_nobody_waiting(run: Run) -> None:
    """It gets the merged model, and the script of the machine that has invited runs to its end."""
    (run.home / "script.py").write_text(SLOW_FRIEND)
    run.configure("all", places=1, runtime__dead_s=8)
    a, b = run.start("a", wait_for=1), run.start("b")
    for each in (a, b):
        assert (each.outcome["merged_among"], each.outcome["faults"]) == ([0, 1], [])
    assert b.step < 100
    assert (b.folder / "merged.safetensors").exists()
    assert "the mean is [1.]" in a.log
