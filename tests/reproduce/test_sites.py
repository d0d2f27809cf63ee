"""The experiment on sites splits its data as it says, is fair to its rivals, and hides no loss."""

from pathlib import Path

import numpy as np
import pytest
import torch
from sites import clothes, federated, grid, page, processes, virtual
from sites.records import stored
from sites.search import climb

from decent.tasks.classification import DEBIAN


@pytest.mark.parametrize("cell", [each for each in grid.CELLS if each.bits == 1], ids=str)
def test_sites_have_the_sizes_and_classes_of_their_cell(cell: clothes.Cell) -> None:
    counts = clothes.class_counts(cell, np.random.default_rng(0))
    assert counts.min() >= 0
    assert tuple(counts.sum(1)) == clothes.SIZES[cell.sizes]
    if cell.data == "two classes":
        assert {*np.count_nonzero(counts, 1)} == {2}
        assert {*np.count_nonzero(counts, 0)} == {1}
    else:
        assert counts.sum(0) == pytest.approx(600, rel=0.02)


@pytest.mark.parametrize("bits", [4, 8, 16])
def test_a_quantised_block_fits_its_bits(bits: int) -> None:
    change = np.random.default_rng(0).normal(size=federated.BLOCK - 1)
    read = federated.quantised(change, bits)
    assert len({*read}) <= 2**bits
    assert np.abs(read - change).max() <= np.abs(change).max() / (2**bits - 2)


@pytest.mark.long
@pytest.mark.skipif(not DEBIAN.is_dir(), reason="dataset-fashion-mnist is not installed")
@pytest.mark.parametrize("data", grid.SKEWS)
def test_sites_with_sgd_do_not_diverge(data: str) -> None:
    """With this seed and Dirichlet 0.1, they do at a rate a third above the script's."""
    assert virtual.in_step(clothes.Cell("MLP", "SGD", data, "1:5", 1), 102).accuracy > 70


@pytest.mark.long
@pytest.mark.skipif(not DEBIAN.is_dir(), reason="dataset-fashion-mnist is not installed")
@pytest.mark.parametrize("method", federated.STARTS)
def test_the_rivals_learn_and_fill_their_uplink(method: str) -> None:
    cell = clothes.Cell("MLP", "SGD", "Dirichlet 0.5", "1:5", 1)
    score = federated.federated(method, cell, 0, federated.STARTS[method])
    assert score.accuracy > 70
    assert 0.95 < score.bits <= 1


def test_the_search_follows_a_ridge() -> None:
    def score(settings: dict[str, float]) -> float:
        a, b = settings.values()
        return a + b - 0.6 * (a - b) ** 2

    choices = {"a": range(4), "b": range(4)}
    assert climb(score, {"a": 0, "b": 0}, choices) == {"a": 3, "b": 3}


def test_the_summary_names_the_cell_that_is_furthest_behind() -> None:
    names = [str(cell) for cell in grid.CELLS[:2]]
    accuracies = {"pooled": (90, 80), "default": (80, 65)}
    results = {
        contender: [
            {"cell": name, "accuracy": [each], "bits": [0]}
            for name, each in zip(names, own, strict=True)
        ]
        for contender, own in accuracies.items()
    }
    *_, default = grid.tables(results)[0]
    assert [*default.values()][2:] == ["72.5", f"{names[1]} (15.0)"]


@pytest.mark.parametrize(
    ("saved", "scores", "is_same"),
    [([1, 1], [1], True), ([1, 2], [1, 2], False), ([1, None], [1, None], False)],
)
def test_each_saved_model_is_judged(
    tmp_path: Path, saved: list[int | None], scores: list[int | None], is_same: bool
) -> None:
    folders = [tmp_path / "0", tmp_path / "1"]
    for folder, value in zip(folders, saved, strict=True):
        folder.mkdir()
        if value is not None:
            torch.save({"weight": torch.tensor(value)}, folder / "model.pt")
    run = processes.Run(folders, [0, 0], processes.Cost(1.0, 0))
    row = processes.judge(run, run, lambda state: int(state["weight"]))
    assert (row["scores"], row["same"]) == (scores, is_same)


def test_every_contender_has_every_cell() -> None:
    for each in stored("grid", grid.CONTENDERS).values():
        assert [row["cell"] for row in each["rows"]] == [*map(str, grid.CELLS)]


def test_the_page_shows_the_stored_results() -> None:
    text = page.README.read_text()
    assert page.with_tables(text) == text, "run `python experiments/sites grid`"
