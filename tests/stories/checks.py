"""What has to hold in every story, and how a story that fails is shortened."""

import traceback
from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations
from typing import NamedTuple

import numpy as np

from decent.worker.context import SiteLimits
from decent.worker.parts.positions import SLACK_STEPS
from tests.stories.bounds import Bounds, bounds_of
from tests.stories.story import FOREVER, Story
from tests.stories.world import CALM, LOSSY, REUNION_S, SPARE_STEPS, Life, World

FEW = 2.0
"""steps that may always be lost"""
ROUGH, ROUGH_SHARE = 0.04, 0.25
"""by how much all training, and that of one worker, may miss the ideal: speeds are estimates"""
MOST_LOST = 0.2
"""the share of the training that late news may cost, however many faults there are"""
CODE_ERROR = 0.02
"""the share of all training that rounding may add to a worker's direction"""
MOST_SOUGHT = 6
"""dead members that a worker looks for at a time: four, and two that its launcher has named"""
SHORT_S = 300.0
"""An outage is short if it ends within this time."""
UNDER_WAY = 6
"""chunks of a merge that a death may cost"""
MOST_EDGES = 7
"""vectors z of a gossiping worker"""


class Outcome(NamedTuple):
    """What has not held in a story. Each text begins with the rule and a colon.

    `accepted` is the least share of its due training with which a final model would have passed.
    """

    problems: list[str]
    accepted: float | None = None


def judge(story: Story) -> Outcome:
    """Play a story, and check it."""
    try:
        world = World(story).play(_latest_end_s(story))
    except Exception:
        return Outcome([f"crash: {traceback.format_exc(-3)}"])
    bounds = bounds_of(world, _settle_s(world))
    problems = [*_training_stays(world, bounds), *_results_hold_training(world, bounds)]
    for each in _all_end, _one_model, _truth, _bounds, _costs:
        problems += each(world)
    shares = defaultdict[bytes, float](float)  # a model has to pass for each worker that has it
    for life, due in bounds.items():
        assert life.result is not None
        share = _least(world, due) / max(1e-9, min(due.high[-1], world.planned))
        shares[life.result.tobytes()] = max(shares[life.result.tobytes()], min(1.0, share))
    return Outcome(problems, min(shares.values(), default=None))


def check(story: Story) -> list[str]:
    """Play a story, and return what has not held."""
    return judge(story).problems


def shorten(story: Story, problems: list[str]) -> tuple[Story, list[str]]:
    """Leave out events and features for as long as the story breaks the same rule."""
    rule = problems[0].partition(":")[0]
    for simpler in story.simpler():
        if same := [each for each in check(simpler) if each.startswith(rule)]:
            return shorten(simpler, same)
    return story, problems


def _latest_end_s(story: Story) -> float:
    """Return a time by which all have ended. It follows from the links, and not from the past."""
    step_s = story.step_s * story.slowness(-1)
    if story.divided and story.events:  # one machine may have to take whole batches
        step_s = step_s * story.workers + story.spare * SPARE_STEPS * story.step_s
    if story.private and story.lossy:  # all sites wait for a lost word until the next heartbeat
        words = story.workers * (story.workers - 1)
        step_s += CALM["beat_s"] * (1 - (1 - LOSSY["loss"]) ** words)
    resumes = sum(each.kind == "resume" for each in story.events)
    faults_s = sum(each.for_s + each.offline_s for each in story.events if each.for_s < FOREVER)
    transfers_s = (2 + len(story.events)) * (REUNION_S + 100 * story.bit_s * (1 + story.lossy))
    if story.private and story.events:
        faults_s += SiteLimits().missing_s  # for a site that has ended without the others
    return (1.2 + resumes) * story.steps * step_s + faults_s + transfers_s


def _settle_s(world: World) -> float:
    """Return the time in which workers find each other, and a model crosses their link."""
    limits = world.limits
    return limits.dead_s + 2 * limits.beat_s + 2 * world.mixing_s + 16 * world.story.bit_s


def _slack(world: World) -> float:
    """Return the steps by which all training may miss the ideal, because news take time."""
    story = world.story
    unnoticed_s = 1.5 * world.limits.silent_s + world.limits.beat_s
    lost_s = 0.0
    noticed_s = 0.0
    takes_lead_away = False
    for at_s, event in world.happened:
        is_link = event.kind in ("split", "cut", "one-way")
        is_healed = is_link and at_s + event.for_s < world.merge_s and not story.divided
        takes_lead_away |= not (is_healed or event.kind == "join")
        if at_s > world.merge_s or (is_link and story.method != "all" and not story.divided):
            continue
        # The others count on a worker until they miss it, and on a model that lacks a few steps.
        until_s = max(noticed_s, at_s + min(event.for_s + event.offline_s, unnoticed_s))
        lost_s += (until_s - max(at_s, noticed_s) + story.step_s * (not is_link)) / 2
        noticed_s = until_s
    lost_s = min(lost_s, MOST_LOST * story.steps * story.step_s)
    if takes_lead_away:  # a slow worker's model lacks what is on its way to it
        paces = [1 / story.slowness(me) for me in range(story.workers)]
        lead = 0.5 if story.divided else np.average(paces, weights=paces) - paces[-1]
        lost_s += lead * world.mixing_s
    late_steps = story.slowness(-1) - 1 + story.spare * SPARE_STEPS
    if story.divided and late_steps:
        # A slow worker lags with an equal part until it is timed, and never makes up for that. On a
        # resume it does so twice: from its earlier checkpoint, and when it has caught up.
        starts = 1 + 2 * sum(event.kind == "resume" for _, event in world.happened)
        lost_s += starts * (late_steps + SLACK_STEPS * story.spare) * story.step_s / story.workers
    return FEW + lost_s / story.step_s * world.planned / story.steps


