"""Run the choosers of generated machines in virtual time.

    python tests/worker/generated_machines.py [SETS [FIRST_SEED]]

prints how their runs compare with the best fixed division, and with the fastest machine alone.
"""

import heapq
import math
import sys
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import numpy as np

from decent.worker.parts.bounds import PartSizes
from decent.worker.parts.chooser import PartChooser, TimedStep
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Offer


class Machine(NamedTuple):
    """A step on a whole batch takes `whole_s`, of which the share `fixed` is a fixed cost."""

    whole_s: float
    fixed: float = 0.0
    new_s: float = 0.0
    most: int = 0
    noise: float = 0.0
    slowdown: float = 1.0
    """in the second half of the steps"""
    pause: tuple[int, float] = (-1, 0.0)
    """a step, and how much longer it takes"""

    def step_s(self, share: float) -> float:
        return self.whole_s * (self.fixed + (1 - self.fixed) * share)


@dataclass
class Run:
    """A training on these `machines`. Reports take `delay_s`."""

    machines: list[Machine]
    batch: int = 64
    steps: int = 2000
    is_planned: bool = False
    delay_s: float = 0.05
    seed: int = 0
    now_s: float = 0.0
    end_s: float = 0.0
    """when the last part was done"""
    parts: list[list[range]] = field(default_factory=list)
    """of each worker, at each step"""

    def train(self) -> Run:
        self.grid = PartSizes.of_samples(self.batch, 1, len(self.machines))
        firsts_s = [
            each.new_s + each.step_s((each.most or self.batch) / self.batch)
            for each in self.machines
        ]
        self.choosers = [
            PartChooser(me, me, 0, firsts_s[me], Offer(most=each.most))
            for me, each in enumerate(self.machines)
        ]
        self.parts = [[range(each.most or self.batch)] for each in self.machines]
        self._reports = [deque([(0.0, PeerPosition(0, each.report()))]) for each in self.choosers]
        self.began_s = max(firsts_s)
        queue = [(self.began_s, me, self._work(me)) for me in range(len(self.machines))]
        while queue and queue[0][0] < math.inf:
            self.now_s, me, work = heapq.heappop(queue)
            if (took_s := next(work, None)) is not None:
                heapq.heappush(queue, (self.now_s + took_s, me, work))
        return self

    def _work(self, me: int) -> Iterator[float]:
        machine = self.machines[me]
        chooser = self.choosers[me]
        random = Random(f"{self.seed} {me}")
        chooser.planned = self.steps if self.is_planned else 0
        self._exchange(me)
        chooser.on_step(TimedStep(1.0, 0.0), self.now_s)
        chooser.divide(self.grid, self.now_s)
        shapes = {len(self.parts[me][0])}
        for step in range(1, self.steps):
            self._exchange(me)
            waited_s = 0.0
            while chooser.must_wait(self.now_s):
                poll_s = max(machine.step_s(0.1) / 2, waited_s / 20)
                waited_s += poll_s
                yield poll_s
                self._exchange(me)
            if chooser.is_too_late:
                break
            own = chooser.bounds_at(step)
            samples = range(self.batch)[own.to_indices(self.batch)]
            assert len(samples) <= (machine.most or self.batch), "out of memory"
            took_s = machine.step_s(len(samples) / self.batch)
            took_s *= random.lognormvariate(-(machine.noise**2) / 2, machine.noise)
            if 2 * step >= self.steps:
                took_s *= machine.slowdown
            if len(samples) not in shapes:
                shapes.add(len(samples))
                took_s += machine.new_s
            yield took_s + (machine.pause[1] if step == machine.pause[0] else 0.0)
            self.parts[me].append(samples if own.share else range(0))
            self.end_s = self.now_s if own.share else self.end_s
            chooser.on_step(TimedStep(len(samples) / self.batch, took_s), self.now_s)
        self._exchange(me, has_ended=True)

    def _exchange(self, me: int, has_ended: bool = False) -> None:
        for reports in self._reports:
            while len(reports) > 1 and reports[1][0] <= self.now_s:
                reports.popleft()
        chooser = self.choosers[me]
        chooser.hear({k: each[0][1] for k, each in enumerate(self._reports) if k != me}, self.now_s)
        report = PeerPosition(chooser.positions.step, chooser.report(), has_ended)
        self._reports[me].append((self.now_s + self.delay_s, report))

    @property
    def missed(self) -> float:
        """The share of the samples on which no worker has trained."""
        is_taken = np.zeros((self.steps, self.batch), bool)
        for parts in self.parts:
            for step, part in enumerate(parts):
                is_taken[step, part.start : part.stop] = True
        return 1 - is_taken.mean()

    def fixed_times_s(self) -> tuple[float, float]:
        """Return the time of the best fixed division, and that of the fastest machine alone.

        All even sizes are tried, without noise. Only machines with a part pay for its shape.
        """
        axes = [np.arange(0, self.batch + 1, 2)] * (len(self.machines) - 1)
        sizes = np.stack([each.ravel() for each in np.meshgrid(*axes)])
        sizes = np.vstack([sizes, self.batch - sizes.sum(0)])
        most = np.array([[each.most or self.batch] for each in self.machines])
        sizes = sizes[:, ((sizes >= 0) & (sizes <= most)).all(0)]
        pairs = zip(self.machines, sizes, strict=True)
        steps_s = np.array([each.step_s(own / self.batch) for each, own in pairs]) * (sizes > 0)
        later_s = steps_s * [[each.slowdown] for each in self.machines]
        new_s = (sizes > 0) * [[each.new_s] for each in self.machines]
        totals_s = new_s.max(0) + self.steps / 2 * (steps_s.max(0) + later_s.max(0))
        return totals_s.min(), totals_s[sizes.max(0) == self.batch].min()


