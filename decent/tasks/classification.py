"""Classification of images that fit in memory: the tasks digits and fashion-mnist.

Inputs X are float32 of shape [samples, ...], labels y int64 of shape [samples]. The loss is the
mean cross-entropy of a batch (nats); the measures are accuracy (0 to 1) and loss on the test set.

A worker whose data have few classes learns to predict mostly these. `adjust` = τ prevents this: the
worker trains on the scores s_c + τ·log p_c, where p_c is the frequency of class c in its own data.
So the model itself learns scores for equally frequent classes, and replicas differ less. Source:
Menon and others, "Long-Tail Learning via Logit Adjustment" (ICLR 2021), eq. 10; for workers Zhang
and others, "Federated Learning with Label Distribution Skew via Logits Calibration" (ICML 2022).
"""

import gzip
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy
from torch.utils.data import TensorDataset

from decent.errors import TaskError
from decent.inputs.numbers import Amount, Count, Positive, Whole
from decent.learning.shards import Indices, divide_by_class, divide_evenly, divide_skewed
from decent.learning.task import Options, check_worker
from decent.model.modules import evaluation_mode
from decent.schedule import stream

CLASSES = 10
TEST_BATCH = 2048
"""test samples that are evaluated at once"""
PROBES = 256
"""test samples for which `predictions` returns probabilities"""

Shard = Indices | slice
"""a worker's training samples; a slice shares their memory"""


class LabelledSamples(NamedTuple):
    """Samples and their labels."""

    X: Tensor
    y: Tensor


class Classification(Options, ABC):
    """Base class of classification tasks; a task adds its model and its data."""

    samples: LabelledSamples
    test: LabelledSamples
    lr: float
    weight_decay: float = 0.0
    adjust: float = 0.0

    _shards: tuple[int, Sequence[Shard]] = (0, ())  # the number of workers, and their shards

    @abstractmethod
    def shards(self, workers: int) -> Sequence[Shard]:
        """Return the training samples of each worker."""

    def data(self, worker: int, workers: int) -> TensorDataset:
        check_worker(worker, workers)
        if self._shards[0] != workers:
            self._shards = workers, self.shards(workers)
        shard = self._shards[1][worker]
        X = self.samples.X[shard]
        y = self.samples.y[shard]
        if not self.adjust:
            return TensorDataset(X, y)
        counts = torch.bincount(y, minlength=CLASSES) + 1.0  # + 1: every class is possible
        adjustment = self.adjust * (counts / counts.sum()).log()
        return TensorDataset(X, y, adjustment.repeat(len(y), 1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        device = next(model.parameters()).device
        X, y, *adjustment = (each.to(device) for each in batch)
        return cross_entropy(sum(adjustment, start=model(X)), y)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        device = next(model.parameters()).device
        right = loss = 0.0
        with evaluation_mode(model):
            parts = (torch.split(tensor, TEST_BATCH) for tensor in self.test)
            for X, y in zip(*parts, strict=True):
                scores, labels = model(X.to(device)), y.to(device)
                right += float((scores.argmax(1) == labels).sum())
                loss += float(cross_entropy(scores, labels, reduction="sum"))
        return {"accuracy": right / len(self.test.y), "loss": loss / len(self.test.y)}

    def predictions(self, model: nn.Module) -> Tensor:
        """Return probabilities [samples, classes] for the first test images."""
        device = next(model.parameters()).device
        with evaluation_mode(model):
            found: Tensor = model(self.test.X[:PROBES].to(device)).softmax(1)
        return found

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.lr, weight_decay=self.weight_decay)


# handwritten digits

TRAIN = 1400


@dataclass(eq=False)
class Digits(Classification):
    """Handwritten digits 8×8, a small MLP; the data come with scikit-learn.

    There are 1797 images of 64 values in [−1, 1] (the data's 0 to 16, divided by 8, minus 1);
    training takes seconds on one core. 397 of them, chosen by the seed, are for the test. The 1400
    others are divided class by class with Dir(α), so shards differ in size; or evenly and at random
    ("uniform"); or every worker has all of them ("all", in the same memory). The model is
    64 – hidden – 10 with ReLU. Source: Alpaydın & Kaynak, UCI repository, 1998.
    """

    alpha: Positive = 0.1
    hidden: Count = 128
    lr: Positive = 0.1
    adjust: Amount = 0.0
    seed: int = 0
    sharding: Literal["dirichlet", "uniform", "all"] = "dirichlet"
    least_step_s: Amount = 0.015

    name: ClassVar[str] = "digits"

    def __post_init__(self) -> None:
        super().__post_init__()
        X, y = _read_digits()
        order = torch.from_numpy(stream(self.seed, "digits").permutation(len(y)))
        self.samples = LabelledSamples(X[order[:TRAIN]], y[order[:TRAIN]])
        self.test = LabelledSamples(X[order[TRAIN:]], y[order[TRAIN:]])

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(64, self.hidden), nn.ReLU(), nn.Linear(self.hidden, 10))

    def shards(self, workers: int) -> Sequence[Shard]:
        if self.sharding == "all":
            return [slice(None)] * workers
        if self.sharding == "uniform":
            return divide_evenly(TRAIN, workers, self.seed)
        return divide_by_class(self.samples.y.numpy(), workers, self.alpha, self.seed)


