"""Every rule of `checks` holds in the first drawn stories, and in those that once ended wrong."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decent.worker.peers.membership import Membership
from decent.worker.wire.messages import Hello
from tests.stories.checks import check, shorten
from tests.stories.story import METHODS, Event, Story, draw
from tests.stories.world import STEP, World

PAIR = Story(0, "gossip", 2, "fast", steps=100, step_s=2.0)
FOUR = replace(PAIR, workers=4, steps=70)
SLOW = Story(0, "gossip", 4, "slow", steps=25, step_s=30.0)
SLEEP = Event("sleep", (1,), 10, 160)

NAMED = {
    **{f"sleeper, {each}": replace(PAIR, method=each, events=(SLEEP,)) for each in METHODS},
    "sleeper without a network": replace(
        PAIR, method="all", events=(replace(SLEEP, offline_s=22),)
    ),
    "sleeper at the end": replace(PAIR, events=(Event("sleep", (1,), 10, 187),)),
    "frozen process": replace(PAIR, events=(replace(SLEEP, kind="freeze"),)),
    "outage after forty losses": replace(PAIR, past=40, events=(Event("split", (1,), 110, 20),)),
    "two and two": replace(FOUR, method="all", events=(Event("split", (2, 3), 10, 100),)),
    "three groups": replace(
        FOUR,
        method="all",
        workers=6,
        steps=57,
        events=(Event("split", (1, 3, 5), 12, 36), Event("split", (0,), 28, 67)),
    ),
    "split to the end": replace(FOUR, events=(Event("split", (2, 3), 10),)),
    "broken link": replace(FOUR, method="all", events=(Event("cut", (0, 1), 10),)),
    "ring with two broken links": replace(
        FOUR, method="pairs", events=(Event("cut", (2, 3), 13), Event("cut", (0, 1), 17))
    ),
    "one-way link": replace(FOUR, workers=8, steps=45, events=(Event("one-way", (0, 1), 10),)),
    "short outage": replace(SLOW, events=(Event("split", (0,), 300, 45),)),
    "death in the merge": replace(SLOW, events=(Event("kill", (2,), 220, in_merge=True),)),
    "late death in the merge": replace(SLOW, events=(Event("kill", (2,), 260, in_merge=True),)),
    "death after the result": replace(
        FOUR, seed=603, steps=151, step_s=1.0, events=(Event("kill", (1,), 0.889, in_merge=True),)
    ),
    "return in the merge": replace(SLOW, events=(Event("sleep", (2,), 200, 60, in_merge=True),)),
    "split in the merge": replace(SLOW, events=(Event("split", (2, 3), 100, 70, in_merge=True),)),
    **{
        f"{each.kind} in factors": replace(SLOW, seed=1, steps=75, step_s=10.0, events=(each,))
        for each in (
            Event("sleep", (1,), 100, 200),
            Event("split", (2, 3), 100, 200),
            Event("restart", (1,), 100, 20),
        )
    },
    "slow download": replace(SLOW, method="local-sgd", events=(Event("restart", (1,), 100, 20),)),
}


def assert_holds(story: Story) -> None:
    if problems := check(story):
        shortened, problems = shorten(story, problems)
        pytest.fail("\n".join([str(shortened), *problems]), pytrace=False)


@pytest.mark.parametrize("name", NAMED)
def test_a_named_story(name: str) -> None:
    assert_holds(NAMED[name])


@pytest.mark.parametrize("kind", ["sleep", "split", "restart"])
def test_the_stories_in_factors_send_factors(kind: str) -> None:
    workers = World(NAMED[f"{kind} in factors"]).play(700).cluster.workers
    for me in 0, 2, 3:  # a worker that has restarted sends signs until its edges have settled
        assert workers[me].context.stats.factored_values > 2 * workers[me].slots.values


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_worker_on_a_flapping_link_makes_its_steps(seed: int) -> None:
    flaps = tuple(Event("split", (1,), at_s, 17) for at_s in range(5, 160, 20))
    story = replace(PAIR, seed=seed, divided=True, quick_beats=True, events=flaps)
    results = [each.result for each in World(story).play(1500).lives if each.result is not None]
    assert min(float(each.mean()) for each in results) >= 80 * STEP


def test_an_old_split_is_found_in_the_last_seconds() -> None:
    """Each side has lost twenty machines since, so it rarely looks for the other."""
    lost = range(2, 42)
    churn = [Event("join", (k,), 150 + 5 * k) for k in lost]
    churn += [Event("kill", (k,), 154 + 5 * k) for k in lost]
    story = replace(PAIR, steps=200, events=(Event("split", (1, *lost[::2]), 10, 382), *churn))
    merges = World(story).play(1000).cluster.merges
    assert merges[0].among == merges[1].among == (0, 1)


def test_a_member_that_is_behind_neither_restarts_the_merge_nor_closes_it_early() -> None:
    """Worker 0 wakes just before the end, and is the root. Worker 2 returns during the merge."""
    events = Event("sleep", (0,), 100, 600), Event("sleep", (2,), 300, 60, in_merge=True)
    world = World(replace(SLOW, events=events)).play(3000)
    merges = world.cluster.merges.values()
    assert {each.among for each in merges} == {(0, 1, 3)}
    assert len({each.result.tobytes() for each in merges}) == 1


def test_news_of_an_old_restart_leave_nobody_out_of_the_merge(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Worker 2 has read of the restart in the list, but is greeted only when it merges."""
    on_hello = Membership.on_hello

    def greet_late(self: Membership, hello: Hello) -> None:
        if self.reductions or (hello.src, hello.epoch, hello.dst) != (3, 1, 2):
            on_hello(self, hello)

    monkeypatch.setattr(Membership, "on_hello", greet_late)
    story = replace(FOUR, workers=6, steps=30, events=(Event("restart", (3,), 50, 2),))
    merges = World(story).play(600).cluster.merges.values()
    assert {(each.among, each.revision) for each in merges} == {((0, 1, 2, 3, 4, 5), 0)}


ONCE_WRONG = 1100, 3042, 3071, 3136, 4913, 5668, 6394, 6554, 6718, 6853, 6933


@pytest.mark.parametrize("seed", [*range(40), *ONCE_WRONG])
def test_a_drawn_story(seed: int) -> None:
    assert_holds(draw(seed))
