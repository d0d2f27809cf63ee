"""The training scripts of the benchmark: a model, its data, an optimizer and a schedule."""

import copy
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decent.learning.optimizer import Muon
from decent.model.vector import bind_to_vector, to_vector
from decent.schedule import stream
from decent.tasks.classification import FashionMNIST
from decent.tasks.gpt import GPT
from decent.tasks.text import BYTES, Text

PRETRAINED = "EleutherAI/pythia-14m"
WIDE = "distilbert/distilgpt2"
VOCABULARY = 1024
"""the most frequent tokens, which the pretrained model keeps; one of them stands for the rest"""
WARM_UP = 0.1
"""the share of the steps in which the learning rate rises"""

Batch = tuple[Tensor, ...]


@dataclass(frozen=True)
class Problem:
    """What a user would train on one machine. `train` and `test` have a sample in each row."""

    model: Callable[[], nn.Module]
    optimizer: Callable[[nn.Module, float], torch.optim.Optimizer]
    loss: Callable[[nn.Module, Batch], Tensor]
    train: Batch
    test: Batch
    batch_size: int
    owners: Tensor | None = None
    """the worker that has each sample of `train`, if the data are private"""

    def test_loss(self, model: nn.Module) -> float:
        """Return the mean loss on the held-out samples; inf if it is not finite."""
        total = 0.0
        with torch.no_grad():
            for batch in zip(*(torch.split(each, 128) for each in self.test), strict=True):
                total += float(self.loss(model, batch)) * len(batch[0])
        return total / len(self.test[0]) if math.isfinite(total) else math.inf


class Learner:
    """One machine's training: a warm-up, a cosine down to 0, and gradients clipped to 1.

    The parameters are in `vector`. A learner with `batches` times the batch size is data parallel
    training on so many machines.
    """

    def __init__(
        self, problem: Problem, lr: float, steps: int, seed: int, me: int = 0, batches: int = 1
    ) -> None:
        torch.manual_seed(seed)
        self.problem = problem
        self.model = problem.model()
        self.vector = to_vector(self.model)
        bind_to_vector(self.model, self.vector)
        self.optimizer = problem.optimizer(self.model, lr)
        self.done = 0
        self._lr = lr
        self._steps = steps
        self._batch_size = batches * problem.batch_size
        self._draws = stream(seed, "batches", me)
        self._rows = np.arange(len(problem.train[0]))
        if problem.owners is not None:
            self._rows = self._rows[problem.owners.numpy() == me]

    def step(self) -> None:
        """Make the next step."""
        self.done += 1
        rising = self.done / (WARM_UP * self._steps)
        falling = (1 + math.cos(math.pi * (self.done - 1) / self._steps)) / 2
        for group in self.optimizer.param_groups:
            group["lr"] = self._lr * min(rising, falling)
        rows = self._next_rows()
        self.optimizer.zero_grad()
        batch = tuple(each[rows] for each in self.problem.train)
        self.problem.loss(self.model, batch).backward()
        self._apply_gradients()

    def _next_rows(self) -> np.ndarray[Any, Any]:
        return self._rows[self._draws.integers(len(self._rows), size=self._batch_size)]

    def _apply_gradients(self) -> None:
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        self.optimizer.step()

    def loss_of(self, vector: np.ndarray[Any, Any]) -> float:
        """Take these parameters, and return their loss on the held-out samples."""
        self.vector[:] = vector
        return self.problem.test_loss(self.model)


@cache
def problem_of(name: str) -> Problem:
    """Return the problem with this name."""
    if name == "images":
        return _images()
    if name == "private images":  # one of two workers has the odd classes
        images = _images()
        return replace(images, owners=images.train[1] % 2)
    if name == "fine-tuning":
        return _fine_tuning()
    if name == "wide":
        return _wide()
    train, test = _python_sources(context=32)
    optimizer = _muon if name == "text with Muon" else _adamw
    return Problem(lambda: GPT(BYTES, 48, 2, 2), optimizer, _next_token, (train,), (test,), 16)


