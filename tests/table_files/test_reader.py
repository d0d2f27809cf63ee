"""The reader of tables returns what the csv module and pandas wrote, and names what is odd."""

import csv
import io
from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.inputs.tables.named import Table
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.rows import numbered_lines, split_rows
from decent.inputs.tables.values import ALL_GAPS, as_flag, as_structure

COLUMNS = ["prompt", "completion", "topic"]
LETTERS = st.characters(codec="utf-8", exclude_characters="\r\0\ufeff")
CELLS = (st.text('a ,;\t|"\n\\', max_size=8) | st.text(LETTERS, max_size=8)).filter(
    lambda cell: cell not in ALL_GAPS and cell.strip(' "').lower() not in COLUMNS
)
ROWS = st.lists(st.lists(CELLS, min_size=3, max_size=3), max_size=6)
DELIMITERS = st.sampled_from(",;\t|")
QUOTING = st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC])


def read(text: str) -> tuple[list[list[str]], str]:
    """Return the cells of each row, and the notes."""
    notes = Notes()
    table = Table(io.StringIO(text, newline=None), COLUMNS, notes)
    rows = [[row.cells[name] for name in sorted(row.cells, key=COLUMNS.index)] for row in table]
    return rows, notes.describe()


def filled(rows: list[list[str]]) -> list[list[str]]:
    return [row for row in rows if "".join(row).strip()]


@given(ROWS, DELIMITERS, QUOTING, st.integers(1, 3))
def test_what_the_csv_module_wrote_is_read(
    rows: list[list[str]], delimiter: str, quoting: Any, width: int
) -> None:
    rows = [row[:width] for row in rows]
    file = io.StringIO()
    writer = csv.writer(file, delimiter=delimiter if width > 1 else ",", quoting=quoting)
    writer.writerows([COLUMNS[:width], *rows])
    assert read(file.getvalue())[0] == filled(rows)


@given(ROWS, DELIMITERS, st.integers(0, 2), st.sampled_from(["", "NaN", "nan", "<NA>"]))
def test_what_pandas_wrote_is_read(
    rows: list[list[str]], delimiter: str, indexes: int, gap: str
) -> None:
    rows = filled(rows)
    frame = pd.DataFrame([[cell or None for cell in row] for row in rows], columns=COLUMNS)
    if indexes == 2:  # saved, read and saved again
        frame.insert(0, "Unnamed: 0", range(len(frame)))
    text = frame.to_csv(sep=delimiter, index=indexes > 0, na_rep=gap)
    found, notes = read(text + text)
    assert found == rows + rows
    assert "without a name" not in notes


@given(st.text('a ,"\n', max_size=20))
def test_any_text_is_split_as_by_the_csv_module_or_the_cause_is_named(text: str) -> None:
    notes = Notes()
    try:
        records = [*split_rows(numbered_lines(io.StringIO(text), notes), ",", notes, strip=False)]
    except BadLine:
        records = None
    if ' "' in text or '" ' in text:  # the module takes spaces next to quotes for text
        return
    try:
        expected = [row or [""] for row in csv.reader(io.StringIO(text), strict=True)]
    except csv.Error:
        assert records is None or notes.counts
    else:
        assert records is not None
        assert [each.cells for each in records] == expected
        assert not notes.counts