def _slack_of_share(world: World) -> float:
    """Return the same for one worker's steps, of which the latest have not reached the others."""
    story = world.story
    on_their_way = 1 + world.mixing_s / story.step_s + story.workers * (story.method == "pairs")
    blurred = CODE_ERROR * world.planned
    return (_slack(world) + on_their_way * min(2, len(world.happened))) / 2 + blurred


def _least(world: World, bounds: Bounds) -> float:
    """Return the least training that a result has to hold."""
    story = world.story
    low = bounds.low[-1]
    if story.divided and not _has_warned(world):  # the others take the samples of any that is lost
        low = max(low, world.planned)
    return max(0.0, (1 - ROUGH) * low - _slack(world))


def _has_warned(world: World) -> bool:
    return any(vars(each.worker.context.stats).get("lost_steps") for each in world.lives)


def _has_followed_in_vain(world: World, life: Life) -> bool:
    """Return whether a slow worker has kept up with a peer that could not hear it, and names it."""
    unreached = vars(life.worker.context.stats).get("unreached", [])
    return world.story.slowness(life.worker.me) > 1 and any(
        event.kind == "one-way" and event.workers[1] in unreached for _, event in world.happened
    )


def _training_stays(world: World, bounds: dict[Life, Bounds]) -> Iterator[str]:
    story = world.story
    few = FEW + 1 + (world.limits.silent_s + world.mixing_s) / story.step_s
    few += max((each.fall for each in bounds.values()), default=0.0)
    for life in world.lives:
        if life.fall > few:
            yield f"undone: the model of {_name(life)} went back by {life.fall:.0f} steps"
        if life.ahead > FEW + 1 + 0.03 * life.peak + world.mixing_s / story.step_s:
            yield f"twice: the model of {_name(life)} was {life.ahead:.0f} steps ahead of the run"


def _results_hold_training(world: World, bounds: dict[Life, Bounds]) -> Iterator[str]:
    slack = _slack(world)
    for life, each in bounds.items():
        name = _name(life)
        total = life.held[-1]
        least = _least(world, each)
        most = (1 + ROUGH) * each.high[-1] + slack
        if total < least:
            yield f"harm: {name} ends with {total:.1f} steps, and at least {least:.1f} are due"
        if total > most:
            yield f"twice: {name} ends with {total:.1f} steps, and at most {most:.1f} are due"
        is_short = each.made < world.story.steps - FEW - 2 * slack
        if is_short and not (_has_warned(world) or _has_followed_in_vain(world, life)):
            yield f"skipped: only {each.made} steps were made for {name}, and nobody says so"
        low = (1 - ROUGH_SHARE) * each.low - _slack_of_share(world)
        high = (1 + ROUGH_SHARE) * each.high + _slack_of_share(world)
        for k in np.flatnonzero(((life.held < low) | (life.held > high))[:-1])[:1]:
            due = f"{low[k]:.1f} to {high[k]:.1f} are due"
            yield f"share: {name} ends with {life.held[k]:.1f} steps of worker {k}, and {due}"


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
    is_whole = all(len(groups) <= 1 for _, groups in world.groups)  # two workers have one link
    is_harmless = all(each.kind in ("cut", "join") for _, each in world.happened)
    if _has_warned(world) and is_whole and is_harmless:
        yield "alarm: training is said to be lost"
    if not world.happened and not world.story.past:
        for life in world.lives:
            if life.trace or (unreached(life) and not world.story.lossy):  # a last word may be lost
                yield f"alarm: {_name(life)} reports {life.trace or unreached(life)}"


def _bounds(world: World) -> Iterator[str]:
    for life in world.lives:
        if life.edges > MOST_EDGES:
            yield f"memory: {_name(life)} had {life.edges} vectors z"
        if life.peers > world.story.workers + len(world.story.events) + MOST_SOUGHT:
            yield f"messages: {_name(life)} had {life.peers} peers"


def _costs(world: World) -> Iterator[str]:
    events = [each for _, each in world.happened]
    if len(events) == 1 and events[0].kind not in ("kill", "restart", "join", "resume"):
        is_short = events[0].for_s < SHORT_S and len(events[0].workers) == 1
        for life in world.lives:
            if is_short and life.new_edges and not world.story.past:
                yield f"outage: {_name(life)} had to build {life.new_edges} edges again"
    if all(each.kind in ("kill", "restart") for each in events):
        for me, given in world.links.partials.items():
            # What it gives between a death and the news of it was neither finished nor under way.
            chunks = [
                chunk
                for (dead, chunk), given_s in given.items()
                if not any(
                    at_s < given_s < at_s + world.limits.dead_s and event.workers[0] not in dead
                    for at_s, event in world.happened
                )
            ]
            again = len(chunks) - len({*chunks})
            if again > UNDER_WAY * len(events):
                yield f"merge: worker {me} gave {again} of its 16 chunks again"


def _name(life: Life) -> str:
    epoch = life.worker.context.epoch
    return f"worker {life.worker.me}" + (f" (restart {epoch})" if epoch else "")