@lru_cache(maxsize=1)
def _read_digits() -> LabelledSamples:
    """Read the data of `sklearn.datasets.load_digits` without importing sklearn, which is slow."""
    package = find_spec("sklearn")
    assert package is not None
    file = Path(str(package.origin)).with_name("datasets") / "data/digits.csv.gz"
    rows = np.loadtxt(file, delimiter=",")
    X = torch.from_numpy(rows[:, :-1] / 8 - 1).float()  # pixels 0 … 16 to −1 … 1
    return LabelledSamples(X, torch.from_numpy(rows[:, -1]).long())


# Fashion-MNIST

DEBIAN = Path("/usr/share/datasets/fashion-mnist")
REMEDY = "install it (apt-get install dataset-fashion-mnist) or name its folder with path="
MEAN, DEVIATION = 0.286, 0.330
"""pixel statistics of the training images, after pooling"""
MAX_BYTES = 1 << 28
"""size of an uncompressed file, at most"""


@dataclass(eq=False)
class FashionMNIST(Classification):
    """Fashion-MNIST at 14×14, a small conv net; needs Debian's dataset-fashion-mnist or path=.

    60 000 training and 10 000 test images of clothing in ten classes (Xiao, Rasul & Vollgraf,
    arXiv 1708.07747), averaged over 2×2 pixels, scaled to [0, 1] and standardised. Every worker has
    `train` images of its own, whose classes are drawn from Dir(α). The model has 10 282 parameters:

        conv 5×5/2 (1→16) – norm – ReLU – conv 3×3/2 (16→32) – norm – ReLU – linear (512→10)

    It is evaluated on the first `test_images` test images, or on all if this is 0.
    """

    train: Count = 500
    alpha: Positive = 0.3
    lr: Positive = 0.1
    weight_decay: Amount = 5e-4
    adjust: Amount = 0.0
    norm: Literal["group", "batch"] = "group"
    seed: int = 0
    path: str = ""
    test_images: Whole = 0

    name: ClassVar[str] = "fashion-mnist"

    def __post_init__(self) -> None:
        super().__post_init__()
        folder = Path(self.path) if self.path else DEBIAN
        self.samples = _read_fashion_mnist(folder, "train")
        X, y = _read_fashion_mnist(folder, "t10k")
        if self.test_images > len(y):
            raise TaskError(
                f"test_images = {self.test_images}, but {folder} has only {len(y)} test images",
                remedy="leave the option out to evaluate on all of them",
            )
        count = self.test_images or len(y)
        self.test = LabelledSamples(X[:count], y[:count])

    @staticmethod
    def status() -> str:
        return "ready" if DEBIAN.is_dir() else f"no data: {REMEDY}"

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(1, 16, 5, stride=2, padding=2),
            self._norm_layer(16),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3, stride=2, padding=1),
            self._norm_layer(32),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(512, 10),
        )

    def _norm_layer(self, channels: int) -> nn.Module:
        return nn.BatchNorm2d(channels) if self.norm == "batch" else nn.GroupNorm(4, channels)

    def shards(self, workers: int) -> list[Indices]:
        return divide_skewed(self.samples.y.numpy(), workers, self.train, self.alpha, self.seed)


@lru_cache(maxsize=4)
def _read_fashion_mnist(folder: Path, part: str) -> LabelledSamples:
    """Read the images X [n, 1, 14, 14] and labels y [n] of a `part`, "train" or "t10k"."""
    images = read_idx(find_data_file(folder, f"{part}-images-idx3-ubyte"), (28, 28))
    labels = read_idx(find_data_file(folder, f"{part}-labels-idx1-ubyte"), ())
    if len(images) != len(labels) or labels.max(initial=0) > 9:
        raise TaskError(
            f"{folder} holds {len(images)} images, {len(labels)} labels up to "
            f"{labels.max(initial=0)}; there must be a label from 0 to 9 for each image",
            remedy=REMEDY,
        )
    parts = torch.split(torch.from_numpy(images)[:, None], 8192)
    pooled = torch.cat([avg_pool2d(part.float(), 2) for part in parts])
    return LabelledSamples((pooled / 255 - MEAN) / DEVIATION, torch.from_numpy(labels).long())


def find_data_file(folder: Path, name: str) -> Path:
    """Return the file `name` in `folder`, compressed or not. Raises TaskError if it is missing."""
    for own in (name, name.replace("-idx", ".idx")):  # as some programs unpack it
        for path in (folder / f"{own}.gz", folder / own, folder / name / own):
            if path.is_file():
                return path
    raise TaskError(
        f"Fashion-MNIST is not installed: there is no {name}.gz in {folder}", remedy=REMEDY
    )


def read_idx(path: Path, item: tuple[int, ...]) -> NDArray[np.uint8]:
    """Read an idx file of unsigned bytes, whose items have shape `item`, as an array [n, *item].

    An idx file, plain or compressed with gzip, consists of two zero bytes, a type (8: unsigned
    byte), the number of dimensions, each dimension as a big-endian uint32, and the values. Raises
    TaskError for any other content.
    """
    start = 4 * (len(item) + 2)
    with TaskError.about(f"{path} cannot be read as an idx file", remedy=REMEDY):
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            data = file.read(MAX_BYTES)
        kind, *shape = np.frombuffer(data[:start], dtype=">u4").tolist()
    matches = kind == 0x801 + len(item) and tuple(shape[1:]) == item
    if not matches or len(data) != start + math.prod(shape):
        raise TaskError(
            f"{path} is not an idx file of items of shape {item}: it has {len(data)} bytes and "
            f"starts with {[kind, *shape]}",
            remedy=REMEDY,
        )
    return np.frombuffer(data, dtype=np.uint8, offset=start).reshape(shape).copy()
