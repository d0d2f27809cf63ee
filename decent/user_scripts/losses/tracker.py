"""Measure the losses on one loader's batches, and give each part the weight that it has alone."""

from collections.abc import Hashable
from functools import partial

from torch import Tensor

from decent.user_scripts.losses import graph
from decent.user_scripts.losses.batch_norm import has_flat_norm
from decent.user_scripts.losses.coupling import couples_samples
from decent.user_scripts.losses.history import TermHistory
from decent.user_scripts.losses.labels import LabelCounts
from decent.user_scripts.losses.scale import Scale, TermWeights
from decent.user_scripts.losses.terms import LossTerms, TermGroup

CALLS = 4
"""backward passes on one batch that are told apart, such as those of a GAN"""
PATIENCE = 32
"""A term that was seen on one size only asks for another size for so many batches."""
POWERS = {Scale.SUM: 1, Scale.SHARED: -1}
"""of the batch's size with which terms grow; 0 for all others"""
KEY = "decent"
"""marks a term that has its factor, because two losses may share it"""
COUNTED = (
    "the loss is a mean over tokens or labels, and each worker can count only those of its own "
    "part. So samples may not weigh exactly as much as alone; --set work.batches=whole avoids that"
)
ASSUMED = (
    "{why}, so decent assumes that it is a {kind} over samples. Otherwise use --set "
    "work.loss={other}, or --set work.batches=whole if it needs the whole batch"
)
OPAQUE = "the loss cannot be measured"
VARIES = "the weights in the loss change from batch to batch"
SKIPPED = (
    "the script has skipped a part of a batch. If it would not skip the whole batch, it learns "
    "less from it than alone; --set work.batches=whole avoids that"
)
EMPTY = "a part of a batch had no labels, which made its loss NaN. Such parts are left out"