def _adamw(model: nn.Module, lr: float) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr, (0.9, 0.95), weight_decay=0.01, fused=True)


def _muon(model: nn.Module, lr: float) -> torch.optim.Optimizer:
    return Muon(model, lr, weight_decay=0.01)


def _next_token(model: nn.Module, batch: Batch) -> Tensor:
    text = batch[0].long()
    scores = model(text[:, :-1])
    scores = getattr(scores, "logits", scores)
    return cross_entropy(scores.flatten(0, 1), text[:, 1:].flatten())


def _python_sources(context: int) -> tuple[Tensor, Tensor]:
    """Return windows of bytes from Python's standard library, to train and to test. They come
    from different pieces of the files."""
    text = Text(context=context)
    [held_out] = text.data(0, 20).tensors
    train = torch.cat([text.data(part, 20).tensors[0] for part in range(1, 20)])
    return train, held_out[:: len(held_out) // 1024]


def _images() -> Problem:
    data = FashionMNIST()

    def model() -> nn.Module:
        return nn.Sequential(
            *(nn.Conv2d(1, 16, 5, stride=2, padding=2), nn.GroupNorm(4, 16), nn.ReLU()),
            *(nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.GroupNorm(4, 32), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(512, 96), nn.ReLU(), nn.Linear(96, 10)),
        )

    def sgd(model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr, 0.9, weight_decay=1e-4, fused=True)

    def loss(model: nn.Module, batch: Batch) -> Tensor:
        return cross_entropy(model(batch[0]), batch[1])

    return Problem(model, sgd, loss, tuple(data.samples), tuple(data.test), 16)


def _fine_tuning() -> Problem:
    """Return the training of all parameters of a pretrained model on Python's standard library.

    Nine tenths of that model are its tables of tokens, so only the frequent tokens are kept.
    """
    base, train, test = _with_frequent_tokens(PRETRAINED, lambda text: text)
    return Problem(lambda: copy.deepcopy(base), _adamw, _next_token, train, test, 2)


def _wide() -> Problem:
    """Return the training of the first layer of a pretrained model that is 768 wide.

    Its tables are frozen. Runs of spaces become one, since its tokenizer has a token for each.
    """
    base, train, test = _with_frequent_tokens(WIDE, lambda text: " ".join(text.split()))
    del base.transformer.h[1:]
    base.transformer.wpe.weight = nn.Parameter(base.transformer.wpe.weight[:32].clone())
    for table in (base.transformer.wte, base.transformer.wpe, base.lm_head):
        table.requires_grad_(False)
    return Problem(lambda: copy.deepcopy(base), _adamw, _next_token, train, test, 2)


def _with_frequent_tokens(name: str, prepare: Callable[[str], str]) -> tuple[Any, Batch, Batch]:
    """Return a pretrained model with a small vocabulary, and tokens to train and to test it."""
    if find_spec("transformers") is None:
        raise ImportError(f"a problem with {name} needs transformers")
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name)
    parts = []
    for windows, most in zip(_python_sources(context=256), (8000, 200), strict=True):
        texts = [prepare(bytes(row).decode(errors="ignore")) for row in windows.numpy()]
        rows = tokenizer(texts[:: len(texts) // most])["input_ids"]
        parts.append(torch.tensor([row[:33] for row in rows if len(row) >= 33]))
    kept = torch.bincount(parts[0].flatten()).argsort(descending=True, stable=True)[:VOCABULARY]
    kept[-1] = tokenizer.unk_token_id
    numbers = torch.full((len(tokenizer),), VOCABULARY - 1)
    numbers[kept] = torch.arange(VOCABULARY)

    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, use_cache=False)
    for table in (base.get_input_embeddings(), base.get_output_embeddings()):
        table.weight = nn.Parameter(table.weight[kept])
    train, test = ((numbers[each],) for each in parts)
    return base, train, test
