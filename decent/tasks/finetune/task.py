"""The task `finetune`: an adapter on a pretrained language model, trained on private texts.

The pretrained model stays as it is; only the adapter (LoRA, Hu et al., arXiv 2106.09685) is
trained, exchanged and merged. The workers of one machine divide its texts among themselves, and no
text leaves the machine.
"""

import copy
import inspect
import math
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import msgspec
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from decent.errors import InputWarning, TaskError
from decent.extras import import_extra, install_command
from decent.files.run_folder import ANSWERS, PRETRAINED
from decent.files.writing import write_json
from decent.inputs.numbers import Count, Fraction, Positive, Spread, Whole
from decent.inputs.tables.notes import Notes
from decent.learning.task import Options, check_worker
from decent.model.modules import evaluation_mode
from decent.runtime import world
from decent.tasks.finetune.answers import answer_all, question_of
from decent.tasks.finetune.columns import Sample
from decent.tasks.finetune.packing import PackedSequences, pack, pack_on_disk
from decent.tasks.finetune.pretrained import (
    isolates_packed_texts,
    load_base,
    load_tokenizer,
    show_progress,
)
from decent.tasks.finetune.rows import Problems, dataset_bytes, find_data
from decent.tasks.finetune.samples import SHOW_S, SampleDatabase, is_held_out, read_samples
from decent.tasks.finetune.tokens import Tokens, tokenize

