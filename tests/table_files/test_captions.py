"""Tables of captions and labels are read as they were meant, or the cause is named."""

import pandas as pd
import pytest

from decent.errors import TaskError
from decent.experts.data.layout import ImageCollection, annotate_images

HEADER = "file_name,text\n"


def read(content: str) -> ImageCollection:
    name = "metadata.jsonl" if content.startswith("{") else "metadata.csv"
    return annotate_images(["1.png", "2.png", name], {name: content.encode()})


@pytest.mark.parametrize(
    ("content", "caption", "named"),
    [
        (HEADER + '1.png,a sign, "open", red', 'a sign, "open", red', "of 'text' (1, in line 2)"),
        ("file_name,text,,\n1.png,a, b,", "a, b", "unquoted ','"),
        ("file_name,text,\n1.png,a,checked", "a", "without a name"),
        (HEADER + '1.png,"a, b",3', "a, b", "without a name"),
        (HEADER + "1.png,a\n1.png,b\n1.png,a", "a\nb", "further rows for an image"),
        (HEADER + " 1.png , a \n1.png,a\n1.png,", "a", ""),
        (
            HEADER + "1.png,a\n,b",
            "a",
            "rows without a file_name, which were skipped (1, in line 3)",
        ),
        (HEADER + "1.png,[1] a", "[1] a", ""),
        ("file_name,label\n1.png,cat\n2.png,", "", "1 images have none, such as 2.png"),
        ("file_name,label\n1.png,cat\n2.png,Cat.", "", "two classes"),
        ('{"file_name": "1.png", "text": NaN, "label": null}', "", ""),
    ],
)
def test_odd_rows(content: str, caption: str, named: str) -> None:
    found = read(content)
    assert found.images[0].text == caption
    assert named in " ".join(found.remarks)
    assert bool(named) == bool(found.remarks)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (HEADER + '1.png,"a\n2.png,b', "line 2 opens a quote"),
        ("file_name,text,label\n1.png,a, b,cat", "line 2 has more cells"),
        ("file_name,label\n1.png,cat\n1.png,dog", "line 3 gives an image a second label"),
        ('{"file_name": "1.png"}\n\n{"file_name": 2.png}', "line 3 is not a JSON object"),
    ],
)
def test_the_line_of_a_refusal_is_named(content: str, cause: str) -> None:
    with pytest.raises(TaskError, match=rf"metadata\.\w+: {cause}"):
        read(content)


def test_what_pandas_wrote_is_read() -> None:
    columns = {"file_name": ["1.png", "2.png"], "text": [["a, b", "it's"], None], "label": [0.0, 1]}
    frame = pd.DataFrame(columns)
    for content in (frame.to_csv(), frame.to_json(orient="records", lines=True)):
        found = read(content)
        assert [(each.text, each.label) for each in found.images] == [
            ("a, b\nit's", "0"),
            ("", "1"),
        ]
        assert not found.remarks
