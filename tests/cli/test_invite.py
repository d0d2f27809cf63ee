"""What an invitation says about data that are not sent."""

from __future__ import annotations

import pytest

from decent.cli.invite import outermost_paths


@pytest.mark.parametrize(
    ("opened", "advised"),
    [
        (["data/power.csv", "data"], ["data"]),
        (["./data/", "data/a/b.csv"], ["./data/"]),
        (["data", "data2/a.csv", "b.csv"], ["data", "data2/a.csv", "b.csv"]),
    ],
)
def test_a_file_is_not_named_next_to_its_folder(opened: list[str], advised: list[str]) -> None:
    assert outermost_paths(opened) == advised
