"""Find out whether a method reaches other workers only through its `Problem`.

In a simulation, `x.mean(0)` is the mean of all workers. In a real process it is the worker's own
row, so the method would silently be another one. The trial runs the method on a small objective
with all rows, of which only one is finite. The channel gives that row finite values, so a NaN can
only reach it in another way.
"""

import io
import math
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout
from itertools import islice

import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.learning.objective import Objective
from decent.learning.trainer import keeping_random_states
from decent.simulation.rounds.channel import Channel, Ints, Matrix
from decent.simulation.rounds.problem import Method, Problem
from decent.topology import Topology
from decent.topology.varying import Varying

MOST_ROUNDS = 2000
SIZE = 100
"""parameters of the trial's objective"""


class _Bowl(Objective):
    """f_i(x) = ‖x − c_i‖²/2 for the `centres` c [n, d]."""

    mu = 1.0
    L = 2.0  # an upper bound, because some methods divide by L − μ

    def __init__(self, centres: Tensor) -> None:
        self.n, self.size = centres.shape
        self.dtype = centres.dtype
        self._centres = centres

    def gradients(self, points: Tensor, workers: Tensor, drawn: Tensor) -> tuple[Tensor, Tensor]:
        gradients = points - self._centres[workers]
        return gradients, gradients.square().sum(1) / 2

    def dual_gradients(self, y: Tensor, workers: Tensor) -> Tensor:
        return y + self._centres[workers]


class _Echo(Channel):
    """Gives each worker what it has sent itself, so nothing passes between rows."""

    def __init__(self, me: int, marks: Tensor) -> None:
        super().__init__(len(marks))
        self._me = me
        self._marks = marks

    def multiply(self, matrix: Matrix, rows: Tensor, times: int) -> Tensor:
        row_sums = matrix.tensor(rows, times) @ torch.ones_like(rows[:, :1])
        return row_sums * rows + self._marks.to(rows)

    def swap(self, edges: Ints, messages: Tensor) -> tuple[Tensor, Tensor]:
        return messages, messages + self._marks[self.ends(edges)].to(messages)

    def mean(self, rows: Tensor, shares: Tensor | None) -> Tensor:
        return rows[self._me, None].clone()


def check_own_row(
    make: Callable[[], Method],
    me: int,
    topology: Topology,
    mixing: Varying,
    steps: int,
    dtype: torch.dtype,
) -> None:
    """Raise ConfigError if the row of worker `me` depends on other rows, apart from messages.

    `make` returns a new method. One that cannot run on the trial's objective passes.
    """
    n = topology.n

    def first_nan(mark: float, rounds: int) -> int | None:
        """Return the first round with a NaN in the worker's row, if `mark` is in all others."""
        marks = torch.full((n, 1), mark, dtype=dtype)
        marks[me] = 0
        values = torch.randn(n + 1, SIZE, dtype=dtype, generator=torch.Generator().manual_seed(0))
        start = values[0] + marks
        problem = Problem(
            _Bowl(values[1:] + marks), mixing, topology, start, channel=_Echo(me, marks)
        )
        with keeping_random_states():
            for number, latest in enumerate(islice(make().rounds(problem), rounds + 1)):
                if not latest.points[me].isfinite().all():
                    return number
                if latest.gradients >= steps:
                    break
        return None

    try:
        with warnings.catch_warnings(action="ignore"), redirect_stdout(io.StringIO()):
            found = first_nan(math.nan, MOST_ROUNDS)
            if found is None or first_nan(0.0, found) is not None:
                return
    except Exception:  # the method may need its own task; the run shows any real error
        return
    raise ConfigError(
        f"the method {make().name} reads the rows of other workers directly, as x.mean(0) does, "
        "but a real process has only its own row",
        remedy="send them by problem.mix, problem.matrix, problem.swap or problem.mean, or run "
        "the method by decent simulate",
    )
