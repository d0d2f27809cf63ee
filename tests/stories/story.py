"""Draws a story from a seed: a run, its links, and what happens to its machines."""

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, get_args

Kind = Literal[
    "sleep", "freeze", "split", "flap", "cut", "one-way", "kill", "restart", "join", "resume"
]
"""A sleeping machine loses its messages, and a frozen process reads them later. A link that flaps
is down for most of each period. All machines resume together from their checkpoints."""
METHODS = {"gossip": 8, "all": 6, "local-sgd": 3, "diloco": 1, "pairs": 2}
WORKERS = {2: 22, 3: 24, 4: 24, 5: 10, 6: 10, 8: 4, 12: 1, 16: 0.5, 32: 0.3}
LINKS = {"fast": 7, "home": 2, "slow": 1}
"""each with its frequency"""
BITS_PER_S = {"fast": None, "home": 0.5, "slow": 0.02}
"""of an uplink, for each parameter. The last is a billion parameters at 20 Mbit/s"""
FEATURES = "divided", "decays", "checkpoints", "quick_beats", "lossy", "spare", "private"
FOREVER = 1e9
DOWN = 0.8
"""the share of its time in which a flapping link is down"""
PAST_S = 2.0
"""between two of the machines that came and were lost before the story begins"""


@dataclass(frozen=True)
class Event:
    """A fault of some `workers`. If it is `in_merge`, its time counts from the first worker's end.

    A machine that has slept wakes `offline_s` before its network does.
    """

    kind: Kind
    workers: tuple[int, ...]
    at_s: float
    for_s: float = FOREVER
    in_merge: bool = False
    offline_s: float = 0.0
    period_s: float = 0.0

    def __str__(self) -> str:
        text = f"{self.kind} {', '.join(map(str, self.workers))} at {self.at_s:.0f} s"
        if self.in_merge:
            text += " of the merge"
        if self.for_s < FOREVER:
            text += f" for {self.for_s:.0f} s"
        if self.offline_s:
            text += f", then {self.offline_s:.0f} s without a network"
        if self.period_s:
            text += f", every {self.period_s:.0f} s"
        return text

    def outages(self) -> list[Event]:
        """Return the splits of which a flapping link consists, or else this event."""
        if self.kind != "flap":
            return [self]
        split = replace(self, kind="split", for_s=DOWN * self.period_s, period_s=0.0)
        count = math.ceil(self.for_s / self.period_s)
        return [replace(split, at_s=self.at_s + k * self.period_s) for k in range(count)]


@dataclass(frozen=True)
class Story:
    """A run and its `events`. A step takes `step_s`, also if the workers have `divided` it.

    Only with `quick_beats` are heartbeats as frequent as in a real run, because they take most of
    the computing. The last worker is so many times `slower`, and the first one so many times
    `faster` than the rest. A `spare` is a last worker whose steps have such a fixed cost that it
    gets no part. So many machines were lost in the run's `past`. `lossy` links lose, double and
    reorder messages, and differ in latency. With `private` data, the workers are sites.
    """

    seed: int
    method: str
    workers: int
    link: str
    steps: int
    step_s: float
    divided: bool = False
    decays: bool = False
    checkpoints: bool = False
    quick_beats: bool = False
    slower: float = 1.0
    past: int = 0
    events: tuple[Event, ...] = ()
    faster: float = 1.0
    lossy: bool = False
    spare: bool = False
    private: bool = False

    @property
    def bit_s(self) -> float:
        """The time in which an uplink carries one bit for each parameter."""
        return 1 / (BITS_PER_S[self.link] or 100)

    def slowness(self, me: int) -> float:
        """Return the time of a worker's step, as a multiple of the first worker's."""
        place = me % self.workers
        return (self.faster if place else 1.0) * (self.slower if place == self.workers - 1 else 1.0)

    def samples(self, me: int) -> int:
        """Return the samples in a step of a site."""
        return 1 + me % 3

    def __str__(self) -> str:
        words = [
            f"{self.workers} workers with {self.method} on {self.link} links",
            f"{self.steps} steps of {self.step_s:g} s",
            *(name for name in FEATURES if getattr(self, name)),
            *([f"the last {self.slower:g} times slower"] if self.slower > 1 else []),
            *([f"the first {self.faster:g} times faster"] if self.faster > 1 else []),
            *([f"{self.past} lost earlier"] if self.past else []),
        ]
        return "\n    ".join([f"seed {self.seed}: {', '.join(words)}", *map(str, self.events)])

    def kinds(self) -> set[str]:
        """Return the words by which stories are counted."""
        features = (
            name for name in ("divided", "lossy", "spare", "private") if getattr(self, name)
        )
        return {"any", self.method, *features, *(each.kind for each in self.events)}

    def simpler(self) -> Iterator[Story]:
        """Yield the stories that lack one event or feature of this one."""
        for event in self.events:
            yield replace(self, events=tuple(each for each in self.events if each is not event))
        plain = {**dict.fromkeys(FEATURES, False), "slower": 1.0, "faster": 1.0, "past": 0}
        for name, value in plain.items():
            if getattr(self, name) != value:
                yield replace(self, **{name: value})


