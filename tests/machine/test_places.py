"""Which places a machine with several GPUs takes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import ConfigError
from decent.files.machines import MembershipRecord
from decent.launcher.machine.places import AGAIN_S, PATIENCE_S, FreePlaceSearch
from decent.launcher.machine.roster import Roster
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.situation import DecisionInputs
from decent.launcher.machine.stored import StoredCheckpoints
from machine.world import Hardware, World


def guest(*workers: int, state: str = "training") -> MembershipRecord:
    name = f"at{workers[0]}"
    return MembershipRecord(name=name, id=name, workers=[*workers], state=state, run="r", step=9)


def search(
    places: int,
    cards: int,
    others: list[MembershipRecord],
    former: tuple[int, ...] = (),
    expected: int = 0,
    trained: int = 0,
) -> FreePlaceSearch:
    setup = MachineSetup(
        places + 1, "r", False, range(1, places + 1), wanted_places=cards, expected_guests=expected
    )
    roster = Roster(0.0, [])
    for each in others:
        roster.record_status(each, True, 0.0)
    own = MembershipRecord(name="own", id="own", workers=[*former], trained=trained)
    stored = StoredCheckpoints("r", {me: [(0, 1)] for me in former if trained}, trained)
    return FreePlaceSearch(DecisionInputs(setup, own, roster, stored), 0.0)


@given(st.lists(st.integers(1, 4), min_size=1, max_size=4), st.integers(0, 8))
def test_all_expected_machines_find_a_place_and_none_is_wasted(
    cards: list[int], spare: int
) -> None:
    places = len(cards) + spare
    guests: list[MembershipRecord] = []
    for count in cards:
        guests.append(guest(*search(places, count, guests, expected=len(cards)).next_claim(0.0)))
    taken = [worker for each in guests for worker in each.workers]
    assert len(taken) == len({*taken}) == min(places, sum(cards))


@pytest.mark.parametrize(
    ("cards", "others", "former", "taken"),
    [
        (3, [guest(2)], (), (1, 3)),
        (3, [guest(1, state="stopped")], (), (2, 3)),
        (2, [], (2, 3), (2, 3)),
        (2, [], (3,), (1, 3)),
        (1, [], (2, 3), (2,)),
        (2, [guest(2)], (2, 3), (1, 3)),
    ],
)
def test_places_stay_with_their_machines(
    cards: int, others: list[MembershipRecord], former: tuple[int, ...], taken: tuple[int, ...]
) -> None:
    assert search(3, cards, others, former).next_claim(0.0) == taken


@given(st.sets(st.integers(1, 5), max_size=4), st.integers(1, 5))
def test_it_gets_past_claims_that_only_the_servers_know(held: set[int], cards: int) -> None:
    searching = search(5, cards, [])
    while held & {*(claim := searching.next_claim(0.0))}:
        searching.on_refusal(claim, 0.0)
    assert 1 <= len(claim) <= cards


def test_places_that_were_refused_are_asked_for_again_for_a_while() -> None:
    """Two machines that ask at once may both be refused."""
    searching = search(2, 1, [])
    for now_s in (0.0, AGAIN_S):
        for place in (1, 2):
            assert searching.next_claim(now_s) == (place,)
            searching.on_refusal([place], now_s)
        assert searching.next_claim(now_s) is None
    searching.on_refusal([1], PATIENCE_S)
    searching.on_refusal([2], PATIENCE_S)
    with pytest.raises(ConfigError, match="this run is full"):
        searching.next_claim(PATIENCE_S)


def test_a_full_run_names_the_machine_that_can_make_room() -> None:
    with pytest.raises(ConfigError, match="at1 to join again with -n 1"):
        search(2, 1, [guest(1, 2)]).next_claim(0.0)


def test_the_newest_model_is_not_given_up_for_fewer_workers() -> None:
    with pytest.raises(ConfigError, match="-n 2"):
        search(2, 1, [], (1, 2), trained=500).next_claim(0.0)


def test_a_full_run_waits_for_no_further_machine() -> None:
    world = World([Hardware(), Hardware()], places=2, wait_for=2)
    for computer in world.computers:
        computer.start()
    world.pass_time(30)
    assert len(world.training()) == 2
