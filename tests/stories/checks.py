"""What has to hold in every story, and how a story that fails is shortened."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from itertools import combinations

from tests.stories.story import BITS_PER_S, FOREVER, Story
from tests.stories.world import REUNION_S, STEP, Life, World

FEW = 3
"""steps that may always be lost"""
MOST_SOUGHT = 6
"""dead members that a worker looks for at a time: four, and two that its launcher has named"""
SHORT_S = 300.0
"""An outage is short if it ends within this time."""
UNDER_WAY = 6
"""chunks of a merge that a death may cost"""
MOST_EDGES = 7
"""vectors z of a gossiping worker"""


def check(story: Story) -> list[str]:
    """Play a story, and return what has not held. Each text begins with the rule and a colon."""
    try:
        world = World(story).play(_latest_end_s(story))
    except Exception:
        return [f"crash: {traceback.format_exc(-3)}"]
    checks = _training_stays, _all_end, _one_model, _truth, _bounds, _costs
    return [problem for each in checks for problem in each(world)]


def shorten(story: Story, problems: list[str]) -> tuple[Story, list[str]]:
    """Leave out events and features for as long as the story breaks the same rule."""
    rule = problems[0].partition(":")[0]
    for simpler in story.simpler():
        if same := [each for each in check(simpler) if each.startswith(rule)]:
            return shorten(simpler, same)
    return story, problems


def _bit_s(story: Story) -> float:
    """Return the time in which an uplink carries one bit for each parameter."""
    return 1 / (BITS_PER_S[story.link] or 100)


def _mixing_s(story: Story) -> float:
    """Return the time in which a worker's changes reach its neighbours."""
    peers = story.workers - 1
    bits = {"gossip": min(peers, 4), "all": 2 * peers, "pairs": 32 * min(peers, 4)}
    interval_s = 8 * story.step_s if story.method in ("local-sgd", "diloco") else 0.0
    return interval_s + bits.get(story.method, 32) * _bit_s(story)


def _latest_end_s(story: Story) -> float:
    """Return a time by which all have ended. It follows from the links, and not from the past."""
    training_s = story.steps * story.step_s * story.slower
    if story.divided and story.events:  # one machine may have to take whole batches
        training_s *= story.workers
    faults_s = sum(each.for_s + each.offline_s for each in story.events if each.for_s < FOREVER)
    transfers_s = (2 + len(story.events)) * (REUNION_S + 100 * _bit_s(story))
    return 1.2 * training_s + faults_s + transfers_s


def _training_stays(world: World) -> Iterator[str]:
    story = world.story
    few = FEW + (world.limits.silent_s + _mixing_s(story)) / story.step_s
    # Groups that have made nearly as many steps are averaged, which costs a part of the difference.
    apart_s = sum(each.for_s for _, each in world.happened if each.for_s < FOREVER)
    few += 0.05 * apart_s / story.step_s
    results = [life for life in world.lives if life.result is not None]
    for life in world.lives:
        if life.fall > few:
            yield f"undone: the model of {_name(life)} went back by {life.fall:.0f} steps"
        if life.ahead > FEW + 0.03 * life.peak + _mixing_s(story) / story.step_s:
            yield f"twice: the model of {_name(life)} was {life.ahead:.0f} steps ahead of the run"
    pace = (1 + 1 / story.slower) / 2 if not story.divided else 1.0
    faults = len(world.happened) + bool(story.past)
    # Until a loss is noticed, the default still gives the absent worker its weight.
    lost = few + faults * (few + world.limits.dead_s / story.step_s)
    for life in results:
        held = float(life.result.mean(dtype=float)) / STEP
        if not life.was_away and held < 0.97 * pace * life.trained - lost:
            yield f"harm: {_name(life)} made {life.trained:.0f} steps, and ends with {held:.0f}"


def _all_end(world: World) -> Iterator[str]:
    cluster = world.cluster
    if cluster.alive:
        yield f"progress: workers {cluster.alive} have not ended after {cluster.now_s:.0f} s"
    for life in world.lives:
        if life.missed:
            at_s, other = life.missed
            yield f"reunion: {_name(life)} still took worker {other} for dead at {at_s:.0f} s"
        peers = [
            other
            for other in world.lives
            if other is not life
            and (other.result is not None or other.error)
            and not other.worker.joining
            and _had_path(world, life, other, min(life.ended_s, other.result_s, other.ended_s))
        ]
        if life.error and peers:
            yield f"death: {_name(life)} ended next to {_name(peers[0])}: {life.error}"


def _had_path(world: World, first: Life, second: Life, at_s: float) -> bool:
    return world.had_path(first.worker.me, second.worker.me, at_s)


def _ending_apart(world: World) -> Iterator[tuple[Life, Life]]:
    ended = [life for life in world.lives if life.result is not None and life.ended_s < FOREVER]
    for first, second in combinations(ended, 2):
        if not first.error and not second.error and (first.result != second.result).any():
            yield first, second


def _one_model(world: World) -> Iterator[str]:
    for first, second in _ending_apart(world):
        if _had_path(world, first, second, min(first.result_s, second.result_s)):
            yield f"one model: {_name(first)} and {_name(second)} end with different ones"
            return


def _truth(world: World) -> Iterator[str]:
    def unreached(life: Life) -> list[int]:
        return vars(life.worker.context.stats).get("unreached", [])

    apart = {id(life): life for pair in _ending_apart(world) for life in pair}
    if silent := [life for life in apart.values() if not unreached(life)]:
        yield f"truth: {_name(silent[0])} does not say that there may be a second model"
    if not world.happened and not world.story.past:
        for life in world.lives:
            if life.trace or unreached(life):
                yield f"alarm: {_name(life)} reports {life.trace or unreached(life)}"


def _bounds(world: World) -> Iterator[str]:
    for life in world.lives:
        if life.edges > MOST_EDGES:
            yield f"memory: {_name(life)} had {life.edges} vectors z"
        if life.peers > world.story.workers + len(world.story.events) + MOST_SOUGHT:
            yield f"messages: {_name(life)} had {life.peers} peers"


def _costs(world: World) -> Iterator[str]:
    events = [each for _, each in world.happened]
    if len(events) == 1 and events[0].kind not in ("kill", "restart", "join"):
        is_short = events[0].for_s < SHORT_S and len(events[0].workers) == 1
        for life in world.lives:
            if is_short and life.new_edges and not world.story.past:
                yield f"outage: {_name(life)} had to build {life.new_edges} edges again"
    if all(each.kind in ("kill", "restart") for each in events):
        for me, given in world.links.partials.items():
            again = len(given) - len({chunk for _, chunk in given})
            if again > UNDER_WAY * len(events):
                yield f"merge: worker {me} gave {again} of its 16 chunks again"


def _name(life: Life) -> str:
    epoch = life.worker.context.epoch
    return f"worker {life.worker.me}" + (f" (restart {epoch})" if epoch else "")
