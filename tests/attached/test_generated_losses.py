"""For any sum of terms, the parts of a batch have its gradient, or the batch is whole.

A batch is cut before its loss is known. So the first divided step with a new term may differ. If
its weight rises, so may the second, because a rise can look like a division by the length.
"""

from collections.abc import Callable
from typing import NamedTuple

import pytest
import torch
from hypothesis import event, given
from hypothesis import strategies as st
from torch import Tensor

from attached.test_losses import COUPLED, EQUAL, PARTS, SIZE, UNCLEAR, Batch, Loss, Workers

STEPS = 15


def orthogonality(b: Batch) -> Tensor:
    weight = b.model[0].weight
    return (weight @ weight.T - torch.eye(SIZE)).square().sum()


PENALTIES: dict[str, Loss] = {
    "squares of each tensor": lambda b: b.penalty,
    "vector of weights": lambda b: b.weights.abs().sum(),
    "norm of the vector": lambda b: b.weights.norm(),
    "mean of the vector": lambda b: b.weights.square().mean(),
    "squared norms": lambda b: sum(each.norm() ** 2 for each in b.model.parameters()),
    "norm of norms": lambda b: torch.stack([each.norm() for each in b.model.parameters()]).norm(),
    "distance to an anchor": lambda b: ((b.model[0].weight - 0.1) ** 2 * torch.arange(SIZE)).sum(),
    "orthogonality": orthogonality,
    "penalty by the length": lambda b: b.penalty / len(b.x),
}
LOSSES = {**EQUAL, **PENALTIES, **COUPLED, **UNCLEAR}
del LOSSES["contrast of cached outputs"]  # which gives the model no gradient


def add_in_place(terms: list[Tensor]) -> Tensor:
    loss = torch.zeros(1)
    for each in terms:
        loss += each
    return loss


SUMS: dict[str, Callable[[list[Tensor]], Tensor]] = {
    "plus": lambda terms: sum(terms[1:], terms[0]),
    "into zeros(1)": add_in_place,
    "stack": lambda terms: torch.stack([each.reshape(()) for each in terms]).sum(),
}


class Term(NamedTuple):
    """A term that `begins` at a step. Its weight then `rises` from 0 for so many steps."""

    name: str
    weight: float = 1.0
    begins: int = 0
    rises: int = 0
    is_there_before: bool = False
    """whether the script computes it, times 0, before it begins"""

    def weight_at(self, step: int) -> float:
        if step < self.begins:
            return 0.0
        return self.weight * min(1, (step - self.begins) / self.rises if self.rises else 1)


class Script:
    """Adds up `terms` in the way `adds`, with their weights at `step`."""

    def __init__(self, terms: list[Term], adds: str) -> None:
        self.step = 0
        self._terms = terms
        self._adds = adds

    def __call__(self, b: Batch) -> Tensor:
        values = []
        for term in self._terms:
            if term.is_there_before or self.step >= term.begins:
                value = LOSSES[term.name](b)
                is_plain = term.weight == 1 and not (term.rises or term.is_there_before)
                values.append(value if is_plain else term.weight_at(self.step) * value)
        return SUMS[self._adds](values)


def train(terms: list[Term], adds: str, parts: tuple[int, ...]) -> tuple[list[int], list[int]]:
    """Return the steps whose gradient is not the whole batch's, and all that were divided."""
    script = Script(terms, adds)
    workers = Workers(script, parts)
    wrong = []
    divided = []
    for script.step in range(1, STEPS):
        if any(each.couples_samples or each.is_unclear for each in workers.trackers):
            break
        if any(each.needs_other_size for each in workers.trackers):
            batch = torch.randn(2, SIZE, SIZE)
            for each in workers.trackers:
                workers.gradient(*batch, each)
            continue
        together, whole = workers.step()
        divided.append(script.step)
        if (together - whole).norm() > 1e-4 * whole.norm():
            wrong.append(script.step)
    return wrong, divided


WEIGHTS = st.sampled_from([1.0, 0.5, 0.05, 3.0])
NAMES = st.one_of(*(st.sampled_from([*each]) for each in (EQUAL, PENALTIES, LOSSES)))
FIRST = st.builds(Term, st.sampled_from([*EQUAL]), WEIGHTS, st.just(0), st.just(0), st.just(False))
FURTHER = st.builds(
    Term,
    NAMES,
    WEIGHTS,
    st.just(0) | st.integers(1, 9),
    st.sampled_from([0, 0, 0, 2, 10]),
    st.booleans(),
)


@pytest.mark.long(unless=["parts1-plus"])
@pytest.mark.parametrize("adds", SUMS)
@pytest.mark.parametrize("parts", PARTS)
@given(first=FIRST, further=st.lists(FURTHER, min_size=1, max_size=3))
def test_parts_have_the_whole_gradient_or_the_batch_is_whole(
    first: Term, further: list[Term], adds: str, parts: tuple[int, ...]
) -> None:
    wrong, divided = train([first, *further], adds, parts)
    event(f"divided in most steps: {len(divided) > STEPS / 2}")
    event(f"steps that differ: {len(wrong)}")
    excused = set()
    for term in further:
        steps = [step for step in divided if term.weight_at(step)]
        excused.update(steps[: 2 if term.rises else 1])
    assert {*wrong} <= excused


def test_a_term_that_is_added_later_costs_one_whole_batch() -> None:
    terms = [Term("sum by the length"), Term("sum of means", 0.05, begins=9)]
    assert train(terms, "plus", (8, 8)) == ([9], [step for step in range(1, STEPS) if step != 10])


def test_a_second_penalty_in_the_first_part_is_not_taken_for_a_loop_over_samples() -> None:
    for name in PENALTIES:
        terms = [Term("mean of squares"), Term(name), Term(name, begins=1)]
        wrong, _ = train(terms, "plus", (8, 8))
        assert wrong in ([], [1]), name


def test_penalties_next_to_a_sum_are_divided_and_exact() -> None:
    for name in PENALTIES:
        for adds in SUMS:
            terms = [Term("sum of squares"), Term(name)]
            assert train(terms, adds, (12, 4)) == ([], [*range(1, STEPS)])


def test_a_contrastive_term_is_found_in_the_step_in_which_it_leaves_zero() -> None:
    terms = [Term("cross entropy"), Term("contrast", begins=8, rises=10, is_there_before=True)]
    assert train(terms, "plus", (8, 8)) == ([9], [*range(1, 10)])
