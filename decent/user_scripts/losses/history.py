"""Keep what the batches have shown of one group of terms, and measure again if it changes."""

import math
from statistics import median

from decent.user_scripts.losses import scale
from decent.user_scripts.losses.scale import Scale, TermWeights
from decent.user_scripts.losses.terms import TermGroup

COMPARISONS = 6
"""batches that are compared with the largest one"""
NEAR = 0.3
"""An estimate of `scale.growth` is clear if it is so near to 0 or 1."""


class TermHistory:
    """The measurements of a group of terms, whose scale was `earlier` until its factors changed."""

    def __init__(self, earlier: Scale = Scale.UNCLEAR) -> None:
        self.scale = earlier
        self.ignores_batch = False
        """whether it is computed without the batch, as a penalty on weights is"""
        self.has_pairs = False
        self.is_opaque = False
        self.probed_size = 1
        """of the largest batch on which `coupling` has measured it"""
        self.awaited_until: int | None = None
        """the batch until which it asks for another size"""
        self._earlier = earlier
        self._batches = 0
        self._has_failed = False
        self._reference: TermWeights | None = None
        self._comparisons: list[Scale] = []
        self._growths: list[tuple[float, float]] = []
        self._factors: dict[int, tuple[int, list[float]]] = {}  # the latest, by the batch's size
        self._is_steady = True  # whether those have stayed the same while it was measured

    @property
    def has_one_size(self) -> bool:
        return not (self._has_failed or self._comparisons)

    @property
    def _is_settled(self) -> bool:
        return self._has_failed or len(self._comparisons) >= COMPARISONS

    @property
    def is_established(self) -> bool:
        """True once the terms were in enough batches for all comparisons, whatever their sizes."""
        return self._batches > COMPARISONS

    def follow(self, group: TermGroup, samples: int) -> TermHistory:
        """Note the factors of `group`. Return a new history if they have jumped, or else this."""
        self._batches += 1
        count = len(group.edges)
        factors = [*sorted({*group.factors}), *sorted(group.inner_factors)]
        count_before, before = self._factors.get(samples, (count, factors))
        self._factors[samples] = count, factors
        is_same = len(before) == len(factors) and all(map(scale.is_close, before, factors))
        if is_same and count == count_before:
            return self
        self._is_steady &= self.is_established
        if not self._is_steady:
            return self
        history = TermHistory(self.scale if count == count_before else Scale.UNCLEAR)
        return history.follow(group, samples)

    def needs_reading(self, samples: int) -> bool:
        """Return whether a batch of so many `samples` would show something new."""
        known = self._reference
        if known is None or known.is_blank or self._is_settled:
            return not self._is_settled
        return not math.isclose(samples, known.samples, rel_tol=3 * scale.TOLERANCE)

    def add(self, reading: TermWeights | None) -> None:
        """Compare `reading` with the largest batch so far. It is None if it has failed."""
        known = self._reference
        if reading is None:
            self._has_failed = True
            self.is_opaque = True
        elif known is None or known.is_blank:
            self._reference = reading
            self.is_opaque = reading.is_opaque
            self.ignores_batch = reading.is_weight
            if self.scale is Scale.UNCLEAR and (reading.is_weight or reading.is_plain_mean):
                self.scale = Scale.MEAN
        elif not reading.is_blank:
            self.has_pairs |= known.has_pairs and reading.has_pairs
            self.ignores_batch = reading.has_shapes_of(known)
            self._comparisons.append(scale.compare(known, reading))
            self._growths.append(scale.growth(known, reading))
            shown = scale.combine(self._comparisons)
            self.scale = self._earlier if shown is Scale.UNCLEAR else shown
            self._reference = max(known, reading, key=lambda each: each.samples)

    @property
    def awaits_growth(self) -> bool:
        """True after the first comparison, because `seems_sum` needs a second one."""
        return len(self._growths) == 1 and not self._is_settled

    @property
    def seems_sum(self) -> bool:
        """True if the values of a loss suggest that its only, unclear term is a sum.

        In doubt it is a mean, because no step is too long then.
        """
        if len(self._growths) < 2:
            return False
        by_values, by_weights = zip(*self._growths, strict=True)
        if self.is_opaque:
            return all(abs(each - 1) < NEAR for each in by_values[:3])
        return all(median(each) > 1 - NEAR for each in (by_values[:3], by_weights))
