"""A language model on text files, which predicts the next byte.

Whole documents, or passages of long ones, are divided among the workers, so that no two workers
read the same text. They are assigned in the order of a hash of their names, or, with `sharding =
"sources"`, all documents of a folder go to one worker, which then sees only one kind of text. Each
worker cuts its text into consecutive windows and reads them in random order. In one pass every byte
is read once, also if the run is interrupted and resumed. Every `HELD`-th document is for the test.
"""

import codecs
import hashlib
import math
import sysconfig
import warnings
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from decent.errors import InputWarning, TaskError
from decent.files import text_files
from decent.inputs.numbers import Count, Positive
from decent.learning.task import Options, check_worker
from decent.model.modules import evaluation_mode
from decent.tasks.gpt import GPT

BYTES = 256
HELD = 20
"""one of this many documents is held back for the test"""
TESTED = 64
"""windows of the test on which a model is evaluated, at most"""
PROBES = 4
"""windows of the test for which `predictions` returns probabilities"""
PASSAGE_BYTES = 1 << 14
"""bytes of the passages of long documents"""
LIBRARY = Path(sysconfig.get_paths()["stdlib"])
EXCLUDED = {"site-packages", "test", "tests", "idle_test", "__pycache__"}
"""folders of Python's library that are not read"""


@dataclass(eq=False)
class Text(Options):
    """Text files, a small GPT; by default the sources of Python's standard library.

    `files` is one file, or a folder that is read with all its subfolders; contents are read as
    bytes. The model has slightly more than `layers` · 12 · `width`² parameters, 0.8 million by
    default. The measures are the loss per byte on the test documents, in nats and in bits.
    """

    files: str = ""
    context: Count = 128
    width: Count = 128
    layers: Count = 4
    heads: Count = 4
    lr: Positive = 1e-3
    sharding: Literal["documents", "sources"] = "documents"

    name: ClassVar[str] = "text"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.width % (2 * self.heads):
            raise TaskError(
                f"width = {self.width} is not a multiple of twice the heads, 2 · {self.heads}"
            )
        documents = _documents(Path(self.files) if self.files else LIBRARY)
        windows = self._cut_windows([text for _, text in documents[::HELD]])
        spaced = np.linspace(0, len(windows) - 1, min(TESTED, len(windows))).astype(int)
        self.test = windows[torch.from_numpy(spaced)]
        self._training = [document for k, document in enumerate(documents) if k % HELD]

    def model(self) -> nn.Module:
        return GPT(BYTES, self.width, self.layers, self.heads)

    def data(self, worker: int, workers: int) -> TensorDataset:
        check_worker(worker, workers)
        own = self._training[worker::workers]
        if self.sharding == "sources":
            folders = sorted({name.rpartition("/")[0] for name, _ in self._training})
            own_folders = {*folders[worker::workers]}
            own = [each for each in self._training if each[0].rpartition("/")[0] in own_folders]
        windows = self._cut_windows([text for _, text in own], f"worker {worker} of {workers}")
        return TensorDataset(windows)

    def _cut_windows(self, texts: list[bytes], user: str = "the test") -> Tensor:
        """Cut `texts` into windows [windows, context + 1] of uint8, which overlap by one byte.

        `user` says in an error for whom the text is too short.
        """
        whole = np.frombuffer(b"\n".join(texts), np.uint8)
        count = (len(whole) - 1) // self.context
        if count < 1:
            raise TaskError(
                f"there are only {len(whole)} bytes of text for {user}, but context = "
                f"{self.context} needs more than that",
                remedy="use more files, fewer workers or a shorter context",
            )
        cut = np.lib.stride_tricks.sliding_window_view(whole, self.context + 1)
        return torch.from_numpy(cut[:: self.context][:count].copy())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        [windows] = batch
        text = windows.to(next(model.parameters()).device).long()
        return cross_entropy(model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        with evaluation_mode(model):
            nats = float(self.loss(model, [self.test]))
        return {"loss": nats, "bits": nats / math.log(2)}

    def predictions(self, model: nn.Module) -> Tensor:
        """Return probabilities [positions, bytes] for the first windows of the test."""
        with evaluation_mode(model):
            text = self.test[:PROBES, :-1].to(next(model.parameters()).device).long()
            found: Tensor = model(text).flatten(0, 1).softmax(1)
        return found

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=self.lr, weight_decay=0.1)


@lru_cache(maxsize=2)
def _documents(root: Path) -> list[tuple[str, bytes]]:
    """Return the names and contents of the documents in `root`, shuffled by a hash of the name."""
    found = list(_read_documents(root))
    if not found:
        raise TaskError(
            f"there is no text in {root}", remedy="name a text file, or a folder of them, by files="
        )
    return sorted(found, key=lambda each: hashlib.blake2b(each[0].encode()).digest())


def _read_documents(root: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the names and contents of all text files that are not hidden, long ones in passages.

    Warns of files that are not text. Raises NotUtf8 for text in another encoding.
    """
    others = Counter[str]()
    for path in _text_paths(root):
        name = path.relative_to(root).as_posix()
        text = path.read_bytes()
        if not text_files.is_text(text):
            others[path.suffix or path.name] += 1
            continue
        text_files.decode(text, path)
        text = text.removeprefix(codecs.BOM_UTF8)
        for start in range(0, len(text), PASSAGE_BYTES):
            yield f"{name}:{start}", text[start : start + PASSAGE_BYTES]
    if others:
        kinds = ", ".join(f"{count} {kind}" for kind, count in others.most_common(5))
        message = f"{root}: ignored {others.total()} files that are not text: {kinds}"
        warnings.warn(message, InputWarning, stacklevel=2)


def _text_paths(root: Path) -> list[Path]:
    """Return the files in `root`; for Python's standard library, its sources without tests."""
    if root != LIBRARY:
        return text_files.find_files(root)
    sources = text_files.find_files(root, "*.py")
    return [path for path in sources if not EXCLUDED.intersection(path.relative_to(root).parts)]
