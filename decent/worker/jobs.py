"""The jobs that a worker gives to its store, their results, and the queue between the two.

The worker decides, and the store (`decent.store`) computes. It has the parameters x, and vectors of
integers that jobs name by a number: the common model of the default method, or the z of an edge.
Both are called a *reference* here. A reference is divided into pieces.

In a real run, the training process runs the jobs after its optimizer's step, and while it waits.
Jobs that change something run in their order. `Encode`, `Read` and `Sample` run after all others
that are waiting, so they see the latest parameters. A simulation runs each job at once.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from decent.worker.codes.tensors import Block
from decent.worker.codes.vectors import Vector
from decent.worker.instrument import Array

SAMPLED_PARAMETERS = 4096
"""`Sample` returns about this many."""
SAMPLED_INTEGERS = 64
"""The ends of an edge compare about this many values of z. Stored halves have their checksum."""
SAMPLED_CHANGES = 512


@dataclass
class Job:
    """The base of all jobs. Alone it does nothing, and marks a place in the queue."""


# references


@dataclass
class Create(Job):
    """Make a reference of zeros, or of the rounded parameters, and forget all about the former.

    The result is None for zeros. Otherwise it has each piece's checksum and largest parameter.
    """

    reference: int
    spans: Sequence[slice]
    from_parameters: bool


@dataclass
class Free(Job):
    reference: int


@dataclass
class Load(Job):
    """Replace the parameters by a reference. Held terms and the error feedback are dropped."""

    reference: int


@dataclass
class PieceJob(Job):
    reference: int
    piece: int


@dataclass
class ReadIntegers(PieceJob):
    """Return a copy of a piece."""


@dataclass
class AddIntegers(PieceJob):
    start: int
    integers: Array


class Term(NamedTuple):
    """What one `vector` v adds: round(`multiple`·v) to the reference, and `factor`·v to x."""

    vector: Vector
    multiple: float = 0.0
    factor: float = 0.0
    sent: float = 0.0
    """If the piece has error feedback, `sent`·v also moves from there to x."""


@dataclass
class Apply(PieceJob):
    """Add the `terms`. If `held` is given, it replaces the terms that x is to get later."""

    terms: Sequence[Term]
    held: Sequence[Term] | None = None


# encoding


class Code(Enum):
    """What `Encode` computes from the difference d, and returns in `Difference.arrays`."""

    NONE = auto()
    SIGNS = auto()
    """Each group's scale, and the codes of `dense`."""
    TWO_BITS = auto()
    """The same, and by how much each row of groups lowers the squared norm."""
    THIRDS = auto()
    """As TWO_BITS, with a scale that leaves a third of each group's largest value."""
    FACTORS = auto()
    """For each block M with the basis B: L = B·Mᵀ and L·M. For a block of one row, that row."""
    LARGEST = auto()
    """The positions and values of about a `share` of d. Unused places have the position −1."""
    VALUES = auto()
    """All of d."""


class SetAside(NamedTuple):
    """Keep the unsent changes out of x (see `continuous.drift`)."""

    look_ahead: float
    pace: float


@dataclass
class Encode(PieceJob):
    """Return the `Difference` d = x − reference, plus the held terms and the error feedback."""

    code: Code
    sampled: tuple[int, int] = SAMPLED_CHANGES, SAMPLED_INTEGERS
    """About so many values of d and of the reference are returned."""
    share: float = 0.0
    blocks: Sequence[Block] = ()
    bases: Sequence[Array | None] = ()
    finds_zeros: bool = False
    sums_reference: bool = False
    set_aside: SetAside | None = None
    """With None, the error feedback returns to x."""


class Difference(NamedTuple):
    """The result of `Encode`. It is None instead if the reference is gone."""

    norm: float
    sample: Array
    integers: Array
    """A sample of the reference. If the job `sums_reference`, the sum of all follows."""
    has_zeros: bool
    """Whether the job has found zeros that its code would not keep."""
    arrays: Sequence[Array]


@dataclass
class ReadFeedback(Job):
    """Return the error feedback of each piece that has some, for a checkpoint."""

    reference: int


@dataclass
class WriteFeedback(PieceJob):
    fields: Sequence[Any]


# the parameters


@dataclass
class Read(Job):
    """Return a copy of the parameters in `span`."""

    span: slice


@dataclass
class Add(Job):
    start: int
    values: Array


@dataclass
class Write(Job):
    start: int
    values: Array


@dataclass
class Sample(Job):
    """Return evenly spread parameters, and what jobs have added to them since the first sample."""


@dataclass
class SetRateFactor(Job):
    """Multiply the learning rates of the next steps by `factor`."""

    factor: float


@dataclass
class SetResidual(Job):
    """Add `own`·x + `values` to the gradients of the next steps, as DADAO does."""

    own: float
    values: Array


type Numbered = tuple[int, Job]
type Then = Callable[[Any], None]
type Observe = Callable[[slice], AbstractContextManager[object]]
"""Returns the context in which the store changes a span of the parameters."""


class Store(Protocol):
    """A store in the worker's own process."""

    def run_now(self, jobs: Sequence[Numbered], step: int, observe: Observe) -> dict[int, Any]:
        """Run the `jobs` after so many local steps, and return their results by number."""


class Jobs:
    """The queue of one worker's jobs. The driver takes them, and reports their results."""

    def __init__(self) -> None:
        self.waiting = deque[Numbered]()
        """The numbered jobs that the driver has yet to take."""
        self.count = 0
        self.done = 0
        """All jobs up to this number have run."""
        self.step = 0
        """The local steps in the parameters that the latest results describe."""
        self.lag = 1
        """The steps that a job may wait for its run."""
        self.changes = 0
        """Counts the jobs that change the parameters by a reference."""
        self.slow: Sequence[int] = ()
        """The references in host memory, if others are on the model's device."""
        self.on_added: Callable[[], None] = lambda: None
        self.finish: Callable[[], None] = lambda: None
        """Blocks until all jobs have run. Call it only while training waits for the worker."""
        self.result_number = 0
        """The number of the job whose result is being passed on."""
        self._callbacks: dict[int, Then] = {}
        self._references = 0

    @property
    def is_idle(self) -> bool:
        return self.done == self.count

    def new_reference(self) -> int:
        self._references += 1
        return self._references

    def add(self, job: Job, then: Then | None = None) -> None:
        """Queue a job. `then` gets its result, perhaps before this call returns."""
        self.count += 1
        self.changes += isinstance(job, Apply | Load)
        self.waiting.append((self.count, job))
        if then is not None:
            self._callbacks[self.count] = then
        self.on_added()

    def after(self, action: Callable[[], None]) -> None:
        """Call `action` when the jobs that are queued now have run."""
        if self.is_idle:
            action()
        else:
            self.add(Job(), lambda _: action())

    def result_of(self, job: Job) -> Any:
        """Return the result of a job. Call this only while training waits for the worker."""
        results: list[Any] = []
        self.add(job, results.append)
        self.finish()
        return results[0]

    def on_results(self, results: dict[int, Any], done: int, step: int) -> None:
        """Pass on some `results`, and note that the jobs up to `done` have run.

        A job that returns nothing has the result None.
        """
        self.step = step
        self.done = max(self.done, done)
        ended = [number for number in self._callbacks if number in results or number <= done]
        for number, then in [(number, self._callbacks.pop(number)) for number in ended]:
            self.result_number = number
            then(results.get(number))
