"""Watch the variables of a script that begin at 0, and complete those that sum over samples."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from numbers import Integral, Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decent.user_scripts.fast_forward.past import SUMS, Past
from decent.user_scripts.sums.gains import PATIENCE, Batch, Gains, Kind, Scalar
from decent.user_scripts.sums.variables import Path, Variables, name_of

MOST_VALUES = 10_000
"""A larger array holds data or weights."""
TORCH_SUM = 2
"""torch's number for the reduction "sum\""""


@dataclass
class Sum:
    """A variable that began at 0 by this `measure`."""

    path: Path
    measure: Callable[[Any], Any]
    gains: Gains = field(default_factory=Gains)
    before: Any = 0
    """its measure before the present batch"""
    owed: Any = 0
    """what the other workers' samples would have added, and decent has not added yet"""
    entries: int = 0
    """the length of a list before the present batch"""
    is_appended_to: bool = False

    def restart(self, value: Any) -> None:
        """Follow the variable from this `value` on."""
        self.before = self.measure(value)
        self.owed = 0
        self.entries = len(value) if type(value) is list else 0

    def follow_list(self, value: list[Any], is_observed: bool) -> bool:
        """Return whether a list has to be measured after this batch.

        Measuring one that grows takes ever longer, and waits for the GPU if it holds tensors.
        """
        earlier = self.entries
        self.entries = len(value)
        self.is_appended_to |= 0 < earlier < len(value)
        if self.is_appended_to and is_observed:
            self.before = self.measure(value[:earlier])
        return is_observed or not self.is_appended_to

    def advance(self, value: Any, share: float) -> None:
        """Follow `value` over a `share` of a batch. A tensor is not read, so no GPU is awaited."""
        now = self.measure(value)
        goes_on = 1 * (abs(now) >= abs(now - self.before))  # or the script has set it to 0
        gain = now - goes_on * self.before
        self.owed = goes_on * self.owed + gain * (1 / share - 1)
        self.before = now

    def complete(self, value: Any) -> Any:
        """Return `value` with what is owed, in its own type."""
        if isinstance(value, Tensor):
            added = (self.owed.round() if _is_integer(value) else self.owed).to(value.dtype)
        else:
            added = round(float(self.owed)) if _is_integer(value) else float(self.owed)
        self.owed = self.owed - added
        self.before = self.before + added
        return value + added


