"""The hooks of pytest that select a part, keep real runs apart, and judge skipped tests."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import pytest

from suite import guard, skips
from suite.parts import PARTS, TESTS, is_real_run, part_of, parts_in

IS_REAL_RUN = pytest.StashKey[bool]()
Report = pytest.TestReport | pytest.CollectReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=list(PARTS), help="run only the tests of this part")
    parser.addoption(
        "--strict-skips", action="store_true", help="fail for an unknown reason to skip"
    )
    parser.addoption("--skips-to", type=Path, help="list the skipped tests in this file")


def pytest_configure() -> None:
    guard.install()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import nothing from a file or folder that has no test of the chosen part."""
    chosen = PARTS.get(config.getoption("part"))
    if not collection_path.is_relative_to(TESTS):  # an environment has tests of its libraries
        return None
    paths = [collection_path, *collection_path.rglob("*.py")]
    files = [path for path in paths if path.match("test_*.py")]
    if chosen is None or not files:
        return None
    if any(chosen in parts_in(_below_tests(file), file.read_text("utf-8")) for file in files):
        return None
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item], config: pytest.Config) -> None:
    """Keep the tests of the chosen part, and group them for the processes of pytest-xdist.

    All real runs are one group, so they run one at a time. They take longest, and start first.
    Any other file is a group, because its tests share fixtures.
    """
    chosen = PARTS.get(config.getoption("part"))
    kept = []
    for item in items:
        file = _below_tests(item.path)
        marked = item.get_closest_marker("real") is not None
        part = part_of(file, item.name, marked)
        if chosen in (None, part):
            kept.append(item)
        elif part not in parts_in(file, item.path.read_text("utf-8")):
            raise pytest.UsageError(f"no part runs {item.nodeid}: write pytest.mark.real in {file}")
        item.stash[IS_REAL_RUN] = is_real_run(file, part, marked)
        group = "real" if item.stash[IS_REAL_RUN] else item.path.stem
        item.add_marker(pytest.mark.xdist_group(group))
    items[:] = sorted(kept, key=lambda item: not item.stash[IS_REAL_RUN])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Fail a test that starts workers or commands, itself or by a fixture, and is no real run."""
    yield
    if guard.started and not item.stash[IS_REAL_RUN]:
        pytest.fail(
            f"this test starts {guard.started[0]} as a process, next to other tests. Give it the "
            "mark `pytest.mark.real`, or test the same without a process",
            pytrace=False,
        )


def pytest_runtest_logstart() -> None:
    guard.started.clear()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    return _judge_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    return _judge_skip((yield), collector.config)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if file := terminalreporter.config.getoption("skips_to"):
        skipped = terminalreporter.stats.get("skipped", [])
        file.write_text("".join(f"{each.nodeid}: {_reason(each)}\n" for each in skipped), "utf-8")


def _judge_skip(report: Report, config: pytest.Config) -> Report:
    is_skip = report.skipped and not hasattr(report, "wasxfail")
    if is_skip and config.getoption("strict_skips") and not skips.is_known(_reason(report)):
        report.outcome = "failed"
        report.longrepr = (
            f"skipped without a known reason: {_reason(report)}\nLet CI install what is missing "
            "(tests/suite/parts.py). If it cannot, add the reason to tests/suite/skips.py."
        )
    return report


def _reason(skipped: Report) -> str:
    _, _, reason = skipped.longrepr
    return reason.removeprefix("Skipped: ")


def _below_tests(file: Path) -> str:
    return file.relative_to(TESTS).as_posix()
