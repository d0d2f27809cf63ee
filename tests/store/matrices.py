"""Changes of weight matrices, for the tests of factors."""

import numpy as np
from hypothesis import strategies as st

from decent.schedule import stream
from decent.worker.slots import Array

STEP = 0.001
ANY_SHAPES = st.lists(st.lists(st.integers(0, 40), max_size=3).map(tuple), min_size=1, max_size=5)


def change(rows: int, columns: int, *seed: int) -> Array:
    """Return a matrix whose singular values fall as those of trained weights do."""
    random = stream(0, "change", *seed)
    rank = min(rows, columns)
    left = random.normal(size=(rows, rank)) / np.arange(1, rank + 1) ** 0.7
    return (STEP * left @ random.normal(size=(rank, columns))).astype(np.float32)
