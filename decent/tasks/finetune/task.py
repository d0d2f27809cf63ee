"""The task `finetune`: an adapter on a pretrained language model, trained on private texts.

The pretrained model stays as it is; only the adapter (LoRA, Hu et al., arXiv 2106.09685) is
trained, exchanged and merged. The workers of one machine divide its texts among themselves, and no
text leaves the machine.
"""

from __future__ import annotations

import copy
import inspect
import sys
import time
import warnings
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, TypeVar

import msgspec
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from decent.errors import InputWarning, TaskError
from decent.extras import import_extra, install_command
from decent.inputs.numbers import Count, Fraction, Positive, Spread
from decent.learning.task import Options, check_worker
from decent.model.modules import evaluation_mode
from decent.runtime import world
from decent.tasks.finetune.packing import pack
from decent.tasks.finetune.rows import Problems, describe_problems
from decent.tasks.finetune.samples import Sample, is_held_out, read_samples
from decent.tasks.finetune.tokens import Tokens, tokenize

T = TypeVar("T")
LIBRARIES = ("peft", "transformers")
TOGETHER = 8
"""windows that are evaluated together"""
TEST_S = 20.0
"""time for the test of a model; if it is too short for all texts, all models get the same part"""


class Lora(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The adapter: a weight W becomes W + (alpha/rank)·B·A, with B [m, rank] and A [rank, n]."""

    rank: Count = 8
    alpha: Positive = 16.0
    targets: str | tuple[str, ...] = "all-linear"
    """names of the layers that are adapted; by default all linear ones except the last"""
    dropout: Spread = 0.0


USUAL = Lora()


@dataclass(eq=False)
class Settings(Options):
    """The options of the task."""

    model: str = ""
    """a folder, or a name that transformers knows"""
    data: str = ""
    """a file, or a folder that is read with all its subfolders (see `samples`)"""
    context: Count = 1024
    """tokens in a window, into which texts are packed"""
    lora: Lora = USUAL
    lr: Positive = 2e-4
    held_out: Fraction = 0.05
    """share of the texts that is held out for the test"""
    test_tokens: Count = 50_000
    """A test on one machine ends after the text in which it reaches this number of tokens."""
    sharding: Literal["documents", "sources"] = "documents"
    """"sources": all texts of a subfolder or file go to one worker"""

    def __post_init__(self) -> None:
        super().__post_init__()
        for option in ("model", "data"):
            if not getattr(self, option):
                raise TaskError(
                    f"task finetune needs the option {option}", remedy=f"add --set {option}=PATH"
                )


class Finetune:
    """A LoRA adapter for a language model, on texts or conversations of your own.

    The loss counts all tokens of a text, and the answers of a conversation. The measure is the loss
    in nats per token, on texts that are held out.
    """

    name = "finetune"
    loss_unit = "nats per token"
    __signature__ = inspect.signature(Settings)

    def __init__(self, **options: Any) -> None:
        self.settings = Settings(**options)
        for library in LIBRARIES:
            import_extra(library, "task finetune", extra="finetune")
        self._root = Path(self.settings.data).expanduser().resolve()
        self._most_tested: int | None = None
        """largest number of windows in a test; None before the first one"""

    @staticmethod
    def status() -> str:
        if all(map(find_spec, LIBRARIES)):
            return "ready"
        return f"not installed: {install_command('finetune')}"

    def model(self) -> nn.Module:
        import peft

        base = _load_base(self.settings.model)
        shared = {id(tensor): tensor for tensor in (*base.parameters(), *base.buffers())}
        lora = self.settings.lora
        targets = lora.targets if isinstance(lora.targets, str) else [*lora.targets]
        config = peft.LoraConfig(
            r=lora.rank,
            lora_alpha=lora.alpha,  # type: ignore[arg-type]  # which peft only divides by r
            target_modules=targets,
            lora_dropout=lora.dropout,
            task_type="CAUSAL_LM",
        )
        with TaskError.about("task.lora", remedy="correct lora.targets"):
            model: nn.Module = peft.get_peft_model(copy.deepcopy(base, shared), config)
        return model

    def data(self, worker: int, workers: int) -> TensorDataset:
        share = self.settings.held_out
        texts = [each for each in read_samples(self._root) if not is_held_out(each, share)]
        own = self._share_of(worker, workers, texts, texts)
        _show_progress(f"preparing {len(own)} texts")
        problems: Problems = Counter()
        tokens = [each for _, each in tokenize(own, self._tokenizer, problems)]
        windows = pack(tokens, self.settings.context)
        if windows.left_out:
            problems["tokens that fit into no window of task.context"] = windows.left_out
        _warn_of(problems, self._root)
        if not len(windows.tokens):
            raise TaskError(
                f"there is no text in {self._root} for worker {worker} of {workers}",
                remedy="use more texts or fewer workers",
            )
        return TensorDataset(*map(torch.from_numpy, windows[:3]))

    def _share_of(
        self, worker: int, workers: int, values: Sequence[T], samples: Sequence[Sample]
    ) -> list[T]:
        """Return the `values` that belong to a worker; each has its sample in `samples`.

        The texts of a machine are divided among the workers that run there.
        """
        check_worker(worker, workers)
        here = world.here().here or range(workers)
        position = here.index(worker)
        if self.settings.sharding == "documents":
            return [*values[position :: len(here)]]
        sources = sorted({sample.source for sample in read_samples(self._root)})
        own = {*sources[position :: len(here)]}
        return [
            value for value, sample in zip(values, samples, strict=True) if sample.source in own
        ]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        scores, answers = self._scores_and_targets(model, batch)
        return cross_entropy(scores, answers)

    def _scores_and_targets(self, model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        """Return the scores [counted, vocabulary] and the right tokens [counted] of a batch."""
        device = next(model.parameters()).device
        tokens, counted, positions = (each.to(device) for each in batch)
        tokens = tokens.long()
        output = model(input_ids=tokens, position_ids=positions.long(), use_cache=False)
        scores: Tensor = output.logits[:, :-1][counted[:, 1:]]
        return scores.float(), tokens[:, 1:][counted[:, 1:]]

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        learnable = [each for each in model.parameters() if each.requires_grad]
        return torch.optim.AdamW(learnable, lr=self.settings.lr, weight_decay=0.0)

    # the test

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the loss on the held-out texts of this machine."""
        total, count = self._test(model, [tokens for _, tokens in self._tested])
        return {"loss": total / count} if count else {}

    def held_out_loss(self, model: nn.Module, worker: int, workers: int) -> tuple[float, int]:
        """Return the summed loss on a worker's held-out texts, and the number of tokens."""
        tokens = [tokens for _, tokens in self._tested]
        samples = [sample for sample, _ in self._tested]
        return self._test(model, self._share_of(worker, workers, tokens, samples))

    @cached_property
    def _tested(self) -> list[tuple[Sample, Tokens]]:
        """The held-out texts of this machine that are used for the test."""
        share = self.settings.held_out
        held_out = [each for each in read_samples(self._root) if is_held_out(each, share)]
        found = []
        total = 0
        for sample, tokens in tokenize(held_out, self._tokenizer, Counter()):
            if total >= self.settings.test_tokens:
                break
            found.append((sample, tokens))
            total += len(tokens.ids)
        if not found:
            warnings.warn(
                f"{self._root.name}: too few texts, so none is held out for a test. To hold out "
                f"more, set task.held_out above {share:g}",
                InputWarning,
                stacklevel=2,
            )
        return found

    def _test(self, model: nn.Module, texts: Iterable[Tokens]) -> tuple[float, int]:
        windows = pack(texts, self.settings.context)
        columns = [torch.from_numpy(each[: self._most_tested]) for each in windows[:3]]
        most = sys.maxsize
        total = 0.0
        count = 0
        begun_s = time.perf_counter()
        with evaluation_mode(model):
            for start in range(0, len(columns[0]), TOGETHER):
                if self._most_tested is None and time.perf_counter() - begun_s > TEST_S:
                    most = start
                    _show_progress(
                        f"the test would take long, so it uses {start:,} of {len(columns[0]):,} "
                        "windows of the held-out texts"
                    )
                    break
                batch = [column[start : start + TOGETHER] for column in columns]
                scores, answers = self._scores_and_targets(model, batch)
                total += float(cross_entropy(scores, answers, reduction="sum"))
                count += len(answers)
        if self._most_tested is None:
            self._most_tested = most
        return total, count

    @cached_property
    def _tokenizer(self) -> Any:
        return _load_tokenizer(self.settings.model)


def _warn_of(problems: Problems, root: Path) -> None:
    if problems:
        message = f"{root.name}: not used are {describe_problems(problems)}"
        warnings.warn(message, InputWarning, stacklevel=2)


def _show_progress(text: str) -> None:
    """Show in the live view and in the log what goes on before the training."""
    print(text, flush=True)
    world.here().report({"doing": text})


# the pretrained model


def _find_model(model: str) -> str:
    """Return the absolute path of a folder; any other name as it is.

    Raises TaskError for a path that does not exist, before a hub is asked for it.
    """
    path = Path(model).expanduser()
    if path.is_dir():
        return str(path.resolve())
    could_be_name = model.count("/") <= 1 and model[0] not in "/.~" and not path.exists()
    if not could_be_name:
        raise TaskError(f"there is no folder {model}", remedy="check task.model")
    return model


def _remedy_for_model(name: str, for_folder: str) -> str:
    """Return what to do if the model `name` cannot be opened."""
    if Path(name).is_dir():
        return for_folder
    return f"there is no folder {name} here, and no model of this name was found on Hugging Face"


@lru_cache(maxsize=1)
def _load_base(model: str) -> nn.Module:
    """Return the pretrained model, with the dtype in which it was saved."""
    from transformers import AutoModelForCausalLM

    name = _find_model(model)
    _show_progress(f"loading {name}")
    with TaskError.about(name, remedy=_remedy_for_model(name, "give a language model")):
        base: nn.Module = AutoModelForCausalLM.from_pretrained(name, dtype="auto")
    return base


@lru_cache(maxsize=1)
def _load_tokenizer(model: str) -> Any:
    from transformers import AutoTokenizer

    name = _find_model(model)
    with TaskError.about(
        name, remedy=_remedy_for_model(name, "give a folder that has a tokenizer too")
    ):
        tokenizer = AutoTokenizer.from_pretrained(name)
    if not tokenizer.is_fast:
        raise TaskError(
            f"the tokenizer of {name} cannot say where its tokens are in a text",
            remedy="use a model with a fast tokenizer, tokenizer.json",
        )
    return tokenizer
