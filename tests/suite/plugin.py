"""The hooks of pytest that choose and order the tests, and judge those that are skipped."""

from collections.abc import Generator

import pytest

from suite import skips

Report = pytest.TestReport | pytest.CollectReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="add the long tests, and more examples")
    parser.addoption(
        "--strict-skips", action="store_true", help="fail for an unknown reason to skip"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item], config: pytest.Config) -> None:
    """Leave out the long tests. Begin with real runs, so that short tests fill the cores later."""
    if not config.getoption("long"):
        if not any("::" in each for each in config.args):  # else some cases were not collected
            _check_short_cases(items)
        config.hook.pytest_deselected(items=[*filter(_is_long, items)])
        items[:] = [item for item in items if not _is_long(item)]
    with_runs = {item.path for item in items if item.get_closest_marker("real")}
    items.sort(key=lambda item: item.path not in with_runs)


def _short_cases(item: pytest.Item) -> set[str]:
    """Return the ids of those cases of a long test that always run."""
    function = item.nodeid.partition("[")[0]
    cases = (case for mark in item.iter_markers("long") for case in mark.kwargs.get("unless", ()))
    return {f"{function}[{case}]" for case in cases}


def _is_long(item: pytest.Item) -> bool:
    return item.get_closest_marker("long") is not None and item.nodeid not in _short_cases(item)


def _check_short_cases(items: list[pytest.Item]) -> None:
    """Keep a renamed case from leaving CI unnoticed."""
    missing = set().union(*map(_short_cases, items)) - {item.nodeid for item in items}
    if missing:
        raise pytest.UsageError(f"a mark `long` names a case that does not exist: {min(missing)}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    return _judge_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    return _judge_skip((yield), collector.config)


def _judge_skip(report: Report, config: pytest.Config) -> Report:
    is_skip = report.skipped and not hasattr(report, "wasxfail")
    if is_skip and config.getoption("strict_skips") and not skips.is_known(_reason(report)):
        report.outcome = "failed"
        report.longrepr = (
            f"skipped without a known reason: {_reason(report)}\nLet CI install what is missing "
            "(.ci/run). If it cannot, add the reason to tests/suite/skips.py."
        )
    return report


def _reason(skipped: Report) -> str:
    _, _, reason = skipped.longrepr
    return reason.removeprefix("Skipped: ")
