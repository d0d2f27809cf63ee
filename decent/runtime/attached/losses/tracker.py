"""Measure the losses on one loader's batches, and give each part the weight that it has alone."""

from __future__ import annotations

import math
from functools import partial
from statistics import median

from torch import Tensor

from decent.runtime.attached.losses import graph, scale
from decent.runtime.attached.losses.coupling import couples_samples
from decent.runtime.attached.losses.scale import Reading, Scale

COMPARISONS = 6
"""parts that are compared with the first batch"""
CALLS = 4
"""backward passes on one batch that are told apart, such as those of a GAN"""
ASKS_AT = 1, 17, 33
"""A loss that was seen on one size only asks for another size, after so many parts."""
NEAR = 0.3
"""An estimate of `scale.growth` is clear if it is so near to 0 or 1."""
KEY = "decent"
"""marks a term that has its factor, because two losses may share it"""
COUNTED = (
    "the loss is a mean over tokens or labels, and each worker takes it over its own part, as "
    "under DDP. So samples with few of them weigh more than alone; --set work.batches=whole avoids "
    "that"
)
ASSUMED = (
    "{why}, so decent assumes that it is a {kind} over samples. Otherwise use --set "
    "work.loss={other}, or --set work.batches=whole if it needs the whole batch"
)
OPAQUE = "the loss is compiled, or cannot be measured"
VARIES = "the weights in the loss change from batch to batch"
UNSEEN = (
    "decent cannot see the script's loss, and assumes that it is a mean over samples. Otherwise "
    "use --set work.batches=whole"
)
SKIPPED = (
    "the script has skipped a part of a batch. If it would not skip the whole batch, it learns "
    "less from it than alone; --set work.batches=whole avoids that"
)
EMPTY = "a part of a batch had no labels, which made its loss NaN. Such parts are left out"


class LossForm:
    """What is known of one loss of the script, which was first seen on so many `samples`."""

    def __init__(self, loss: Tensor, samples: int) -> None:
        self.parts = 0
        self.empty_parts = 0
        self.was_nan = False
        self.latest_value = loss.item()
        self.has_pairs = False
        self.scales = [Scale.UNCLEAR]
        """of its terms, or one for all"""
        self._first = _read(loss, samples)
        if self._first is not None and self._first.is_plain_mean:
            self.scales = [Scale.MEAN]
        self._comparisons: list[list[Scale]] = []
        self._growths: list[tuple[float, float]] = []

    @property
    def has_one_size(self) -> bool:
        return self._first is not None and not self._comparisons

    @property
    def is_settled(self) -> bool:
        return self._first is None or len(self._comparisons) >= COMPARISONS

    def measure(self, loss: Tensor, samples: int) -> None:
        """Compare `loss` with the first one, if the sizes of their batches differ enough."""
        first = self._first
        if first is None or math.isclose(samples, first.samples, rel_tol=3 * scale.TOLERANCE):
            return
        second = _read(loss, samples)
        if second is None or not 0 < abs(first.value) < math.inf:
            self._first = second
            return
        if not 0 < abs(second.value) < math.inf:
            return
        self.has_pairs |= first.has_pairs and second.has_pairs and samples > 1
        self._comparisons.append(scale.compare(first, second))
        self._growths.append(scale.growth(first, second))
        if len({*map(len, self._comparisons)}) > 1:
            self.scales = [scale.combine([each for row in self._comparisons for each in row])]
        else:
            self.scales = [scale.combine(each) for each in zip(*self._comparisons, strict=True)]

    @property
    def seems_sum(self) -> bool:
        """True if the other terms, or else the values, suggest that an unclear term is a sum.

        In doubt it is a mean, because no step is too long then.
        """
        if clear := {*self.scales} - {Scale.UNCLEAR}:
            return clear == {Scale.SUM}
        if self._first is None or len(self._growths) < 2:
            return False
        by_values, by_weights = zip(*self._growths, strict=True)
        if self._first.is_opaque:
            return all(abs(each - 1) < NEAR for each in by_values[:3])
        return all(median(each) > 1 - NEAR for each in (by_values[:3], by_weights))

    def are_sums(self, terms: int) -> list[bool]:
        """Return for each of so many `terms` whether it is a sum."""
        sums = [self.seems_sum if s is Scale.UNCLEAR else s is Scale.SUM for s in self.scales]
        return sums if len(sums) == terms else sums[:1] * terms

    def describe_difference(self) -> str:
        """Say how parts may differ from the whole batch; empty if they do not."""
        if Scale.UNCLEAR in self.scales:
            is_opaque = self._first is None or self._first.is_opaque or self.has_one_size
            kind, other = ("sum", "mean") if self.seems_sum else ("mean", "sum")
            return ASSUMED.format(why=OPAQUE if is_opaque else VARIES, kind=kind, other=other)
        return COUNTED if Scale.COUNTED in self.scales else ""

    def factor_for_empty_parts(self, share: float) -> float:
        """Return the factor that makes up for the parts without labels in batches with some."""
        empty = self.empty_parts / (self.parts + 1)
        if self.was_nan:  # so no whole batch is empty, or the script would fail alone
            return 1 / max(share, 1 - empty)
        if self.scales == [Scale.COUNTED]:
            return (1 - math.pow(empty, 1 / share)) / (1 - empty)
        return 1.0