LIBRARIES = ("peft", "transformers")
BYTES_PER_TOKEN = 12
"""bytes to read from a large data set for each token that a run needs; plain text has about 4"""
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
class FinetuneOptions(Options):
    """The options of the task."""

    model: str = ""
    """a folder, or a name that transformers knows"""
    data: str = ""
    """a file, a folder that is read with all its subfolders, or a name on the hub (see `rows`)"""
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
    epochs: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 0.0
    """passes over each worker's texts, in place of `steps`"""
    load_in_4bit: bool = False
    """whether the base is quantised, which needs bitsandbytes"""
    gradient_checkpointing: bool = False
    """whether activations are computed again, which saves memory and takes longer"""
    full: bool = False
    """whether all weights are trained, in place of an adapter"""
    answers: Whole = 3
    """questions that the base and the result answer at the end"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.full and (self.load_in_4bit or self.lora != USUAL):
            raise TaskError(
                "full = true trains all weights, so it cannot be used with load_in_4bit or lora",
                remedy="remove one of them",
            )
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
    __signature__ = inspect.signature(FinetuneOptions)

    def __init__(self, **options: Any) -> None:
        self.settings = FinetuneOptions(**options)
        for library in LIBRARIES:
            import_extra(library, "task finetune", extra="finetune")
        self._root = find_data(self.settings.data)
        self._samples: SampleDatabase | None = None
        self._enough = math.inf
        """the windows that a worker needs"""
        self._most_tested: int | None = None
        """largest number of windows in a test; None before the first one"""

    @staticmethod
    def status() -> str:
        if all(map(find_spec, LIBRARIES)):
            return "ready"
        return f"not installed: {install_command('finetune')}"

    @property
    def _base_model(self) -> Any:
        return load_base(self.settings.model, self.settings.load_in_4bit)

    def model(self) -> nn.Module:
        import peft

        base = self._base_model
        if self.settings.full:
            model: Any = copy.deepcopy(base).float()
        else:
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
                model = peft.get_peft_model(copy.deepcopy(base, shared), config)
        if self.settings.gradient_checkpointing:
            with TaskError.about("task.gradient_checkpointing", remedy="turn it off"):
                enable = getattr(model, "activation_checkpointing_enable", None)  # its new name
                if enable is None:
                    model.gradient_checkpointing_enable({"use_reentrant": False})
                else:
                    enable()
        return cast(nn.Module, model)

    # the data

    def expect_samples(self, samples: int) -> None:
        """Limit data preparation to the `samples` packed sequences that each worker trains on."""
        if not self.settings.epochs:
            self._enough = samples

    @property
    def planned_epochs(self) -> float:
        """The number of epochs to train; 0 if the run's `steps` decide its length."""
        return self.settings.epochs

    def data(self, worker: int, workers: int) -> TensorDataset:
        check_worker(worker, workers)
        if self.settings.epochs and world.here().folder is None:
            message = "epochs is ignored: a simulation always trains for the configured steps"
            warnings.warn(message, InputWarning, stacklevel=2)
        share = self._needed_fraction_of_rows(workers)
        windows = self._training_windows(self._cached_samples(share), worker, workers, share < 1)
        while share < 1 and len(windows.tokens) < self._enough:
            share = min(1.0, 4 * share)
            windows = self._training_windows(self._read_samples(share), worker, workers, True)
        if not len(windows.tokens):
            raise TaskError(
                f"there is no text in {self._root} for worker {worker} of {workers}",
                remedy="use more texts or fewer workers",
            )
        return TensorDataset(*map(torch.from_numpy, windows[:3]))

    def _needed_fraction_of_rows(self, workers: int) -> float:
        """Estimate the fraction of the data set that the workers of this machine need."""
        settings = self.settings
        tokens = self._enough * settings.context * len(world.here().here or range(workers))
        if settings.sharding == "sources":  # which may have very different sizes
            return 1.0
        tokens += settings.test_tokens / max(settings.held_out, 0.01)
        return min(1.0, BYTES_PER_TOKEN * tokens / max(1, dataset_bytes(self._root)))

    def _cached_samples(self, share: float) -> SampleDatabase:
        """Return the cached samples; the first call reads a fraction `share` of the rows."""
        self._samples = self._samples or self._read_samples(share)
        return self._samples

    def _read_samples(self, share: float) -> SampleDatabase:
        if share < 1:
            show_progress(f"the run needs only a part of the data: reading {share:.1%} at random")
        return read_samples(self._root, share, show_progress)

    def _training_windows(
        self, samples: SampleDatabase, worker: int, workers: int, by_digest: bool
    ) -> PackedSequences:
        """Tokenize and pack a worker's training texts, and warn about dropped data."""
        problems: Problems = Counter()
        texts = (each for each in samples if not is_held_out(each, self.settings.held_out))
        is_own = self._shard_predicate(worker, workers, by_digest)
        own = (each for number, each in enumerate(texts) if is_own(number, each))
        tokens = (each for _, each in tokenize(_with_progress(own), self._tokenizer, problems))
        windows = pack_on_disk(tokens, self.settings.context, self._can_pack_texts, self._enough)
        if windows.left_out:
            problems["tokens that fit into no window of task.context"] = windows.left_out
        if problems:
            message = f"{Path(self._root).name}: skipped {Notes(problems).describe()}"
            warnings.warn(message, InputWarning, stacklevel=1)
        return windows

    def _shard_predicate(
        self, worker: int, workers: int, by_digest: bool = False
    ) -> Callable[[int, Sample], bool]:
        """Return a predicate of (index, sample) that selects this worker's shard of the data.

        The texts of a machine are divided among the workers that run there; `by_digest`, if these
        may have read different parts of them.
        """
        check_worker(worker, workers)
        here = world.here().here or range(workers)
        position = here.index(worker)
        if self.settings.sharding == "sources":
            own = sorted(self._cached_samples(1.0).sources)[position :: len(here)]
            return lambda number, sample: sample.source in own
        if by_digest:
            return lambda number, sample: sample.digest % len(here) == position
        return lambda number, sample: number % len(here) == position

    @cached_property
    def _can_pack_texts(self) -> bool:
        """Whether several texts may be packed into one sequence for this model."""
        packs = isolates_packed_texts(self._base_model)
        if not packs:
            show_progress("this model does not support packing, so each sequence holds one text")
        return packs

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        scores, answers = self._scores_and_targets(model, batch)
        return cross_entropy(scores, answers)

    def _scores_and_targets(self, model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        """Return the logits [tokens, vocabulary] and targets [tokens] at unmasked positions."""
        device = next(model.parameters()).device
        used = int(batch[1].any(0).nonzero().max()) + 1
        tokens, counted, positions = (each[:, :used].to(device) for each in batch)
        tokens = tokens.long()
        packing = {"position_ids": positions.long()} if self._can_pack_texts else {}
        output = model(input_ids=tokens, use_cache=False, **packing)
        scores: Tensor = output.logits[:, :-1][counted[:, 1:]]
        return scores.float(), tokens[:, 1:][counted[:, 1:]]

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        learnable = [each for each in model.parameters() if each.requires_grad]
        return torch.optim.AdamW(learnable, lr=self.settings.lr, weight_decay=0.0)

    # the test

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the loss on the held-out texts of this machine."""
        total, count = self._summed_test_loss(model, [tokens for _, tokens in self._test_samples])
        return {"loss": total / count} if count else {}

    def held_out_loss(self, model: nn.Module, worker: int, workers: int) -> tuple[float, int]:
        """Return the summed loss on a worker's held-out texts, and the number of tokens."""
        is_own = self._shard_predicate(worker, workers)
        own = [tokens for k, (sample, tokens) in enumerate(self._test_samples) if is_own(k, sample)]
        return self._summed_test_loss(model, own)

    @cached_property
    def _test_samples(self) -> list[tuple[Sample, Tokens]]:
        """The held-out texts of this machine that are used for the test."""
        share = self.settings.held_out
        held_out = takewhile(partial(is_held_out, share=share), self._cached_samples(1.0))
        found = []
        total = 0
        for sample, tokens in tokenize(held_out, self._tokenizer, Counter()):
            if total >= self.settings.test_tokens:
                break
            found.append((sample, tokens))
            total += len(tokens.ids)
        if not found:
            warnings.warn(
                f"{Path(self._root).name}: too few texts, so none is held out for a test. To "
                f"hold out more, set task.held_out above {share:g}",
                InputWarning,
                stacklevel=2,
            )
        return found

    def _summed_test_loss(self, model: nn.Module, texts: Iterable[Tokens]) -> tuple[float, int]:
        windows = pack(texts, self.settings.context, self._can_pack_texts)
        columns = [torch.from_numpy(each[: self._most_tested]) for each in windows[:3]]
        most = sys.maxsize
        total = 0.0
        count = 0
        begun_s = time.perf_counter()
        with evaluation_mode(model):
            for start in range(len(columns[0])):
                if self._most_tested is None and time.perf_counter() - begun_s > TEST_S:
                    most = start
                    show_progress(
                        f"the test would take long, so it uses {start:,} of {len(columns[0]):,} "
                        "windows of the held-out texts"
                    )
                    break
                batch = [column[start : start + 1] for column in columns]
                scores, answers = self._scores_and_targets(model, batch)
                total += float(cross_entropy(scores, answers, reduction="sum"))
                count += len(answers)
        if self._most_tested is None:
            self._most_tested = most
        return total, count

    def present_result(self, model: Any, folder: Path) -> None:
        """Save the tokenizer to `folder`, with sample answers from before and after training."""
        self._tokenizer.save_pretrained(folder / PRETRAINED if self.settings.full else folder)
        shortest = sorted(self._test_samples[:50], key=lambda each: len(each[1].ids))
        samples = [sample for sample, _ in shortest[: self.settings.answers]]
        if not samples:
            return
        show_progress("writing some answers of the base and of the result")
        after = [*answer_all(model, self._tokenizer, samples)]
        with nullcontext() if self.settings.full else model.disable_adapter():
            base = self._base_model if self.settings.full else model
            before = [*answer_all(base, self._tokenizer, samples)]
        rows = zip(map(question_of, samples), before, after, strict=True)
        answers = [dict(zip(("question", "base", "result"), row, strict=True)) for row in rows]
        write_json(folder / ANSWERS, {"answers": answers})

    @cached_property
    def _tokenizer(self) -> Any:
        return load_tokenizer(self.settings.model)


def _with_progress(samples: Iterable[Sample]) -> Iterator[Sample]:
    """Yield `samples`, and report the count so far every few seconds."""
    shown_s = time.perf_counter()
    show_progress("preparing the texts")
    for number, sample in enumerate(samples):
        if time.perf_counter() > shown_s + SHOW_S:
            shown_s = time.perf_counter()
            show_progress(f"preparing the texts: {number:,} so far")
        yield sample
