"""Files of samples for `ridge` and `logistic` are read as they were meant, or the cell is named."""

import bz2
import csv
import gzip
import lzma
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st
from suite.warned import recorded_warnings

from decent.errors import TaskError
from decent.tasks.convex_files import read_samples

SAMPLES = [[0.5, 0.1], [0.2, 0.3]], [1, 0]
ROWS = "0.5,0.1,1\n0.2,0.3,0\n"
LIBSVM = "1 1:0.5 2:0.1\n0 1:0.2 2:0.3\n"
COUNTED = "".join(f"{k},0.{k},{k % 2}\n" for k in range(1, 7))


def read(folder: Path, content: str | bytes, name: str = "a.csv") -> tuple[Any, str]:
    """Return the features and the targets as lists, and the warnings."""
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    with recorded_warnings() as said:
        features, targets = read_samples(folder / name)
    return (features.tolist(), targets.tolist()), " ".join(str(each.message) for each in said)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("a,b,target\n" + ROWS, ""),
        ("a,b,label\n" + ROWS, ""),
        ("\ufeffTarget ; a ; b\r\n1 ; 0,5 ; 0,1\r\n;;\r\n0 ; 0,2 ; 0,3\r\n", ""),
        ('"a" "b" "y"\n"1" 0.5 0.1 1\n"2" 0.2 0.3 0\n', ""),
        ('"","a","b","y"\n"1",0.5,0.1,TRUE\n"2",0.2,0.3,FALSE\n', ""),
        ("a,b,target\n0.5,0.1,yes\n0.2,0.3,no\n", ""),
        ("y,class,target\n" + ROWS, ""),
        ("0,1,target\n" + ROWS, ""),
        ("# a comment\n" + LIBSVM, ""),
        (ROWS, "the last one, 3, was used"),
        ("x,y,depth\n" + ROWS, "the last one, 'depth', was used"),
        ("age,class,fare\n" + ROWS, "'fare', was used, and not 'class' (1, in line 1)"),
        ("class,age,label\n" + ROWS, "'label', was used, and not 'class'"),
        ("a,b,y\n1,0.5,0.1,1\n2,0.2,0.3,0\n", "counts the rows and was left out"),
        ("a,b,y\n#1,2,3\n" + ROWS, "skipped as comments (1, in line 2)"),
        ("0,1,2\n" + ROWS, "read as the header (1, in line 1)"),
        ("0,1,price\n" + ROWS, "read as the header (1, in line 1)"),
        ("400,410,label\n" + ROWS, "read as the header (1, in line 1)"),
        ("age,2020,price\n" + ROWS, "read as the header (1, in line 1)"),
        ("# target,a,b\n1,0.5,0.1\n0,0.2,0.3\n", "read as its header"),
        ("Trial 7\n\na,b,target\n" + ROWS, "above the table, which were ignored (1, in line 1)"),
        ("Trial,7\na,b,target\n" + ROWS, "above the table, which were ignored (1, in line 1)"),
        ("a,b,y\n0.5,0.1,1\na,b,y\n0.2,0.3,0\n", "headers, which were skipped (1, in line 3)"),
        ("id,a,b,y\n17,0.5,0.1,1\n4,0.2,0.3,0\n", "'id', which names the rows"),
    ],
)
def test_tables_as_people_and_programs_write_them(tmp_path: Path, text: str, named: str) -> None:
    found, said = read(tmp_path, text)
    assert found == SAMPLES
    assert named in said
    assert bool(named) == bool(said)


@pytest.mark.parametrize("text", [LIBSVM, "a,b,target\n" + ROWS])
@pytest.mark.parametrize(("suffix", "module"), [("gz", gzip), ("bz2", bz2), ("xz", lzma)])
def test_compressed_files(tmp_path: Path, text: str, suffix: str, module: Any) -> None:
    packed = module.compress(text.encode())
    assert read(tmp_path, packed, f"a.{suffix}") == (SAMPLES, "")
    with pytest.raises(TaskError, match=rf"a\.{suffix}"):
        read(tmp_path, packed[:-9], f"a.{suffix}")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("label,a,b\n" + ROWS, "line 1, column 'label', may be meant as the target"),
        ("target,a,Target\n" + ROWS, "line 1 names two columns 'target'"),
        ("400,410,420\n" + ROWS, "line 1 may be a header or a sample"),
        ("0,1,2\n1,5,1\n3,2,0\n", "line 1 may be a header or a sample"),
        ("400,410,fat\n" + ROWS, "line 1, column 3, has 'fat' among numbers"),
        (COUNTED, "line 1, column 1, may number the rows"),
        ("a,,target\n" + ROWS, "line 1, column 2, has no name"),
        ("a,b,target\nkg,m,s\n" + ROWS, "line 2 is below the header"),
        ("a,target,note\n0.5,1,checked\n", "line 2, column 'note', has 'checked'"),
        ("NA,0.1,1\n" + ROWS, "line 1, column 1, has 'NA'"),
        ("#DIV/0!,0.1,1\n" + ROWS, "line 1, column 1, has '#DIV/0!'"),
        (ROWS + "0.4,?,1\n", "line 3, column 2, has '.'"),
        (ROWS + "0.4,0.1\n", "line 3, column 3, has no value"),
        (ROWS + "0.4,0.1,1,7\n", "line 3 has more cells"),
        (ROWS * 2 + "1.4,0.8,2\n", "line 5 sums up other rows"),
        ("a,y\n1,cat\n2,dog\n3,cat\n4,dog\n5,cow\n", "line 6, column 'y', has 'cow'"),
        ("a;y\n1.500;1\n2;0\n", "line 2, column 1, has 1.500, which may be"),
        (LIBSVM * 3 + "1 1:x\n" + LIBSVM, "line 7 is not in LIBSVM's format"),
        ("# a comment\n1 2:1 1:1\n" + LIBSVM, "line 2 is not in LIBSVM's format"),
        ("a,b,target\n", "no rows of numbers"),
        ("a,b,y\n0.5,0.1,1\nb,a,y\n0.3,0.2,0\n", "line 3, column 'y', has 'y'"),
    ],
)
def test_the_cell_of_a_refusal_is_named(tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(TaskError, match=cause):
        read(tmp_path, text)


@given(
    st.permutations(["x", "y", "class", "target"]),
    st.fixed_dictionaries(
        {
            "sep": st.sampled_from(",;\t| "),
            "decimal": st.sampled_from(".,"),
            "index": st.booleans(),
            "quoting": st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
            "lineterminator": st.sampled_from(["\n", "\r\n", "\n\n"]),
        }
    ),
    st.sampled_from(["", "\ufeff", "Trial\n", "The trial of May 2024\n\n"]),
    st.integers(1, 8),
)
def test_what_pandas_wrote_is_read(
    tmp_path_factory: pytest.TempPathFactory,
    columns: list[str],
    options: dict[str, Any],
    top: str,
    rows: int,
) -> None:
    frame = pd.DataFrame(np.random.default_rng(rows).normal(size=(rows, 4)), columns=columns)
    found, _ = read(tmp_path_factory.mktemp("samples"), top + frame.to_csv(**options))
    targets = frame.pop("target")
    assert found == (frame.to_numpy().tolist(), targets.tolist())