class LossTracker:
    """The losses on the batches of one loader. `stated` is the value of `work.loss`."""

    def __init__(self, stated: str = "auto") -> None:
        self.couples_samples = False
        self.needs_other_size = False
        """whether the latest loss asks for a batch of another size, to be compared with"""
        self.differences: list[str] = []
        """between the parts and the whole batch, for the user"""
        self._stated = stated
        self._forms: dict[tuple[int, frozenset[object]], LossForm] = {}

    def before_backward(self, loss: Tensor, call: int, size: int, whole: int) -> float:
        """Prepare the graph of a `loss` on `size` samples of a `whole` batch.

        `call` counts the batch's earlier backward passes. Returns the factor by which the loss on
        the whole batch would be larger.
        """
        terms = graph.terms(loss)
        if not terms or whole < 2:
            return 1.0
        form = self._form_of(loss, terms, call, size)
        if not form.is_settled:
            form.measure(loss, size)
        if size == whole:
            self.needs_other_size = False
            return 1.0
        form.parts += 1
        if self._stated == "auto":
            is_unknown = form.has_one_size and Scale.UNCLEAR in form.scales
            self.needs_other_size = is_unknown and form.parts in ASKS_AT
            self.couples_samples |= form.has_pairs
            if form.parts >= (ASKS_AT[-1] if is_unknown else COMPARISONS):
                self._name(form.describe_difference())
            sums = form.are_sums(len(terms))
        else:
            sums = [self._stated == "sum"] * len(terms)
        self._leave_out_if_empty(loss, form)
        for_means = form.factor_for_empty_parts(size / whole) if len(terms) == 1 else 1.0
        for term, is_sum in zip(terms, sums, strict=True):
            factor = whole / size if is_sum else for_means
            if factor != 1 and (KEY, term.number) not in term.node.metadata:
                term.node.metadata[KEY, term.number] = factor
                term.node.register_prehook(partial(_multiply, term.number, factor))
        return whole / size if all(sums) else 1.0

    @property
    def has_seen_loss(self) -> bool:
        return bool(self._forms)

    def on_skipped_parts(self, count: int) -> None:
        """Note parts on which the script has not trained, as it may if they have no labels."""
        for form in self._forms.values():
            form.parts += count
            form.empty_parts += count
        self._name(SKIPPED)

    def _form_of(self, loss: Tensor, terms: list[graph.Edge], call: int, size: int) -> LossForm:
        """Return what is known of `loss`. A loss with other operations is measured anew."""
        nodes = [each.node for each in terms]
        operations = frozenset((n.name(), getattr(n, "_saved_reduction", 0)) for n in nodes)
        key = min(call, CALLS - 1), operations
        if key not in self._forms:
            is_new = all(operations != known for _, known in self._forms)
            if is_new and self._stated == "auto" and size > 1:
                try:
                    self.couples_samples |= couples_samples(loss, size)
                except Exception:  # a measurement must not end the script
                    self._name(ASSUMED.format(why=OPAQUE, kind="mean", other="sum"))
            self._forms[key] = LossForm(loss, size)
        return self._forms[key]

    def _leave_out_if_empty(self, loss: Tensor, form: LossForm) -> None:
        value = loss.item()
        if math.isnan(value) and scale.leave_out_empty_means(loss):
            form.empty_parts += 1
            form.was_nan = True
            loss.data.fill_(form.latest_value)  # or the script's sums of losses would be NaN
            self._name(EMPTY)
        elif not value:  # the script may avoid the NaN itself
            form.empty_parts += 1
        else:
            form.latest_value = value

    def _name(self, difference: str) -> None:
        if difference and difference not in self.differences:
            self.differences.append(difference)


def _read(loss: Tensor, samples: int) -> Reading | None:
    try:
        return Reading(loss, samples)
    except Exception:  # such as a lack of memory, or a sparse gradient
        return None


def _multiply(
    number: int, factor: float, gradients: tuple[Tensor | None, ...]
) -> tuple[Tensor | None, ...]:
    return tuple(
        g * factor if k == number and g is not None else g for k, g in enumerate(gradients)
    )