def draw(seed: int) -> Story:
    """Return the story of a seed. It has only some kinds of fault, so that rare ones show."""
    rng = random.Random(seed)
    method, workers, link = (
        rng.choices([*table], [*table.values()])[0] for table in (METHODS, WORKERS, LINKS)
    )
    if link == "slow" or method == "all":  # whose messages grow with the square
        workers = min(workers, 6 if link == "slow" else 12)
    step_s = {"fast": rng.choice([1.0, 2.0, 2.0, 3.0]), "home": 5.0, "slow": 30.0}[link]
    story = Story(
        seed,
        method,
        workers,
        link,
        steps=round(rng.uniform(1, 1.5) * {"fast": 110, "home": 180, "slow": 700}[link] / step_s),
        step_s=step_s,
        divided=method != "pairs" and rng.random() < 0.4,
        decays=rng.random() < 0.4,
        checkpoints=rng.random() < 0.4,
        quick_beats=link == "fast" and workers <= 4 and rng.random() < 0.25,
        slower=rng.choice([1.0, 1.0, 1.0, 3.0]) if method != "pairs" else 1.0,
        past=rng.choice([0] * 8 + [10, 40]) if method == "gossip" and link == "fast" else 0,
    )
    story = replace(
        story,
        steps=story.steps + round(story.past * PAST_S / step_s),
        faster=rng.choice([1.0, 1.0, 1.3, 2.0]),
        lossy=rng.random() < 0.25,
        spare=story.divided and rng.random() < 0.4,
        private=not (story.divided or story.past) and workers <= 6 and rng.random() < 0.15,
    )
    kinds = [kind for kind in get_args(Kind) if _can_happen(kind, story)]
    kinds = rng.sample(kinds, rng.choice([1, 2, 2, 3]))
    events: list[Event] = []
    for _ in range(rng.choice([0, 1, 1, 1, 2, 2, 2, 3, 3, 4, 6])):
        events.append(_draw_event(rng, story, rng.choice(kinds), events))
    if workers <= 4 and not story.private and rng.random() < 0.12:
        events += _draw_loss_of_current_model(rng, story)
    resumes = any(each.kind == "resume" for each in events)
    return replace(story, events=tuple(events), checkpoints=story.checkpoints or resumes)


def _can_happen(kind: Kind, story: Story) -> bool:
    if kind == "join":
        return story.method == "gossip" and not story.private
    if kind == "resume":  # which needs a checkpoint of every worker that there has been
        return not story.past
    return kind != "kill" or not story.private  # a run fails without one of its sites


def _draw_loss_of_current_model(rng: random.Random, story: Story) -> list[Event]:
    """Let the last worker sleep, and all others die at about the time when it wakes."""
    length_s = story.steps * story.step_s - story.past * PAST_S
    at_s = story.past * PAST_S + rng.uniform(0.05, 0.3) * length_s
    sleep = Event("sleep", (story.workers - 1,), at_s, rng.uniform(0.1, 0.3) * length_s)
    death_s = at_s + sleep.for_s + rng.choice([-0.05, 0.002, 0.02, 0.35]) * length_s
    return [sleep, *(Event("kill", (me,), death_s) for me in range(story.workers - 1))]


def _draw_event(rng: random.Random, story: Story, kind: Kind, earlier: list[Event]) -> Event:
    begin_s = story.past * PAST_S
    length_s = story.steps * story.step_s - begin_s
    model_s = 8 / (BITS_PER_S[story.link] or 8)  # about the time of a merge or a download
    at_s = begin_s + rng.uniform(0.03, 0.7) * length_s
    for_s = rng.choice([rng.uniform(2, 14), rng.uniform(16, 40), rng.uniform(0.25, 0.8) * length_s])
    in_merge = rng.random() < 0.25
    arrivals = [each for each in earlier if each.kind in ("restart", "join")]
    if in_merge:
        at_s = rng.uniform(0, model_s)
    elif arrivals and rng.random() < 0.4:  # during a download
        arrival = rng.choice(arrivals)
        in_merge = arrival.in_merge
        at_s = arrival.at_s + rng.uniform(0, model_s)
        if arrival.kind == "restart":
            at_s += arrival.for_s
    count = {"split": rng.randint(1, story.workers // 2), "cut": 2, "one-way": 2}.get(kind, 1)
    workers = tuple(rng.sample(range(story.workers), count))
    if kind == "join":
        workers = (story.workers + story.past + len(earlier),)
    may_last = kind in ("split", "cut", "one-way") and not story.private
    if kind in ("kill", "join", "resume") or (may_last and rng.random() < 0.25):
        for_s = FOREVER
    if story.private:  # or the others give that site up
        for_s = min(for_s, 80.0)
    if kind == "flap":
        period_s = rng.uniform(0.05, 0.2) * min(length_s, 300)
        return Event(kind, workers, at_s, rng.randint(3, 6) * period_s, in_merge, 0.0, period_s)
    if kind == "resume":
        return Event(kind, (), rng.uniform(0.3, 0.9) * length_s)
    offline_s = rng.choice([0.0, rng.uniform(2, 25)]) if kind == "sleep" else 0.0
    return Event(kind, workers, at_s, for_s, in_merge, offline_s)
