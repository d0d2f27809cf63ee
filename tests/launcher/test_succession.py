"""Machines that each decide for themselves end in one generation, with the newest model."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from decent.files.machines import Member
from decent.launcher.friends import succession
from decent.launcher.friends.places import free_places

steps = st.integers(0, 5000)


def others_of(own: Member, machines: list[Member]) -> list[Member]:
    return [each for each in machines if each is not own]


def decide(own: Member, machines: list[Member], split_s: float, last: dict[str, str]) -> bool:
    """Let one machine do what a participant does next. Return whether it has changed."""
    present = others_of(own, machines)
    if own.run:
        if succession.superseded_by(own, present, split_s) is None:
            return False
        last[own.id] = own.run
        own.run = ""
        return True
    leader = succession.choose_leader(own, last.get(own.id, ""), present)
    if leader is own:
        known = [*last.values(), *(each.run for each in present)]
        own.run = succession.next_name("id", known, own.workers[0], len(machines))
    elif leader is not None and leader.run:
        own.run = leader.run
        own.model_step = leader.model_step
    return bool(own.run)


@given(st.lists(st.tuples(st.none() | steps, st.booleans()), min_size=1, max_size=6), st.randoms())
def test_all_end_with_the_newest_model(returning: list[tuple[int | None, bool]], order) -> None:
    """Some have begun to train without seeing the others; they decide in any order."""
    machines = []
    for worker, (step, has_begun) in enumerate(returning):
        member = Member(name="", id=f"m{worker}", workers=[worker], model_step=step)
        if has_begun and step is not None:
            member.run = succession.next_name("id", [], worker, len(returning))
        machines.append(member)
    newest = max((step for step, _ in returning if step is not None), default=None)
    last: dict[str, str] = {}
    for _ in range(30):
        order.shuffle(machines)
        changes = [decide(each, machines, 0.0, last) for each in machines]
    assert not any(changes)
    assert len({each.run for each in machines}) == 1
    if newest is not None:
        assert machines[0].run
        assert min(each.model_step or 0 for each in machines) >= 0.95 * newest - 50


@given(steps, steps, st.integers(0, 200))
def test_of_two_generations_one_stops_however_old_the_statuses_are(
    first: int, second: int, lag: int
) -> None:
    pair = [
        Member(name="", id=run, run=run, model_step=step + lag)
        for run, step in (("id+2", first), ("id+3", second))
    ]
    seen = [replace(each, model_step=(each.model_step or 0) - lag) for each in reversed(pair)]
    long_s = 2 * succession.SPLIT_S
    assert any(
        succession.superseded_by(own, [other], long_s)
        for own, other in zip(pair, seen, strict=True)
    )


def test_a_machine_follows_those_that_it_has_left() -> None:
    """In pairs, each worker counts its own steps: a fast one is not newer than a slow one."""
    own = Member(name="", id="fast", model_step=5000)
    slow = Member(name="", id="slow", run="id", model_step=300)
    assert succession.choose_leader(own, "id", [slow]) is slow
    assert succession.choose_leader(own, "id+5", [slow]) is own


@given(st.lists(st.sampled_from(["id", "id+1", "id+7", "id+80", "id+x"])), st.integers(2, 9))
def test_names_of_generations_are_new_and_differ(known: list[str], workers: int) -> None:
    names = {succession.next_name("id", known, worker, workers) for worker in range(workers)}
    assert len(names) == workers
    assert min(map(succession.generation, names)) > max(
        map(succession.generation, known), default=0
    )


def test_a_newcomer_leaves_the_place_of_the_newest_model_free() -> None:
    gone = [
        Member(name="", id=f"{me}", workers=[me], step=step) for me, step in ((1, 900), (2, 50))
    ]
    present = [Member(name="", id="4", workers=[4])]
    newcomer = Member(name="", id="new")
    assert free_places(range(1, 5), newcomer, gone, present) == [3, 2, 1]
    assert free_places(range(1, 5), gone[0], gone[1:], present)[0] == 1


@pytest.mark.parametrize(
    ("worker", "step", "others", "ends"),
    [
        (1, 10, [(0, "merging", 100)], True),
        (1, 10, [(2, "merging", 100)], True),
        (1, 95, [(0, "merging", 100)], False),  # nearly done
        (1, 10, [(0, "merging", 50)], False),  # the other one had a smaller plan
        (1, 10, [(0, "training", 10), (2, "merging", 100)], False),
        (0, 10, [(1, "merging", 100)], False),
    ],
)
def test_only_slow_friends_end_early(
    worker: int, step: int, others: list[tuple], ends: bool
) -> None:
    own = Member(name="", id="", workers=[worker], state="training", step=step, steps_per_s=1.0)
    present = [
        Member(name="", id="", workers=[me], state=state, step=at) for me, state, at in others
    ]
    assert succession.keeps_others_waiting(own, 100, present, trained_s=10.0) == ends
