"""The manual shows the tables that the benchmark `worth` has measured."""

import json
from pathlib import Path

import pytest

from experiments.tools.reproduce.table import markdown

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("table", "page"),
    [("many workers", "experiments/methods/README.md"), ("unequal workers", "docs/unequal.md")],
)
def test_a_page_has_the_measured_table(table: str, page: str) -> None:
    results = json.loads((ROOT / "experiments/methods/results/worth/figures.json").read_text())
    assert markdown(results["figures"][table]) in (ROOT / page).read_text()
