"""The CSV files that decent writes have no formulas, and their numbers stay numbers."""

import csv
from pathlib import Path

import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.observe.curves import write_table


@given(st.text('=+-@a ,;"\t\r\n', max_size=8), st.sampled_from(",;\t"))
def test_no_cell_is_a_formula(
    tmp_path_factory: pytest.TempPathFactory, text: str, delimiter: str
) -> None:
    path = tmp_path_factory.getbasetemp() / "formulas.csv"
    write_table(path, ["a", text], [["a", text]])
    with path.open(newline="") as file:
        cells = [cell for row in csv.reader(file, delimiter=delimiter) for cell in row]
    assert [cell for cell in cells if cell.lstrip().startswith((*"=+-@",))] == []


def test_numbers_stay_numbers(tmp_path: Path) -> None:
    write_table(tmp_path / "a.csv", ["a", "b"], [[-1, "-1+1"], [-1e-9, "=a"], ["-2.5", "a-b"]])
    found = pd.read_csv(tmp_path / "a.csv").to_dict("list")
    assert found == {"a": [-1, -1e-9, -2.5], "b": ["'-1+1", "'=a", "a-b"]}
