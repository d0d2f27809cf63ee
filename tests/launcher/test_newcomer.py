"""How `decent worker` without --place finds its run, its method and its workers."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from decent import config as configs
from decent.cli import run
from decent.cli.options import RunOptions
from decent.cli.worker import _tell_of_default_size, _with_size_of_run
from decent.config import Config, RuntimeTable
from decent.errors import ConfigError
from decent.inputs.script import Script
from decent.launcher import driver, rendezvous
from decent.launcher.agreement import LaunchSettings, SettingsMatchCheck
from decent.launcher.assigned import AssignedWorkers
from decent.launcher.friends import newcomer
from decent.launcher.machine.stored import StoredCheckpoints
from decent.launcher.rendezvous import Rendezvous, RendezvousAddress
from decent.transport import nat
from decent.transport.rendezvous_server import RendezvousServer
from launcher.test_resume import keep

TWO = configs.load(None, ["workers=2"])


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "REJOIN_S", 0.0)
    monkeypatch.setattr(rendezvous, "LEAVE_S", 0.0)
    monkeypatch.setattr(newcomer, "EMPTY_S", 0.0)
    monkeypatch.setattr(newcomer, "ALIVE_S", 0.0)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def relay(place: RendezvousAddress, stack: ExitStack) -> RendezvousAddress:
    stack.enter_context(closing(RendezvousServer(place.host, place.port)))
    return place


@pytest.fixture
def script(tmp_path: Path) -> Script:
    (tmp_path / "train.py").touch()
    return Script(file=str(tmp_path / "train.py"))


def member(address: RendezvousAddress, me: int, folder: Path, config: Config = TWO) -> Rendezvous:
    SettingsMatchCheck(config, folder, [me]).publish()
    return Rendezvous(address, [me], folder)


def test_one_of_several_machines_begins_the_run_at_a_relay(
    relay: RendezvousAddress, tmp_path: Path, stack: ExitStack
) -> None:
    def arrive(name: str) -> LaunchSettings | None:
        found = stack.enter_context(newcomer.finding_run(relay, "", RuntimeTable()))
        if found is None:
            stack.enter_context(member(relay, 0, tmp_path / name))
        return found

    with ThreadPoolExecutor(4) as threads:
        found = [*threads.map(arrive, "abcd")]
    assert found.count(None) == 1
    assert [each.settings["workers"] for each in found if each] == [2, 2, 2]


@pytest.mark.parametrize(("state", "begins"), [("stopped", True), ("done", False)])
def test_a_run_that_all_gave_up_is_not_joined(
    relay: RendezvousAddress, tmp_path: Path, state: Any, begins: bool
) -> None:
    with member(relay, 0, tmp_path) as first:
        first.mirror.own.end(state)
    with newcomer.finding_run(relay, "", RuntimeTable()) as found:
        assert (found is None) == begins


@pytest.mark.parametrize("lost", [0, 1])
def test_a_lost_place_is_free_again(
    relay: RendezvousAddress, tmp_path: Path, stack: ExitStack, lost: int
) -> None:
    stack.enter_context(member(relay, 1 - lost, tmp_path / "stays"))
    with member(relay, lost, tmp_path / "goes"), pytest.raises(ConfigError, match="all its 2"):
        newcomer.claim_workers(relay, "", TWO, tmp_path / "new", 1)
    assert newcomer.claim_workers(relay, "", TWO, tmp_path / "new", 1) == (lost,)


@pytest.mark.parametrize(
    ("running", "own_step", "expected"), [(0, 500, 1), (1, 50, 0), (1, 100, 0), (1, 500, None)]
)
def test_a_folder_whose_worker_is_taken_joins_unless_it_is_newer(
    relay: RendezvousAddress,
    tmp_path: Path,
    stack: ExitStack,
    monkeypatch: pytest.MonkeyPatch,
    running: int,
    own_step: int,
    expected: int | None,
) -> None:
    other = stack.enter_context(member(relay, running, tmp_path / "other"))
    other.mirror.own.member.trained = 100
    other.mirror.publish(now=True)
    other.sync()
    out = tmp_path / "copy"
    keep(out, 1, 1)
    stored = StoredCheckpoints("run", {1: [(0, 1)]}, own_step)
    monkeypatch.setattr(driver, "read_models", lambda *_: stored)
    monkeypatch.setattr(AssignedWorkers, "_launch", lambda share, *_: share.workers)
    share = AssignedWorkers((1,), relay, are_former=True)
    if expected is None:
        with pytest.raises(ConfigError, match="has the newest model"):
            share.launch(TWO, out)
    else:
        assert share.launch(TWO, out) == (expected,)
    [checkpoint] = out.rglob("*.npz")
    assert checkpoint.is_relative_to(out / "earlier") == (expected == 0)


@pytest.mark.parametrize(
    ("given", "of_run", "expected"),
    [
        ({}, None, ("all", 8, None)),
        ({"averaging": "gossip"}, None, ("gossip", 2, 1)),
        ({"averaging": "gossip", "workers": 3}, None, ("gossip", 3, None)),
        ({"workers": 3}, None, ("all", 3, None)),
        ({"settings": ("workers=3",)}, None, ("all", 3, None)),
        ({"averaging": "all"}, None, ("all", 8, None)),
        ({"settings": ("topology.name=ring", "workers=4")}, None, ("pairs", 4, None)),
        ({"settings": ("schedule.every=5",)}, None, ("all", 8, None)),
        ({}, ["workers=2", "averaging=gossip"], ("gossip", 2, 1)),
        ({}, ["workers=3"], ("all", 3, None)),
        ({}, ["workers=8"], ("all", 8, None)),
    ],
    ids=str,
)
def test_a_machine_takes_the_size_and_gossip_of_its_run_or_says_what_to_add(
    place: RendezvousAddress,
    script: Script,
    stack: ExitStack,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    given: dict[str, Any],
    of_run: list[str] | None,
    expected: tuple[str, int, int | None],
) -> None:
    """`of_run` has the settings of a run that is there already."""
    if of_run is not None:
        stack.enter_context(member(place, 0, tmp_path / "first", configs.load(None, of_run)))
    workers, own = _with_size_of_run((), RunOptions(**given), None, script, place, "", stack)
    plan = run.plan_to_join(None, own, script, [0])
    assert workers == ((0,) if of_run is None else ())
    assert (plan.config.averaging, plan.topology.n, own.min_workers) == expected
    _tell_of_default_size(plan)
    is_told = "waits for 8 workers" in capsys.readouterr().err
    assert is_told == (expected[1] == 8 and of_run is None)


def test_an_address_leads_here_only_if_the_connection_arrives(place: RendezvousAddress) -> None:
    assert nat.port_behind(place.host, place.port, [place.port]) == place.port
    assert nat.port_behind(place.host, place.port, [0]) is None
    with closing(RendezvousServer(place.host, place.port)):
        assert nat.port_behind(place.host, place.port, [place.port, 0]) is None