@pytest.mark.parametrize(
    ("body", "rows", "named"),
    [
        ("a,b\n\n,\n , \nc,d,,\n", ["ab", "cd"], ""),
        ('a, "b" \n', ["ab"], ""),
        (
            "a,b\n\ufeffPrompt,Completion\nc,d",
            ["ab", "cd"],
            "headers, which were skipped (1, in line 3",
        ),
        ("a,b\ncompletion,prompt\nd,c", ["ab", "cd"], "repeated headers"),
        (
            "a,b\nc\0,d\n\0\0",
            ["ab", "cd"],
            "NUL characters, which were removed (2, first in line 3",
        ),
        ("a,b\nc", ["ab", ["c", ""]], "fewer cells than columns (1, in line 3"),
        ("a,NaN", [["a", ""]], "NaN, which were read as empty (1, in line 2"),
        ("a,None", [["a", "None"]], "None, which were read as text"),
        ('"a, b" c?,d', [['"a, b" c?', "d"]], "keep their quotes (1, in line 2"),
        ('a,12"\nb, "c', [["a", '12"'], ["b", ' "c']], ""),
        ('a,"b\nc,d\ne,5"', [["a", "b\nc,d\ne,5"]], "look like rows of their own (1, in line 2"),
        ('a,"Hi\nWell, yes"', [["a", "Hi\nWell, yes"]], ""),
    ],
)
def test_odd_rows(body: str, rows: list[Any], named: str) -> None:
    found, notes = read(f"prompt,completion\n{body}")
    assert found == [[*row] for row in rows]
    assert named in notes
    assert bool(named) == bool(notes)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('prompt,completion\na,b\nc,"d\ne,f\n', "line 3 opens a quote that is never closed"),
        ('prompt\tcompletion\n"a\nb"\t"c\nd\te', "line 2 opens a quote that is never closed"),
        ('Title\n\nprompt,completion\na,"b\nc,d\ne,"f, g"\n', "line 4 opens .* up to line 6"),
        ("prompt,Prompt \na,b", "line 1 names two columns 'prompt'"),
    ],
)
def test_the_line_is_named_where_reading_has_to_stop(text: str, cause: str) -> None:
    with pytest.raises(BadLine, match=cause):
        read(text)


@pytest.mark.parametrize("cell", ["a, prompt, completion, b", "a\nprompt,completion\nb"])
def test_names_of_columns_in_a_cell_are_no_header(cell: str) -> None:
    assert read(f'topic\n"{cell}"\n')[0] == [[cell]]


def test_an_endless_table_is_read_row_by_row() -> None:
    def lines() -> Iterator[str]:
        yield "prompt,completion\n"
        yield from (f'{number},"a, b"\n' for number in count())

    [row] = islice(Table(lines(), COLUMNS, Notes()), 999, 1000)
    assert (row.line, row.cells) == (1001, {"prompt": "999", "completion": "a, b"})


SCALARS = st.none() | st.booleans() | st.integers() | st.text(st.characters(codec="utf-8"))
VALUES = st.recursive(
    SCALARS | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.lists(VALUES, max_size=3) | st.dictionaries(st.text(), VALUES, max_size=3))
def test_lists_and_dictionaries_that_pandas_wrote_are_read(value: Any) -> None:
    [[cell]], _ = read(pd.DataFrame({"prompt": [value]}).to_csv())
    assert as_structure(cell) == value


def test_arrays_that_numpy_printed_are_read() -> None:
    inner = {"a": np.array(["b", "it's"]), "c": np.float64(0.5), "d": np.nan, "e": np.True_}
    plain = {"a": ["b", "it's"], "c": 0.5, "d": None, "e": True}
    assert as_structure(str(np.array([inner, inner]))) == [plain, plain]
    assert as_structure(str(np.array(["a", "b"]))) == ["a", "b"]


@pytest.mark.parametrize(
    "text",
    ["[open('a')]", "[1 ... 2]", "[1] [2]", "{'a'}", "{[]: 1}", "[1}", "[:]", "[" * 10**5],
    ids=lambda text: text[:12],
)
def test_other_text_stays_text(text: str) -> None:
    assert as_structure(text) == text


def test_yes_and_no_have_many_spellings() -> None:
    no = [0, 0.0, False, "0", "0.0", "0,0", " FALSE ", "false", "No", "n", "'0", "FALSCH"]
    assert {*map(as_flag, no)} == {False}
    assert {*map(as_flag, [1, 1.0, True, "1", "1.0", "TRUE", "yes"])} == {True}
    assert {*map(as_flag, [None, "", "nan", 0.5, "2", "cat", [], {}])} == {None}