class LossTracker:
    """The losses on the batches of one loader. `stated` is the value of `work.loss`."""

    def __init__(self, stated: str = "auto") -> None:
        self.couples_samples = False
        self.is_compiled = False
        """whether compiled code hides if the loss compares samples, and the user has not said so"""
        self.is_unclear = False
        """whether parts may change the balance between the terms of a loss"""
        self.differences: list[str] = []
        """between the parts and the whole batch, for the user"""
        self.has_flat_norm = False
        """see `batch_norm`"""
        self._stated = stated
        self._batches = 0
        self._histories: dict[Hashable, TermHistory] = {}
        self._labels: dict[int, LabelCounts] = {}

    @property
    def needs_other_size(self) -> bool:
        """True while a new term asks for a batch of another size, to be compared with."""
        return any(
            self._batches < (each.awaited_until or 0) and each.has_one_size
            for each in self._histories.values()
        )

    @property
    def is_unseen(self) -> bool:
        """True if no loss on the batch was seen, and the user has not stated that it is a mean."""
        has_none = all(each.ignores_batch for each in self._histories.values())
        return has_none and self._stated != "mean"

    def before_backward(self, loss: Tensor, call: int, size: int, whole: int) -> float:
        """Prepare the graph of a `loss` on `size` samples of a `whole` batch.

        `call` counts the batch's earlier backward passes. Returns the factor by which the loss on
        the whole batch would be larger.
        """
        self._batches += not call
        if self._batches == 1:
            self.has_flat_norm |= has_flat_norm(loss, size)
        call = min(call, CALLS - 1)
        terms = LossTerms(loss)
        if not terms.groups or whole < 2:
            return 1.0
        histories = [self._measure(loss, terms, call, key, size, whole) for key in terms.groups]
        if call not in self._labels:
            self._labels[call] = LabelCounts(loss.item())
        if size == whole:
            return 1.0
        labels = self._labels[call]
        may_vary = any(each.scale is Scale.COUNTED or not each.is_established for each in histories)
        labels.add(loss, [*terms.groups.values()], may_vary)
        if labels.was_nan:
            self._name(EMPTY)
        groups = [*zip(terms.groups.values(), histories, strict=True)]
        sample_terms = sum(len(group.edges) for group, each in groups if not each.ignores_batch)
        are_sums = sample_terms > 0
        for group, history in groups:
            self._review_part(history, terms, size)
            power = self._power(history, terms)
            factor = (whole / size) ** power
            if not (power or history.ignores_batch):
                are_sums = False
                if sample_terms == 1:
                    factor = labels.factor(group, size, whole, history.scale is Scale.COUNTED)
            if factor != 1:
                _multiply_gradients(group, factor)
        return whole / size if are_sums else 1.0

    def on_skipped_parts(self, count: int) -> None:
        """Note parts on which the script has not trained, as it may if they have no labels."""
        for each in self._labels.values():
            each.add_skipped(count)
        self._name(SKIPPED)

    def _measure(
        self, loss: Tensor, terms: LossTerms, call: int, key: Hashable, size: int, whole: int
    ) -> TermHistory:
        """Return what is known of one group of `terms`, after it was measured if that is due."""
        group = terms.groups[key]
        history = (self._histories.get((call, key)) or TermHistory()).follow(group, size)
        self._histories[call, key] = history
        # A later term is read on a part, on a whole batch, and on parts again. Otherwise a weight
        # that doubles once could not be told from a division by the batch's size.
        is_due = size < whole or self._batches <= 1 or history.awaited_until is not None
        if is_due and history.needs_reading(size):
            try:
                history.add(TermWeights(loss, terms, group, size))
            except Exception:  # such as a lack of memory, or a sparse gradient
                history.add(None)
        if size > history.probed_size and self._stated == "auto" and not history.ignores_batch:
            history.probed_size = size
            self.is_compiled |= any(graph.is_compiled(each.node) for each in group.edges)
            try:
                self.couples_samples |= couples_samples(group.edges, size)
            except Exception:  # a measurement must not end the script
                self._name(ASSUMED.format(why=OPAQUE, kind="mean", other="sum"))
        self._judge(history, terms)
        return history

    def _judge(self, history: TermHistory, terms: LossTerms) -> None:
        """Ask for whole batches if the comparisons of a term show that parts are not safe.

        A wrong guess for the only term of a loss changes the length of its steps. Among several
        terms, it would change what the model learns.
        """
        if self._stated == "auto" and not history.has_one_size:
            self.couples_samples |= history.has_pairs
            self.is_unclear |= history.scale is Scale.MIXED
            self.is_unclear |= history.scale is Scale.UNCLEAR and not terms.are_alike

    def _review_part(self, history: TermHistory, terms: LossTerms, size: int) -> None:
        """Let a new term ask for another size, and name how its part may differ from the whole."""
        if history.awaited_until is None:
            is_plain = self._batches <= 1 and history.scale is Scale.MEAN  # in the first batch
            history.awaited_until = 0 if is_plain else self._batches + PATIENCE
        is_overdue = self._batches >= history.awaited_until
        is_final = is_overdue if history.has_one_size else history.is_established
        if self._stated != "auto" or self.is_unclear or not is_final:
            return
        if history.scale is Scale.COUNTED:
            self._name(COUNTED)
        elif history.scale is Scale.UNCLEAR:
            # On a single sample, a script may use operations that no other size has.
            if size > 1 and not terms.are_alike:
                self.is_unclear = True
            elif not history.awaits_growth:
                why = OPAQUE if history.is_opaque or history.has_one_size else VARIES
                kind, other = ("sum", "mean") if self._power(history, terms) else ("mean", "sum")
                self._name(ASSUMED.format(why=why, kind=kind, other=other))

    def _power(self, history: TermHistory, terms: LossTerms) -> int:
        """Return the power of the batch's size with which a term is taken to grow."""
        if not history.ignores_batch:
            if self._stated != "auto":
                return int(self._stated == "sum")
            if history.scale is Scale.UNCLEAR:
                return int(terms.are_alike and history.seems_sum)
        return POWERS.get(history.scale, 0)

    def _name(self, difference: str) -> None:
        if difference not in self.differences:
            self.differences.append(difference)


def _multiply_gradients(group: TermGroup, factor: float) -> None:
    for term in group.edges:
        if (KEY, term.number) not in term.node.metadata:
            term.node.metadata[KEY, term.number] = factor
            term.node.register_prehook(partial(_multiply, term.number, factor))


def _multiply(
    number: int, factor: float, gradients: tuple[Tensor | None, ...]
) -> tuple[Tensor | None, ...]:
    return tuple(
        g * factor if k == number and g is not None else g for k, g in enumerate(gradients)
    )
