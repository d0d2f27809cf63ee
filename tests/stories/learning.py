"""Trains a small network through a long split, and prints the test loss of each way to end it.

    python -m tests.stories.learning

The directions of the stories show whose steps a model holds. This shows whether that is any good.
"""

from dataclasses import replace
from unittest.mock import patch

import numpy as np

from decent.worker import Worker
from decent.worker.peers import staleness
from decent.worker.slots import Array
from tests.stories.story import FOREVER, Event, Story
from tests.stories.world import World

INPUTS, HIDDEN, CLASSES = 22, 32, 10
VALUES = HIDDEN * (INPUTS + CLASSES)
BATCH = 8
RATE = 0.4
FOUR = Story(0, "gossip", 4, "fast", steps=300, step_s=1.0, decays=True)
SPLITS = {
    "one of four, 1.25 times faster": (replace(FOUR, faster=1.25), 0),
    "one of four, 2 times faster": (replace(FOUR, faster=2.0), 0),
    "one of four, 3 times slower": (replace(FOUR, slower=3.0), 3),
    "one of two, 1.5 times slower": (replace(FOUR, workers=2, slower=1.5), 1),
    "one of two, 3 times slower": (replace(FOUR, workers=2, slower=3.0), 1),
}
"""each with the worker that is cut off"""


def layers(vector: Array) -> tuple[Array, Array]:
    first, second = np.split(vector, [INPUTS * HIDDEN])
    return first.reshape(INPUTS, HIDDEN) / INPUTS**0.5, second.reshape(
        HIDDEN, CLASSES
    ) / HIDDEN**0.5


def loss_and_gradient(vector: Array, rng: np.random.Generator, samples: int) -> tuple[float, Array]:
    """Return the cross-entropy on new samples, which a network of the same shape has labelled."""
    x = rng.normal(size=(samples, INPUTS))
    teacher = layers(np.random.default_rng(2**20).normal(size=VALUES))
    labels = np.eye(CLASSES)[(np.tanh(x @ teacher[0]) @ teacher[1]).argmax(1)]
    first, second = layers(vector)
    hidden = np.tanh(x @ first)
    odds = np.exp(hidden @ second)
    chances = odds / odds.sum(1, keepdims=True)
    error = (chances - labels) / samples
    inner = error @ second.T * (1 - hidden**2)
    parts = x.T @ inner * INPUTS**0.5, hidden.T @ error * HIDDEN**0.5
    loss = -float(np.log((chances * labels).sum(1)).mean())
    return loss, np.concatenate([each.ravel() for each in parts])


class Learners(World):
    def _step(self, worker: Worker) -> None:
        vector = worker.slots.array[0]
        _, gradient = loss_and_gradient(vector, self._rng, BATCH)
        vector -= (RATE * self.size_at(worker.run_progress.step) * gradient).astype(np.float32)


def best_loss(story: Story, cut_off: int, for_s: float, seeds: range = range(3)) -> float:
    """Return the test loss of the better final model, if a worker is `cut_off` at step 20."""
    losses = []
    for seed in seeds:
        events = (Event("split", (cut_off,), 20, for_s),) if for_s else ()
        world = Learners(replace(story, seed=seed, events=events), VALUES).play(3000)
        results = [life.result for life in world.lives if life.result is not None]
        losses.append(min(loss_and_gradient(r, np.random.default_rng(0), 4000)[0] for r in results))
    return float(np.mean(losses))


def main() -> None:
    print("| method | cut off | no split | stays away | more steps win | both count |")
    print("|---|---|--:|--:|--:|--:|")
    for method in "gossip", "all", "local-sgd":
        for name, (story, cut_off) in SPLITS.items():
            story = replace(story, method=method)
            calm, away, both = (best_loss(story, cut_off, for_s) for for_s in (0, FOREVER, 260))
            with patch.object(staleness, "_has_worked_as_much", lambda work, other: False):
                steps = best_loss(story, cut_off, 260)
            cells = " | ".join(f"{each:.3f}" for each in (calm, away, steps, both))
            print(f"| {method} | {name} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
