"""Every store computes the same integers from the same updates, as plain numpy does."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from worker.common import examples

from decent.store.updates import Update
from decent.store.workspace import ROW, Tiles, Workspace, padded
from decent.worker import jobs
from decent.worker.codes.tensors import Block
from decent.worker.codes.vectors import UNIT, SparseVector
from decent.worker.jobs import Apply, Code, Term
from decent.worker.slots import Array

from .bench import KINDS, REFERENCE, SIZES, Bench, any_vector, expand, noise

MULTIPLES = st.sampled_from([0, 1, -1, 0.3, 2])
FACTORS = st.sampled_from([0, UNIT, -0.7 * UNIT])
RECIPES = st.lists(st.tuples(st.sampled_from(KINDS), MULTIPLES, FACTORS), min_size=1, max_size=4)
PIECES = st.lists(st.sampled_from([ROW, ROW, 2 * ROW, 300, ROW + 1]), min_size=2, max_size=4)
type Recipes = Sequence[tuple[str, float, float]]


def terms_of(recipes: Recipes, size: int, piece: int = 0, largest: int = 2**20) -> list[Term]:
    return [
        Term(any_vector(kind, size, piece, number, largest=largest), multiple, factor)
        for number, (kind, multiple, factor) in enumerate(recipes)
    ]


def integers_of(terms: Sequence[Term], size: int) -> Array:
    return np.sum([expand(each.vector, size, each.multiple) for each in terms], axis=0)


def change_of(terms: Sequence[Term], size: int) -> Array:
    return np.sum([each.factor * expand(each.vector, size) for each in terms], axis=0)


def assert_near(found: Array, expected: Array, terms: int) -> None:
    """Check parameters. Each term rounds to whole units twice, and float32 rounds the sum."""
    np.testing.assert_allclose(found, expected, rtol=1e-6, atol=2 * terms * UNIT)


@contextmanager
def as_on_a_gpu() -> Iterator[None]:
    """Let the store handle neighbouring pieces together, and in one tile."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Workspace, "bucket", 3 * ROW + 300)
        patch.setattr(Workspace, "tiles", lambda self, size, _: Tiles(size, padded(size)))
        yield


@contextmanager
def low_precision() -> Iterator[None]:
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.autocast("cpu", torch.bfloat16):
            yield
    finally:
        torch.set_float32_matmul_precision(before)


@given(SIZES, RECIPES)
@examples(100)
def test_terms_add_what_numpy_does(size: int, recipes: Recipes) -> None:
    terms = terms_of(recipes, size)
    bench = Bench(noise(size))
    bench.apply(*terms)
    np.testing.assert_array_equal(bench.integers(), integers_of(terms, size))
    assert_near(bench.parameters(), noise(size) + change_of(terms, size), len(terms))


@given(SIZES, RECIPES, st.sampled_from([2**20, 2**30]), st.data())
@examples(60)
def test_the_order_and_grouping_of_updates_do_not_matter(
    size: int, recipes: Recipes, largest: int, data: st.DataObject
) -> None:
    terms = terms_of(recipes, size, largest=largest)
    waiting = [Apply(REFERENCE, 0, [each]) for each in terms]
    together = Bench(noise(size))
    together.run(*data.draw(st.permutations(waiting)))
    in_turn = Bench(noise(size))
    for job in data.draw(st.permutations(waiting)):
        in_turn.run(job)
    for bench in together, in_turn:
        np.testing.assert_array_equal(bench.integers(), integers_of(terms, size))


@pytest.mark.parametrize("kind", KINDS)
def test_the_precision_that_a_script_sets_does_not_change_the_integers(kind: str) -> None:
    size = 300 * 97 + 5
    terms = terms_of([(kind, 1, UNIT), (kind, 0.3, 0)], size, largest=2**28)
    bench = Bench(noise(size))
    with low_precision(), torch.inference_mode():
        bench.apply(*terms)
    np.testing.assert_array_equal(bench.integers(), integers_of(terms, size))


