"""Gossiping workers in virtual time that divide each batch, as those of an unchanged script do."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

import networkx as nx
import numpy as np
from msgspec.structs import replace

from decent.testing import Cluster
from decent.worker import Worker
from decent.worker.parts.bounds import PartSizes
from decent.worker.parts.chooser import PartChooser, TimedStep
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Offer

POLL_S = 0.2


def graph_of(c: Cluster) -> nx.Graph:
    """Return the edges of gossip that both of their living ends have."""
    graph = nx.empty_graph(c.alive)
    edges = {me: c.workers[me].method.events.edges() for me in c.alive}
    graph.add_edges_from((i, j) for i in edges for j in edges[i] if i in edges.get(j, ()))
    return graph


def wobble(worker: Worker) -> None:
    phase = worker.run_progress.step + worker.me
    worker.slots.array[0] += 0.001 * np.sin(phase + np.arange(worker.slots.values))


class Scripts:
    """Makes the steps of a cluster without a learner. A whole `batch` takes a worker `wholes_s`.

    A script that `saves` its model asks for the mean of all after its last step. `fixed_s` is what
    a worker's step takes besides, however small its part is.
    """

    def __init__(
        self,
        c: Cluster,
        batch: int,
        steps: int,
        wholes_s: Sequence[float],
        learner: Callable[[Worker], None] = wobble,
        saves: bool = False,
        fixed_s: Sequence[float] = (0.0,),
    ) -> None:
        self.taken = np.zeros((steps, batch), int)
        """how often each sample was trained on"""
        self.times_s = defaultdict[int, list[float]](list)
        """when the workers began each step"""
        self._c = c
        self._wholes_s = wholes_s
        self._learner = learner
        self._saves = saves
        self._fixed_s = fixed_s
        for me in c.workers:
            self.start(me)

    def start(self, me: int, first: int = 0) -> None:
        """Start a worker's script. If the whole run resumes, its `first` step is a later one."""
        c = self._c
        worker = c.workers[me]
        script = self._run(worker, first)

        def go_on(_: Worker) -> None:
            if (took_s := next(script, None)) is not None:
                c.at(c.now_s + took_s, lambda: c._act_if_alive(worker, go_on))

        go_on(worker)

    def _run(self, worker: Worker, first: int) -> Iterator[float]:
        c = self._c
        me = worker.me
        steps, batch = self.taken.shape
        whole_s = self._wholes_s[me % len(self._wholes_s)]
        fixed_s = self._fixed_s[me % len(self._fixed_s)]
        chooser = PartChooser(me, me, 0, fixed_s + whole_s, Offer(), worker.reductions.returned)
        chooser.skips_to = max(chooser.skips_to, first)
        chooser.planned = steps
        self._exchange(worker, chooser)
        while not worker.ready or not all(
            each.training.part for _, each in worker.run_progress.live_peer_reports()
        ):
            yield POLL_S
        self._exchange(worker, chooser)
        chooser.divide(PartSizes.of_samples(batch, 1, worker.method.components.topology.n), c.now_s)
        for step in range(steps):
            self._exchange(worker, chooser, tells=chooser.share_at(step) > 0)
            while chooser.must_wait(c.now_s):
                yield max(POLL_S, whole_s / 30)
                self._exchange(worker, chooser, tells=False)
            chooser._trial = range(0)  # a whole batch that is only timed would overlap all parts
            own = chooser.bounds_at(step)
            took_s = fixed_s + whole_s * own.share if own.share else 0.0
            if own.share:
                self.times_s[step].append(c.now_s)
                yield took_s
                self.taken[step, own.to_indices(batch)] += 1
                self._learner(worker)
                worker.advance(worker.context.clock.steps + 1, c.now_s)
            chooser.on_step(TimedStep(own.share, took_s), c.now_s)
        if self._saves and chooser.share_at(steps - 1):
            self._exchange(worker, chooser)
            worker.meet(c.now_s)
            while not worker.method.mean_model.step:
                yield max(POLL_S, whole_s / 30)
        chooser.end()
        self._exchange(worker, chooser)
        c.merges[me] = worker.reduce(0, worker.slots.array[0], 1.0, c.now_s)

    def _exchange(self, worker: Worker, chooser: PartChooser, tells: bool = True) -> None:
        progress = worker.run_progress
        peers = {
            k: PeerPosition(each.step, each.training.part, each.ended)
            for k, each in progress.live_peer_reports()
            if each.training.part and not progress.is_lost(k)
        }
        chooser.hear(peers, self._c.now_s)
        ahead = chooser.positions.step - worker.context.clock.steps
        training = replace(progress.training, ahead=ahead, part=chooser.report())
        if training != progress.training:
            progress.training = training
            worker.context.now_s = self._c.now_s
            if tells:
                worker.membership.send_progress()
