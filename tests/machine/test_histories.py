"""Generated histories of stops, power cuts, sleeps, restarts, partitions, late joins and wrong
clocks. `EXAMPLES=10000 pytest -s tests/machine/test_histories.py` tries more of them.

`World` checks all the time that a model is given up only for one with as much training, that a copy
is kept, and that a machine which waits says so. The end of each history is checked here. A history
follows from its seed; Hypothesis would take longer to draw it than it takes to run.
"""

import os
from collections import Counter
from random import Random

from hypothesis import settings

from machine.world import Computer, Hardware, World

HISTORIES = int(os.environ.get("EXAMPLES", 12 * settings.default.max_examples))
EVENTS = [*3 * ["start"], "ctrl_c", "power_cut", "sleep", "wake", "restart", "cut_off", "reconnect"]
PAUSES_S = 0, 1, 2, 4, 7, 15, 30
ONCE_BROKEN = 811, 3299, 3745, 4783, 5152, 5449, 7024, 7218, 8509
"""seeds beyond the default ones that have found a fault"""
SETTLE_S = 180
REPEAT_S = 20
"""after which owners repeat a command that has ended with an error"""


def draw_world(random: Random) -> World:
    """Draw a run of two to four computers, which may be one more than it has places."""
    computers = [
        Hardware(
            steps_per_s=random.choice([10, 10, 8, 1]),
            load_s=random.choice([1, 3, 12]),
            delay_s=random.choice([0, 1, 2]),
            clock_rate=random.choice([1.0, 1.0, 0.7, 1.5]),
            clock_sleeps=random.choice([False, True]),
        )
        for _ in range(random.choice([2, 3, 3, 4]))
    ]
    places = max(2, len(computers) - random.choice([0, 0, 0, 1]))
    if random.random() < 0.4:
        return World(computers, places, is_assigned=True, least=random.choice([1, places]))
    return World(computers, places, wait_for=random.choice([0, 1]))


def happen(what: str, computer: Computer) -> None:
    if what == "restart":
        computer.ctrl_c()
        computer.start()
    elif what == "cut_off":
        computer.network = 1
    elif what == "reconnect":
        computer.network = 0
    else:
        getattr(computer, what)()


def has_settled(world: World) -> bool:
    """Return whether every place trains, in one generation, and nothing else runs."""
    training = world.training()
    running = [each for each in world.computers if each.machine is not None]
    places = {each.holds for each in training}
    runs = {each.own.run for each in training}
    return len(training) == len(running) == len(places) == world.places and len(runs) == 1


def settle(world: World) -> None:
    """Mend everything, and let owners repeat their commands until all machines train."""
    for computer in world.computers:
        computer.network = 0
    for computer in world.computers:
        computer.wake()
    settled_s = 0
    for second in range(SETTLE_S):
        for computer in world.computers:
            if second % REPEAT_S == computer.number:
                computer.start()
        world.pass_time(1)
        settled_s = settled_s + 1 if has_settled(world) else 0
        if settled_s > 3:
            return
    states = [(each.machine and each.machine.stage, each.error) for each in world.computers]
    raise AssertionError(f"the machines do not come together: {states}")


def merge(world: World, cut_off_s: int) -> None:
    """End the run, while one computer moves to another network, and check what each has then."""
    merged = world.training()
    merged[0].finish()
    merged[-1].network = 1
    world.pass_time(cut_off_s)
    merged[-1].network = 0
    world.pass_time(8)
    assert len({each.model for each in merged}) == 1
    assert [each.machine for each in merged] == [None] * len(merged), "a command has not ended"
    assert all(each.results == {*range(world.places)} for each in merged), "a result is missing"


def play(seed: int) -> World:
    random = Random(seed)
    world = draw_world(random)
    together_s = random.choice([25, 25, 10, 0])
    for computer in world.computers[: 3 if together_s else 0]:  # a fourth comes later
        computer.start()
    world.pass_time(together_s)
    for _ in range(random.randint(4, 12)):
        happen(random.choice(EVENTS), random.choice(world.computers))
        world.pass_time(random.choice(PAUSES_S))
    settle(world)
    merge(world, cut_off_s=random.choice([0, 2, 6, 20]))
    return world


def test_no_history_breaks_an_invariant() -> None:
    seen: Counter[str] = Counter()
    for seed in sorted({*range(HISTORIES), *ONCE_BROKEN}):
        try:
            seen.update(play(seed).counts.keys())
        except Exception as error:
            error.add_note(f"in the history play({seed})")
            raise
    print(f"of {HISTORIES} histories, so many have:", dict(seen))
    assert seen["models replaced"] > HISTORIES / 2
    assert seen["stopped by the machine"] > HISTORIES / 5
    assert seen["SetAside"] > 0