def generate(seed: int) -> Run:
    """Return a run of 2 to 4 machines, of which at least one has room for the whole batch."""
    random = Random(seed)
    batch = random.choice([32, 64, 128])
    fastest_s = 0.1 * 20 ** random.random()
    new_s = random.choice([0, random.uniform(0, 3), random.uniform(0, 30)])
    machines = [
        Machine(
            fastest_s * (8 ** random.random() if number else 1),
            fixed=random.uniform(0, 0.8),
            new_s=new_s * random.uniform(0.5, 1),
            noise=random.uniform(0, 0.1),
        )
        for number in range(random.randint(2, 4))
    ]
    random.shuffle(machines)
    for number in range(1, len(machines)):
        if random.random() < 0.3:
            machines[number] = machines[number]._replace(most=2 * random.randrange(2, batch // 2))
    random.shuffle(machines)
    if random.random() < 0.5:
        machines[0] = machines[0]._replace(slowdown=random.uniform(1, 3))
    random.shuffle(machines)
    return Run(machines, batch, is_planned=random.random() < 0.5, seed=seed)


class Outcome(NamedTuple):
    """A run's time relative to its two rivals, without its first new shape and then with it."""

    to_best: float
    to_alone: float
    all_to_best: float
    all_to_alone: float
    missed: float
    sizes: int


def compare(seed: int) -> Outcome:
    run = generate(seed).train()
    best_s, alone_s = run.fixed_times_s()
    took_s = run.end_s - max(each.new_s for each in run.machines)
    ratios = took_s / best_s, took_s / alone_s, run.end_s / best_s, run.end_s / alone_s
    return Outcome(*ratios, run.missed, max(len(each.times.sizes) for each in run.choosers))


def main(sets: int = 1000, first_seed: int = 10_000) -> None:
    seeds = range(first_seed, first_seed + sets)
    with ProcessPoolExecutor() as pool:
        outcomes = np.array([*pool.map(compare, seeds)])
    print(f"{'':14}median    95 %   worst")
    for name, values in zip(Outcome._fields, outcomes.T, strict=True):
        print(f"{name:12}", *(f"{each:7.3f}" for each in np.quantile(values, [0.5, 0.95, 1])))
    print("the most samples were missed with the seed", seeds[outcomes[:, 4].argmax()])
    news_s = np.array([max(each.new_s for each in generate(seed).machines) for seed in seeds])
    for name, own in (("sets", outcomes), ("with new shapes above 3 s", outcomes[news_s > 3])):
        best, alone, all_best, all_alone = (own[:, :4] <= [1.05, 1.03, 1.05, 1.03]).sum(0)
        print(f"of {len(own)} {name}, without (and with) the first new shape:")
        print(f"  {best} ({all_best}) within 5 % of the best fixed division")
        print(f"  {alone} ({all_alone}) within 3 % of the fastest machine alone")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
