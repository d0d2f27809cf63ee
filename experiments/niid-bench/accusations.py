"""Count how often decent names a worker as harmful, with honest data and with wrong labels.

`accusations.py FIRST_SEED` trains an MLP on Fashion-MNIST at 7×7 pixels, in virtual time.
"""

import sys
from functools import cache, partial
from itertools import product
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

sys.path.append(str(Path(__file__).parents[1]))
import virtual_workers

from decent.files.machines import MembershipRecord
from decent.model.vector import bind_to_vector, to_vector
from decent.observe import harm
from decent.tasks.classification import DEBIAN, find_data_file, read_idx

STEPS = 300
CLASSES = 10
OPTIMIZERS = {"SGD": partial(torch.optim.SGD, momentum=0.9), "Adam": torch.optim.Adam}
RATES = {"SGD": 0.05, "Adam": 0.005}
CASES = [
    *product(["other classes"], [2, 2, 2, 3, 3, 4, 4, 5, 5, 10], RATES),
    *product(["shuffled labels", "shifted labels"], [2, 3, 5], RATES),
]
"""what the last worker has, the number of workers, and their optimizer"""


@cache
def images() -> tuple[Tensor, Tensor]:
    """Return the training images of Fashion-MNIST in [0, 1], and their labels."""
    pixels = read_idx(find_data_file(DEBIAN, "train-images-idx3-ubyte"), (28, 28))
    labels = read_idx(find_data_file(DEBIAN, "train-labels-idx1-ubyte"), ())
    return torch.from_numpy(pixels)[:, None] / 255, torch.from_numpy(labels).long()


class Site:
    """Trains on its samples, and keeps the `curve` of its loss as a machine of a run does."""

    def __init__(self, pixels: Tensor, labels: Tensor, optimizer: str, seed: int) -> None:
        torch.manual_seed(seed)
        self._model = nn.Sequential(nn.Linear(49, 64), nn.ReLU(), nn.Linear(64, CLASSES))
        self.vector = to_vector(self._model)
        bind_to_vector(self._model, self.vector)
        self.optimizer = OPTIMIZERS[optimizer](self._model.parameters(), RATES[optimizer])
        self.done = 0
        self.curve: list[tuple[int, float]] = []
        self._losses: list[float] = []
        self._pixels = pixels
        self._labels = labels

    def step(self) -> None:
        rows = torch.randint(len(self._labels), (16,))
        loss = cross_entropy(self._model(self._pixels[rows]), self._labels[rows])
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self._losses.append(loss.item())
        if len(self._losses) % 10 == 0:
            self.curve.append((self.done, fmean(self._losses[-10:])))


def named_in(case: str, workers: int, optimizer: str, seed: int) -> set[str]:
    """Return the workers that are named at any time of a run."""
    draws = np.random.default_rng(seed)
    pixels = avg_pool2d(images()[0], 4).flatten(1)
    labels = images()[1].clone()
    owners = np.arange(len(labels)) % workers
    last = torch.from_numpy(owners == workers - 1)
    if case == "other classes":
        owners = (draws.permutation(CLASSES) % workers)[labels]
    elif case == "shuffled labels":
        labels[last] = torch.from_numpy(draws.permutation(labels[last].numpy()))
    else:
        labels[last] = (labels[last] + 1) % CLASSES
    parts = [owners == me for me in range(workers)]
    sites = [Site(pixels[rows], labels[rows], optimizer, seed) for rows in parts]
    virtual_workers.train(sites, ["work.data=private"], steps=STEPS, bits=4, seed=seed)
    named = set()
    for points in range(1, 1 + len(sites[0].curve)):
        curves = {str(me): site.curve[:points] for me, site in enumerate(sites)}
        if found := harm.find_harmful_machine(
            [MembershipRecord(name=me, id=me, losses=curves[me]) for me in curves]
        ):
            named.add(found.machine.name)
    return named


if __name__ == "__main__":
    torch.set_num_threads(1)
    for seed, (case, workers, optimizer) in enumerate(CASES, int(sys.argv[1])):
        named = ", ".join(named_in(case, workers, optimizer, seed)) or "nobody"
        print(f"{case}, {workers} workers, {optimizer}: {named}", flush=True)
