"""Test that a run's messages and connections do not grow as machines are replaced."""

import pytest

from decent.files.machines import MembershipRecord
from decent.launcher.machine import roster
from decent.launcher.machine.roster import FORGET_S, MOST_ABSENT, Roster
from decent.launcher.servers import SYNC_S
from decent.runtime.shared.endpoints import Endpoints
from decent.transport import rendezvous_server
from decent.transport.rendezvous_server import AWAY_S, MOST_AWAY, RendezvousRequest

from .test_traffic import assert_all_are_up_to_date
from .traffic import RUN, training
from .turnover import Costs, mean, measure


@pytest.fixture
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(roster, "MOST_ABSENT", 2)
    monkeypatch.setattr(roster, "FORGET_S", 30.0)
    monkeypatch.setattr(rendezvous_server, "MOST_AWAY", 2)
    monkeypatch.setattr(rendezvous_server, "AWAY_S", 15.0)


def assert_nothing_grows(costs: list[Costs], settled: int) -> None:
    """After `settled` replacements, the first machines have been forgotten."""
    last = mean(costs[-10:])._asdict()
    assert last.pop("join_s") < mean(costs[:10]).join_s + SYNC_S  # a launcher polls this often
    early = mean(costs[settled : settled + 10])._asdict()
    assert {name: each for name, each in last.items() if each > 1.2 * early[name]} == {}


@pytest.mark.usefixtures("short_memory")
@pytest.mark.parametrize("first_stays", [True, False])
def test_nothing_grows_while_machines_come_and_go(first_stays: bool) -> None:
    assert_nothing_grows(measure(40, first_stays), settled=10)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_five_thousand_machines() -> None:
    assert_nothing_grows(measure(5000, first_stays=True), settled=50)


@pytest.mark.usefixtures("short_memory")
def test_a_forgotten_machine_returns_with_its_files() -> None:
    with training(3) as network:
        first, _, sleeper = network.hosts
        for number in range(3):
            gone = MembershipRecord(name="gone", id=f"{number}", state="left", trained=10**6)
            first.roster.record_status(gone, False, network.now_s)
        relay = sleeper.member.addresses[0].partition(":")[0]
        sleeper.is_on = False
        network.pass_time(roster.FORGET_S + 5)
        assert first.view_of(sleeper) is None
        assert relay not in dict(Endpoints(first.folder.path).find_relays().places)
        first.folder.worker(2).terms.unlink()

        sleeper.is_on = True
        network.pass_time(5)
        assert_all_are_up_to_date(network)
        assert first.folder.worker(2).terms.exists()
        assert relay in dict(Endpoints(first.folder.path).find_relays().places)


def test_a_roster_keeps_the_newest_models_and_who_was_removed() -> None:
    gone = [MembershipRecord(name="", id=f"{n}", state="lost", trained=n) for n in range(200)]
    gone[0].removed = ["unwelcome"]
    gone[1].state = "done"
    known = Roster(0.0, gone)
    known.advance(FORGET_S + 1)
    assert known.status_s == roster.STATUS_S
    assert [each.trained for each in known.others] == [0, 1, *range(201 - MOST_ABSENT, 200)]


def test_nobody_seems_silent_when_most_machines_leave() -> None:
    """The last one still sends its next status after the interval of the large run."""
    known = Roster(0.0)
    for state in ("training", "left"):
        for number in range(state == "left", 128):
            member = MembershipRecord(name="", id=f"{number}", state=state, version=state == "left")
            known.record_status(member, True, 0.0)
    for second in range(9):
        known.advance(second)
        assert [each.id for each in known.present] == ["0"]


def test_a_server_keeps_results_and_the_latest_machines() -> None:
    with training(1) as network:
        run = rendezvous_server._Run(RUN)
        run.answer(RendezvousRequest("run", (0,), "first", RUN, "result", leaving="ended"))
        for number in range(50):
            run.answer(
                RendezvousRequest("run", (1,), f"{number}", RUN, f"{number}", leaving="free")
            )
        network.now_s += AWAY_S + 1
        texts = run.answer(RendezvousRequest("run", (), "newcomer", RUN)).texts
    assert texts == ["result", *map(str, range(50 - MOST_AWAY, 50))]
