"""The count of samples that were left out, next to a table of all samples."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.worker.parts.bounds import PartSizes
from decent.worker.parts.coverage import Coverage

bounds = st.none() | st.sampled_from([(0, 4), (4, 4), (2, 5), (0, 8)])


@given(st.lists(st.tuples(bounds, bounds, bounds), min_size=2), st.integers(0, 1))
def test_overlaps_do_not_hide_gaps(
    steps: list[tuple[tuple[int, int] | None, ...]], first: int
) -> None:
    workers = [Coverage(me) for me in range(3)]
    is_taken = np.zeros((len(steps), 8), bool)
    for step, parts in enumerate(steps):
        for me, part in enumerate(parts):
            if part is not None:
                is_taken[step, part[0] : sum(part)] = True
                workers[me].on_step(step, PartSizes(8).cut(*part, step), 8)
                workers[0].hear(me, workers[me].latest)
    counted = workers[0].left_out(range(first, len(steps)), 8)
    assert counted == pytest.approx(1 - is_taken[first:].mean())