class PassSums:
    """The sums that a script keeps over the passes of one loader, which may be `in_order`.

    The `past` has their values after each batch, because a fast-forward gives other parts.
    """

    def __init__(self, past: Past, in_order: bool = False) -> None:
        self.whole_because = ""
        """why the samples of a batch cannot be divided"""
        self.adds_batches = False
        """whether the script has to get every batch of a step"""
        self._past = past
        self._was_replayed = False  # the batch before
        self._in_order = in_order
        self._sums: list[Sum] = []
        self._empty = set[Path]()  # dictionaries, which get their sums with the first batch
        self._batches = 0
        self._begins_pass = True
        self._was_whole = True
        self._loss: tuple[Tensor, bool] | None = None
        self._began_s = 0.0

    @property
    def needs_other_size(self) -> bool:
        """True while a variable has to be seen on a batch of another size."""
        return any(each.gains.needs_other_size for each in self._sums)

    def begin_pass(self) -> None:
        """Note the values with which a pass begins."""
        self._loss = None
        self._begins_pass = True
        variables = Variables()
        if not self._batches:
            found = [each for path, value in variables for each in _sums_of(path, value)]
            self._sums = [each for each in found if each.measure(variables[each.path]) == 0]
            self._empty = {p for p, each in variables if isinstance(each, dict) and not each}
        for each in self._sums:
            each.restart(variables[each.path])

    def on_loss(self, loss: Tensor, is_sum: bool) -> None:
        """Note a loss on the present batch."""
        self._loss = loss.detach(), is_sum

    def after_batch(self, size: int, whole: int, width: int = 1) -> None:
        """Complete the sums, after the script has got `size` samples of a `whole` batch.

        Each has `width` values.
        """
        now_s = time.perf_counter()
        batch = Batch(size, now_s - self._began_s, {}, self._past.numbers, self._begins_pass)
        self._past.numbers = None
        if self._replay():
            return
        self._begins_pass &= self._loss is None
        self._batches += self._loss is not None
        may_show_more = size < whole or not self._was_whole or self._batches <= PATIENCE
        if (self._sums or self._empty) and self._batches and not self.whole_because:
            variables = Variables()
            self._add_new_entries(variables)
            for each in self._sums:
                if (value := variables[each.path]) is None:
                    continue
                is_observed = each.gains.kind is Kind.UNKNOWN and may_show_more and bool(self._loss)
                if type(value) is list and not each.follow_list(value, is_observed):
                    continue
                if self._was_replayed and isinstance(value, Tensor):  # it was handed over
                    each.before = each.measure(value)
                before = each.before
                each.advance(value, size / whole)
                if is_observed:
                    self._observe(variables, each, float(before), batch, width)
                if each.gains.kind is Kind.SAMPLES and size < whole and _is_number(value):
                    variables[each.path] = each.complete(value)
            if numbers := self._plain_numbers(variables):
                self._past.exchange(SUMS, {name: each for name, (_, each) in numbers.items()})
            self._sums = [each for each in self._sums if each.gains.kind is not Kind.OTHER]
            if may_show_more and any(each.gains.needs_read_numbers for each in self._sums):
                self._past.numbers = set()
        self._was_replayed = False
        self._was_whole = size == whole
        self._loss = None
        self._began_s = now_s

    def _plain_numbers(self, variables: Variables) -> dict[str, tuple[Sum, float]]:
        values = [(each, variables[each.path]) for each in self._sums]
        return {name_of(e.path): (e, value) for e, value in values if type(value) in (int, float)}

    def _replay(self) -> bool:
        """Give the sums their recorded values, and return whether the past has this batch."""
        if not self._past.has_present_row:
            return False
        recorded = self._past.exchange(SUMS, None)
        variables = Variables()
        self._add_new_entries(variables)
        for name, (each, _) in self._plain_numbers(variables).items():
            if isinstance(recorded, dict) and type(recorded.get(name)) in (int, float):
                variables[each.path] = recorded[name]
        for each in self._sums:
            each.restart(variables[each.path])
        self._batches = self._batches or 1
        self._begins_pass = False
        self._was_replayed = True
        self._loss = None
        self._began_s = time.perf_counter()
        return True

    def _add_new_entries(self, variables: Variables) -> None:
        for path, value in variables if self._empty else ():
            if {path[:-1], path[:-2]} & self._empty:
                self._sums += _sums_of(path, value)
        self._empty = set()

    def _observe(
        self, variables: Variables, watched: Sum, before: float, batch: Batch, width: int
    ) -> None:
        """Judge a variable by its latest gain, and ask for whole batches if it needs them."""
        now = float(watched.before)
        gain = now - before
        if gain and not batch.scalars:
            batch.scalars.update(self._scalars(variables, width))
        value = variables[watched.path]
        gains = watched.gains
        latest = value[-1] if type(value) is list and value else value
        gains.add(before, now, batch, _is_integer(value), is_array=hasattr(latest, "dtype"))
        counts_samples = gain == batch.size > 1
        because = ""
        if _is_number(value):
            self.adds_batches |= bool(gain and before and now) and gains.follows_loss
            if gains.kind is Kind.UNCLEAR:
                because = "decent cannot tell whether {} is a sum over samples"
            elif counts_samples and self._in_order and self._batches == 1:
                because = "{} follows the place in a loader that is not shuffled"
        elif gains.kind is Kind.SAMPLES or (counts_samples and self._batches == 1):
            because = "{} collects something of every sample"
        elif gains.kind is Kind.UNCLEAR or not gains.has_grown:
            gains.kind = Kind.OTHER  # lists are mostly logs
        if because:
            self.whole_because = because.format(variables.describe(watched.path))

    def _scalars(self, variables: Variables, width: int) -> dict[Any, Scalar]:
        """Return the numbers that the script may have added, or multiplied by the batch's size."""
        assert self._loss is not None
        loss, is_sum = self._loss
        found: dict[Any, Scalar] = {"one": Scalar(1, None), "width": Scalar(width, None)}
        found["loss"] = Scalar(loss.item(), is_sum)
        for path, value in variables:
            if _is_number(value) and not _is_integer(value):
                node = getattr(value, "grad_fn", None)
                reduction = getattr(node, "_saved_reduction", 0)  # private, as in `losses.scale`
                adds_samples = node and (is_sum or "Sum" in node.name() or reduction == TORCH_SUM)
                found[path] = Scalar(float(_total(value)), adds_samples)
        return found


def _sums_of(path: Path, value: Any) -> list[Sum]:
    """Return the ways in which a variable could be a sum."""
    if type(value) is list and len(value) <= MOST_VALUES and all(map(_is_number, value)):
        return [Sum(path, _total), Sum(path, _rows)]
    return [Sum(path, _total)] if _is_number(value) or _is_small_array(value) else []


def _total(value: Any) -> Any:
    """Return a copy of a number, or the sum of the numbers in an array or a list; else 0."""
    if _is_small_array(value):
        return (value.detach() if isinstance(value, Tensor) else value).sum()
    if type(value) is list:
        return sum(float(_total(each)) for each in value if _is_number(each))
    return value if _is_number(value) else 0


def _rows(value: Any) -> int:
    """Count the entries of a list, and of the arrays and lists in it."""
    entries = value if type(value) is list else []
    return sum(len(e) if getattr(e, "ndim", 0) or type(e) is list else 1 for e in entries)


def _is_small_array(value: Any) -> bool:
    if type(value) is np.ndarray:
        return value.dtype.kind in "iuf" and value.size <= MOST_VALUES
    if type(value) is not Tensor or value.layout is not torch.strided or value.is_nested:
        return False
    is_odd = value.is_complex() or value.is_meta or value.is_quantized or value.itemsize == 1
    return not is_odd and value.numel() <= MOST_VALUES


def _is_number(value: Any) -> bool:
    if type(value) in (Tensor, np.ndarray):
        return _is_small_array(value) and math.prod(value.shape) == 1
    return issubclass(type(value), Real) and not isinstance(value, bool)


def _is_integer(value: Any) -> bool:
    if isinstance(value, Tensor):
        return not value.is_floating_point()
    return value.dtype.kind != "f" if type(value) is np.ndarray else isinstance(value, Integral)