@pytest.mark.parametrize("code", Code, ids=str)
def test_autocast_does_not_change_what_is_encoded(code: Code) -> None:
    bench = Bench(noise(200 * 100))
    fields = {"share": 0.1, "blocks": [Block(0, 200, 100)], "bases": [noise(400).reshape(4, 100)]}
    with torch.autocast("cpu", torch.bfloat16):
        found = bench.encode(code, **fields)
    np.testing.assert_equal(tuple(found), tuple(bench.encode(code, **fields)))


# neighbouring pieces


@given(PIECES, RECIPES, st.sampled_from([2**20, 2**30]), st.data())
@examples(80)
def test_neighbouring_pieces_get_together_what_they_get_alone(
    sizes: list[int], recipes: Recipes, largest: int, data: st.DataObject
) -> None:
    """Pieces have the same codes, but each has its own multiples."""
    terms = []
    for piece, size in enumerate(sizes):
        own = recipes
        if data.draw(st.booleans()):
            own = [(kind, data.draw(MULTIPLES), data.draw(FACTORS)) for kind, *_ in recipes]
        terms.append(terms_of(own, size, piece, largest))
    waiting = [Apply(REFERENCE, piece, own) for piece, own in enumerate(terms)]
    alone = Bench(noise(sum(sizes)), sizes)
    alone.run(*waiting)
    together = Bench(noise(sum(sizes)), sizes)
    with as_on_a_gpu():
        together.run(*waiting)
    expected = np.concatenate([*map(integers_of, terms, sizes)])
    np.testing.assert_array_equal(alone.integers(), expected)
    np.testing.assert_array_equal(together.integers(), expected)
    np.testing.assert_allclose(together.parameters(), alone.parameters(), rtol=1e-6, atol=8 * UNIT)


def test_pieces_are_joined_up_to_a_bucket_or_a_ragged_end(monkeypatch: pytest.MonkeyPatch) -> None:
    joined = []
    monkeypatch.setattr(Update, "apply", lambda self, parameters: joined.append(self.size))
    sizes = [ROW, ROW, ROW, ROW, 300, ROW]
    waiting = [
        Apply(REFERENCE, piece, terms_of([("signs", 1, UNIT)], size))
        for piece, size in enumerate(sizes)
    ]
    with as_on_a_gpu():
        Bench(noise(sum(sizes)), sizes).run(*waiting)
    assert joined == [3 * ROW, ROW + 300, ROW]


