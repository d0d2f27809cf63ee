"""Every rule of `checks` holds in the first drawn stories, and in those that once ended wrong."""

from dataclasses import replace
from functools import partial
from typing import Literal

import pytest

from decent.observe.terminal.account import account_for, warn_of_losses
from decent.runtime.communicator.connections import ConnectionEvent
from decent.runtime.shared.endpoints import NOT_STARTED
from decent.worker.peers.membership import Membership
from decent.worker.wire.messages import Hello
from tests.stories import learning
from tests.stories.checks import check, judge, shorten
from tests.stories.once_wrong import ONCE_WRONG
from tests.stories.story import METHODS, Event, Story, draw
from tests.stories.world import STEP, World

PAIR = Story(0, "gossip", 2, "fast", steps=100, step_s=2.0)
FOUR = replace(PAIR, workers=4, steps=70)
SLOW = Story(0, "gossip", 4, "slow", steps=25, step_s=30.0)
SLEEP = Event("sleep", (1,), 10, 160)

NAMED = {
    **{f"sleeper, {each}": replace(PAIR, method=each, events=(SLEEP,)) for each in METHODS},
    **{
        f"{name}, {method}": replace(story, method=method, events=(Event("split", side, 10, 110),))
        for name, story, side in (
            ("a fast machine is cut off", replace(FOUR, faster=1.3), (0,)),
            ("a slow machine is cut off", replace(PAIR, steps=70, slower=2.0), (1,)),
        )
        for method in METHODS
    },
    **{
        f"three pause while one is cut off, {method}": replace(
            FOUR,
            method=method,
            events=(
                Event("split", (0,), 10, 110),
                *(Event("freeze", (k,), 30, 30) for k in (1, 2, 3)),
            ),
        )
        for method in ("gossip", "all", "local-sgd")
    },
    **{
        f"a spare has slept, {method}": replace(
            PAIR,
            method=method,
            steps=70,
            divided=True,
            spare=True,
            events=(Event("sleep", (1,), 50, 20), Event("kill", (0,), 130)),
        )
        for method in ("gossip", "all", "local-sgd")
    },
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


def test_a_restart_at_most_doubles_a_slow_merge() -> None:
    calm = replace(SLOW, seed=31, steps=80, step_s=10.0)
    merges_s = []
    for story in calm, replace(calm, events=(Event("restart", (1,), 200, 20),)):
        world = World(story).play(12000)
        ends_s = [each.result_s for each in world.lives if each.result is not None]
        merges_s.append(max(ends_s) - world.merge_s)
    assert merges_s[1] < 2 * merges_s[0]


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
        if self.events.reductions or (hello.src, hello.epoch, hello.dst) != (3, 1, 2):
            on_hello(self, hello)

    monkeypatch.setattr(Membership, "on_hello", greet_late)
    story = replace(FOUR, workers=6, steps=30, events=(Event("restart", (3,), 50, 2),))
    merges = World(story).play(600).cluster.merges.values()
    assert {(each.among, each.revision) for each in merges} == {((0, 1, 2, 3, 4, 5), 0)}


@pytest.mark.parametrize("method", ["gossip", "all", "local-sgd"])
def test_the_last_model_says_what_it_lacks(method: str) -> None:
    """The sleeper hears of the run's step, but its peer dies before the model has come."""
    events = Event("freeze", (1,), 20, 80), Event("kill", (0,), 99)
    life = World(replace(PAIR, method=method, events=events)).play(600).lives[1]
    assert life.worker.context.stats.lost_steps == pytest.approx(100 - life.held[-1], abs=5)
    assert life.worker.context.stats.lost_steps > 20
    account = account_for([{"id": 1, "stats": life.worker.context.stats.as_dict()}], [1])
    assert "the model lacks about" in " ".join(warn_of_losses(account, 100, method))


@pytest.mark.parametrize("method", ["gossip", "all"])
def test_a_silent_peer_stops_counting_before_it_is_dead(method: str) -> None:
    story = replace(PAIR, method=method, steps=60, step_s=0.5, divided=True, quick_beats=True)
    world = World(replace(story, events=(Event("kill", (1,), 5),))).play(200)
    assert world.lives[0].held[-1] > 55


@pytest.mark.parametrize("method", ["gossip", "all", "local-sgd"])
@pytest.mark.parametrize("cut_off", [0, 2])
def test_no_step_is_skipped_while_sides_plan_their_parts(method: str, cut_off: int) -> None:
    """Each outage is just long enough for both sides to take over the other's samples."""
    flaps = tuple(Event("split", (cut_off,), at_s, 7) for at_s in range(5, 80, 12))
    story = replace(PAIR, method=method, workers=3, steps=50, divided=True, quick_beats=True)
    world = World(replace(story, events=flaps)).play(600)
    assert {each.number for each in world.log if each.kind == "step"} == {*range(50)}
    assert min(life.held[-1] for life in world.lives) > 43


@pytest.mark.parametrize("seed", range(5))
def test_a_newcomers_first_half_is_not_sent_twice(seed: int) -> None:
    join = Event("join", (2,), 10 + seed / 7)
    world = World(replace(PAIR, seed=seed, step_s=1.0, quick_beats=True, events=(join,))).play(35)
    assert world.cluster.workers[2].context.stats.completed
    assert [life.worker.context.stats.repeated for life in world.lives] == [0, 0, 0]


@pytest.mark.parametrize("method", ["all", "local-sgd", "pairs"])  # which have no list of members
def test_a_pair_that_resumes_meets_although_each_was_given_up_as_not_started(method: str) -> None:
    story = replace(PAIR, method=method, steps=40, checkpoints=True)
    world = World(replace(story, events=(Event("resume", (), 30),)))

    def tell(what: Literal["gone", "started"]) -> None:
        for me, worker in world.cluster.workers.items():
            ConnectionEvent(1 - me, what, NOT_STARTED).deliver_to(worker)

    world.cluster.at(30.001, partial(tell, "gone"))
    world.cluster.at(33, partial(tell, "started"))
    world.play(600)
    assert len(world.lives) == 4
    assert [each.among for each in world.cluster.merges.values()] == [(0, 1), (0, 1)]


def test_the_checks_accept_only_models_with_most_of_the_training() -> None:
    for name in "sleeper, gossip", "sleeper, all", "a fast machine is cut off, gossip":
        assert (judge(NAMED[name]).accepted or 0) > 0.85


@pytest.mark.long
def test_a_real_network_is_better_if_three_slower_machines_count() -> None:
    story, cut_off = learning.SPLITS["one of four, 1.25 times faster"]
    calm, split = (learning.best_loss(story, cut_off, for_s) for for_s in (0, 260))
    assert split < 1.02 * calm


@pytest.mark.parametrize("story", ONCE_WRONG, ids=lambda story: story.seed)
def test_a_story_that_once_ended_wrong(story: Story) -> None:
    assert_holds(story)


@pytest.mark.parametrize("seed", range(24))
def test_a_drawn_story(seed: int) -> None:
    assert_holds(draw(seed))
