"""CI leaves out just the long tests, accepts no unknown skip, and its faults can be planted."""

import pytest

from suite import plugin
from suite.plant import FAULTS, ROOT

TESTS = """
import pytest

@pytest.mark.long
def test_long(): ...

@pytest.mark.long(unless=["b"])
@pytest.mark.parametrize("case", "abc")
def test_cases(case): ...

@pytest.mark.parametrize("reason", ["a testbed needs root", "no time"])
def test_skips(reason):
    pytest.skip(reason)
"""


@pytest.mark.parametrize(
    ("option", "outcomes"),
    [
        ("--long", {"passed": 4, "skipped": 2}),
        ("--strict-skips", {"passed": 1, "skipped": 1, "failed": 1, "deselected": 3}),
    ],
)
def test_which_tests_run(pytester: pytest.Pytester, option: str, outcomes: dict[str, int]) -> None:
    pytester.makepyfile(TESTS)
    pytester.runpytest(option, plugins=[plugin]).assert_outcomes(**outcomes)


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_has_its_place(name: str) -> None:
    fault = FAULTS[name]
    assert (ROOT / fault["file"]).read_text("utf-8").count(fault["right"]) == 1