@pytest.mark.parametrize("code", Code, ids=str)
@given(PIECES, st.none() | st.sampled_from(KINDS))
@examples(20)
def test_neighbouring_pieces_are_encoded_together_as_alone(
    code: Code, sizes: list[int], held: str | None
) -> None:
    values = noise(sum(sizes))
    values[-1] = 0
    bench = Bench(values, sizes)
    waiting = []
    for piece, size in enumerate(sizes):
        if held:
            terms = terms_of([(held, 0, -0.7 * UNIT)], size, piece)
            bench.run(Apply(REFERENCE, piece, terms_of([(held, 1, 0)], size, piece + 9), terms))
        job = jobs.Encode(REFERENCE, piece, code, share=0.1, finds_zeros=True, sums_reference=True)
        job.blocks = [Block(0, 2, size // 2)]
        job.bases = [noise(size // 2).reshape(1, -1)]
        waiting.append(job)
    alone = bench.run(*waiting)
    with as_on_a_gpu():
        together = bench.run(*waiting)
    for found, expected in zip(together, alone, strict=True):
        np.testing.assert_equal(tuple(found), tuple(expected))


# the range of the integers


@pytest.mark.parametrize("kind", KINDS)
def test_a_piece_is_widened_when_its_values_pass_eight(kind: str) -> None:
    sizes = [ROW] * 3
    bench = Bench(np.zeros(3 * ROW, np.float32), sizes)
    small = terms_of([(kind, 1, UNIT)], ROW)
    large = terms_of([(kind, 1, UNIT)], ROW, largest=2**29)
    terms = [small, large, small]
    with as_on_a_gpu():
        for _ in range(30):
            bench.run(*(Apply(REFERENCE, piece, own) for piece, own in enumerate(terms)))
    expected = 30 * np.concatenate([*map(integers_of, terms, sizes)])
    assert np.abs(expected).max() * UNIT > 8
    np.testing.assert_array_equal(bench.integers(), expected)
    assert [*map(bench.store.references[REFERENCE].is_wide, range(3))] == [False, True, False]


def test_updates_that_cancel_do_not_widen_a_piece() -> None:
    bench = Bench(np.zeros(300, np.float32))
    vector = any_vector("signs", 300, largest=2**28)
    for number in range(101):
        bench.apply(Term(vector, (-1) ** number))
    np.testing.assert_array_equal(bench.integers(), expand(vector, 300))
    assert not bench.store.references[REFERENCE].is_wide(0)


def test_integers_that_were_read_do_not_change_afterwards() -> None:
    bench = Bench(np.zeros(300, np.float32))
    update = Term(SparseVector(np.arange(300), np.full(300, round(-3 / UNIT))), 1)
    bench.apply(update)
    [read] = bench.run(jobs.ReadIntegers(REFERENCE, 0))
    for _ in range(4):
        bench.apply(update)
    assert set(bench.encode().arrays[0]) == {15}
    assert set(read * UNIT) == {-3}


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("largest", [1.0, 7.5, -8.0, 8.0, 300.0, 1e9])
def test_parameters_of_any_size_become_a_reference_and_return(largest: float, dtype: type) -> None:
    values = noise(900, dtype=dtype)
    values[400] = largest
    bench = Bench(values, [300] * 3)
    bench.run(jobs.Create(REFERENCE, bench.spans, from_parameters=True))
    expected = np.rint(values.astype(float) / UNIT)
    np.testing.assert_array_equal(bench.integers(), expected)
    bench.run(jobs.Write(0, np.ones(900, dtype)), jobs.Load(REFERENCE))
    np.testing.assert_array_equal(bench.parameters(), (UNIT * expected).astype(dtype))


# held terms


@given(SIZES, st.lists(st.sampled_from(KINDS), min_size=1, max_size=3))
@examples(40)
def test_held_terms_count_as_added_until_they_are(size: int, kinds: list[str]) -> None:
    held = terms_of([(kind, 0, -0.7 * UNIT) for kind in kinds], size)
    expected = noise(size) + change_of(held, size)
    bench = Bench(noise(size))
    bench.apply(held=held)
    bench.apply()  # which keeps them
    np.testing.assert_array_equal(bench.parameters(), noise(size))
    assert_near(bench.encode().arrays[0], expected, len(held))
    assert bench.encode(Code.SIGNS).norm == pytest.approx(np.linalg.norm(expected), 1e-4, 1e-8)
    bench.apply(*held, held=[])
    assert_near(bench.parameters(), expected, len(held))
    np.testing.assert_array_equal(bench.encode().arrays[0], bench.parameters())
    assert not bench.integers().any()


def test_an_own_update_may_be_held_and_given_up_in_one_run() -> None:
    vector = any_vector("signs", 300)._replace(made_by=7)  # type: ignore[call-arg]
    held = Term(vector, 0, -0.5 * UNIT)
    bench = Bench(noise(300))
    bench.run(Apply(REFERENCE, 0, [Term(vector, 1)], [held]), Apply(REFERENCE, 0, [held], []))
    np.testing.assert_array_equal(bench.integers(), expand(vector, 300))
    assert_near(bench.parameters(), noise(300) + change_of([held], 300), 1)


def test_loading_drops_the_held_terms() -> None:
    bench = Bench(noise(300))
    bench.apply(held=terms_of([("signs", 0, UNIT)], 300))
    bench.run(jobs.Load(REFERENCE))
    assert bench.encode().norm == 0
