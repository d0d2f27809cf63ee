"""Tests of the warning that unreachable workers may have merged a second model."""

from typing import Any

import pytest

from decent.observe.terminal.account import account_for, describe_account, warn_of_second_model


@pytest.mark.parametrize(
    ("merged", "unreached", "here", "said"),
    [
        ([0, 1], [2, 3], {0}, "warning"),
        ([0], [1, 2, 3], {0}, "warning"),
        ([0, 1, 2], [3], {0}, "line"),
        ([0, 1, 2, 3], [], {0}, ""),
        ([0, 1], [2, 3], {0, 1, 2, 3}, ""),  # the launcher has seen them die
        ([0, 1], [2, 3], set(), ""),  # a run on one machine
    ],
)
def test_each_side_of_a_split_names_the_other(
    merged: list[int], unreached: list[int], here: set[int], said: str
) -> None:
    stats = {"unreached": unreached, "members": [(0.0, 1, 4), (9.0, 50, len(merged))]}
    results: Any = [{"id": 0, "stats": stats}]
    account = account_for(results, here)
    summary: Any = {"account": account, "merged_among": merged, "averaging": "all", "workers": []}
    warning = " ".join(warn_of_second_model(account, merged))
    assert ("second model" in warning and "decent merge" in warning) == (said == "warning")
    assert ("not reached at the end: worker 3" in describe_account(summary)) == (said == "line")
