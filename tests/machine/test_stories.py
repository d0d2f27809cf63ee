"""Single histories in virtual time, with what the user sees in each."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from decent.errors import RuntimeFault
from decent.launcher.machine.decisions import RESULTS_S
from decent.launcher.machine.situation import QUIET_S
from machine.world import START_S, Computer, Hardware, World

PC = Hardware(steps_per_s=10)
LAPTOP = Hardware(steps_per_s=1)
both_kinds = pytest.mark.parametrize("is_assigned", [False, True], ids=["invited", "assigned"])


def trained_together(*hardware: Hardware, is_assigned: bool = False) -> World:
    world = World([*hardware], len(hardware), is_assigned)
    for computer in world.computers:
        computer.start()
    world.pass_time(30)
    assert len(world.training()) == len(hardware)
    return world


def leads(computer: Computer) -> bool:
    assert computer.worker is not None
    return bool(computer.worker.start.spans)


@both_kinds
def test_a_laptop_that_has_slept_gives_way(is_assigned: bool) -> None:
    world = trained_together(PC, LAPTOP, is_assigned=is_assigned)
    pc, laptop = world.computers
    laptop.sleep()
    world.pass_time(20)
    pc.ctrl_c()
    had = pc.folder.checkpoints[-1].step
    laptop.wake()
    world.pass_time(10)
    pc.start()
    world.pass_time(15)
    assert f"the run continues from step {had} on this machine" in pc.said
    assert laptop.worker.step > had
    assert any(line.startswith("m0 has a newer model") for line in laptop.said)
    assert laptop.folder.kept


@both_kinds
def test_a_laptop_that_has_stayed_has_the_newer_model_at_a_lower_step(is_assigned: bool) -> None:
    world = trained_together(PC, LAPTOP, is_assigned=is_assigned)
    pc, laptop = world.computers
    pc.ctrl_c()
    world.pass_time(100)
    laptop.ctrl_c()
    assert laptop.folder.checkpoints[-1].step < pc.folder.checkpoints[-1].step
    pc.start()
    laptop.start()
    world.pass_time(15)
    assert (leads(pc), leads(laptop)) == (False, True)


def test_a_machine_that_returns_disturbs_nobody() -> None:
    world = trained_together(PC, PC, PC)
    world.computers[1].ctrl_c()
    world.pass_time(3)
    world.computers[1].start()
    world.pass_time(10)
    assert len(world.training()) == 3
    assert not world.counts["stopped by the machine"]


def test_assigned_machines_resume_from_their_own_checkpoints() -> None:
    world = trained_together(PC, PC, LAPTOP, is_assigned=True)
    world.least = 3
    for computer in world.computers:
        computer.power_cut()
    for computer in world.computers:
        computer.start()
        world.pass_time(6)
    assert all(map(leads, world.computers))
    assert len({each.own.run for each in world.training()}) == 1


@pytest.mark.parametrize("survivor", range(3))
def test_any_one_folder_continues_the_run_at_once_and_newcomers_join(survivor: int) -> None:
    world = World([PC] * 6, 3, is_assigned=True)
    for computer in world.computers[:3]:
        computer.start()
    world.pass_time(60)
    for computer in world.computers[:3]:
        computer.power_cut()
    resumed = world.computers[survivor]
    had = resumed.folder.checkpoints[-1].truth
    resumed.start()
    world.pass_time(START_S // 2)
    assert world.training() == [resumed]
    for number in {*range(3)} - {survivor}:
        world.computers[3 + number].start()
    world.pass_time(10)
    assert [each.worker.truth > had for each in world.training()] == [True] * 3
    assert {each.own.run for each in world.training()} == {resumed.own.run}


@pytest.mark.parametrize("least", [1, 3])
@pytest.mark.parametrize("pause_s", [0, 4, 9])
@pytest.mark.parametrize("order", [*permutations(range(3))], ids=str)
def test_the_newest_folder_wins_in_any_order(order: tuple[int], pause_s: int, least: int) -> None:
    world = trained_together(PC, PC, PC, is_assigned=True)
    world.least = least
    for computer in world.computers:
        computer.power_cut()
        world.pass_time(60)
    newest = world.computers[-1]
    had = newest.folder.checkpoints[-1].truth
    for number in order:
        world.computers[number].start()
        world.pass_time(pause_s)
    world.pass_time(30)
    assert [*map(leads, world.computers)] == [False, False, True]
    assert [each.worker.truth > had for each in world.training()] == [True] * 3


def test_a_folder_that_others_have_overtaken_keeps_its_model() -> None:
    world = trained_together(PC, PC, is_assigned=True)
    older, newer = world.computers
    older.power_cut()
    world.pass_time(30)
    newer.power_cut()
    had = newer.folder.checkpoints[-1]
    older.start()
    world.pass_time(90)
    newer.start()
    world.pass_time(10)
    assert newer.folder.kept == [had]
    assert newer.worker.truth > had.truth


@both_kinds
@pytest.mark.parametrize(("ended", "may_join"), [([0], True), ([1], True), ([0, 1], False)])
def test_a_script_that_ends_early_does_not_close_the_run(
    is_assigned: bool, ended: list[int], may_join: bool
) -> None:
    world = World([PC, PC, PC], 3, is_assigned)
    *first, newcomer = world.computers
    for computer in first:
        computer.start()
    world.pass_time(30)
    for number in ended:
        first[number].worker.state = "merging"
    world.pass_time(5)
    newcomer.start()
    world.pass_time(15)
    assert (newcomer in world.training()) == may_join
    assert newcomer.error.startswith("training has finished") != may_join


def test_assigned_machines_begin_together_and_name_a_missing_one() -> None:
    world = World([PC, PC, Hardware(load_s=3)], 3, is_assigned=True, least=3)
    first, second, late = world.computers
    first.start()
    second.start()
    world.pass_time(int(QUIET_S) + 2)
    assert first.said == ["waiting for worker 2, which no machine has started yet"]
    late.start()
    world.pass_time(3)
    assert not world.training()
    world.pass_time(5)
    assert [each.worker.start.follows for each in world.training()] == [""] * 3


def test_a_missing_machine_is_not_awaited_for_ever() -> None:
    world = World([PC, PC], 2, is_assigned=True, least=2)
    world.computers[0].start()
    world.pass_time(START_S + 6)
    assert world.training()


def test_the_one_who_invites_may_wait_for_friends() -> None:
    world = World([PC, PC], 2, wait_for=1)
    first, friend = world.computers
    first.start()
    world.pass_time(10 * START_S)
    assert first.said == ["training begins when 1 other machine has joined"]
    assert not world.training()
    friend.start()
    world.pass_time(10)
    assert len(world.training()) == 2


@pytest.mark.parametrize(
    ("before", "error"),
    [
        ("finish", "this run has ended, and m0 and m1 received the merged model"),
        ("nothing", "this run is full: all places for other machines are taken"),
        ("stop", "no machine of this run trains at the moment"),
    ],
)
def test_a_newcomer_is_told_why_it_cannot_take_part(before: str, error: str) -> None:
    world = World([PC, PC, PC], 2)
    first, second, newcomer = world.computers
    first.start()
    second.start()
    world.pass_time(20)
    if before == "finish":
        first.finish()
    elif before == "stop":
        first.ctrl_c()
        second.ctrl_c()
    newcomer.start()
    world.pass_time(20)
    assert newcomer.machine is None
    assert newcomer.error.startswith(error)


def test_a_removed_machine_stops() -> None:
    world = trained_together(PC, PC)
    first, friend = world.computers
    first.own.removed = [friend.own.id]
    with pytest.raises(RuntimeFault, match="has removed this machine"):
        world.pass_time(3)
    assert friend.worker is None


def test_the_results_of_a_machine_that_is_lost_are_not_awaited_for_ever() -> None:
    world = trained_together(PC, PC)
    first, second = world.computers
    first.finish()
    second.power_cut()
    world.pass_time(int(RESULTS_S) - 1)
    assert first.said[-1] == "waiting for the results of m1"
    world.pass_time(2)
    assert first.machine is None


def test_a_machine_is_heard_although_its_folder_is_older_than_its_last_status() -> None:
    """As after a loss of power. No clock decides which description is the newer one."""
    world = trained_together(PC, PC)
    first, second = world.computers
    old = replace(second.folder.machines[0])
    world.pass_time(100)
    second.power_cut()
    second.folder.machines[0] = old
    world.pass_time(20)
    second.start()
    world.pass_time(2)
    assert [each.name for each in first.machine.roster.present] == ["m1"]
