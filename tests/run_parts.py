"""Run parts of the tests, and record those that pass. The Makefile and .ci/run call this.

It needs only the standard library, so that CI can ask it what to install.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from suite import changes, selection
from suite.loaded import ELSEWHERE, LoadedModules
from suite.parts import CORE, LOWEST, PARTS, SEPARATE, TESTS, WINE, Part
from suite.passes import Pass, record_pass

ROOT = TESTS.parent
PROCESSES = os.environ.get("JOBS") or str(min(4, 1 + (os.cpu_count() or 1)))
"""one for each core, and one for the real runs, which wait for much of their time"""
PARALLEL = ("-n", PROCESSES, "--dist", "loadgroup", "--no-loadscope-reorder")


@dataclass
class Outcome:
    part: Part
    passed: bool
    seconds: float
    skips: list[str]


def run(part: Part) -> Outcome:
    """Run a part. If it passes and skips nothing, record the files with which it began."""
    start_s = time.monotonic()
    digest = changes.digest_of(part, ROOT)
    modules = changes.module_digests(ROOT)
    with tempfile.TemporaryDirectory() as folder, LoadedModules(ROOT / "decent") as watched:
        skips_file = Path(folder, "skips")
        skips_file.touch()
        passed = all(subprocess.call(each, cwd=ROOT) == 0 for each in commands(part, skips_file))
        skips = skips_file.read_text("utf-8").splitlines()
    seconds = time.monotonic() - start_s
    # Other options, such as -k, may have left tests out.
    is_complete = {*os.environ.get("PYTEST_ADDOPTS", "").split()} <= {"--strict-skips"}
    has_usual_versions = "CONSTRAINTS" not in os.environ
    if passed and is_complete and has_usual_versions and not skips and part is not CORE:
        files = watched.files
        loaded = None if files is None else changes.by_folder(files, ROOT)
        latest = Pass(
            digest=digest,
            date=time.strftime("%Y-%m-%d %H:%M", time.gmtime()),
            minutes=round(seconds / 60, 1),
            loaded_digest=changes.digest_of_loaded(loaded, modules),
            loaded=loaded,
        )
        record_pass(part.name, latest, ROOT)
    return Outcome(part, passed, seconds, skips)


def commands(part: Part, skips_file: Path) -> list[list[str]]:
    """Return the commands that run a part."""
    if part is LOWEST:
        python = os.environ.get("PYTHON", "python3")
        if sys.version_info[:2] != (3, 11):
            python = shutil.which("python3.11") or python
        return [[python, "tests/lowest.py"]]
    pytest = [sys.executable, "-m", "pytest", f"--part={part.name}", f"--skips-to={skips_file}"]
    if not (part.all_real or part.only_real):
        pytest += PARALLEL
    if part is WINE and shutil.which("wine") and shutil.which("micromamba"):
        return [["make", "--no-print-directory", ".wine/python"], pytest]
    return [pytest]


def print_outcomes(outcomes: list[Outcome]) -> None:
    print("== parts")
    for each in outcomes:
        verdict = "passed" if each.passed else "FAILED"
        print(f"{each.part.name:<16} {each.seconds:5.0f} s  {verdict}, {len(each.skips)} skipped")
    print(f"{'total':<16} {sum(each.seconds for each in outcomes):5.0f} s")
    for each in outcomes:
        for skip in each.skips:
            print(f"skipped in {each.part.name}: {skip}")


def changed_parts() -> list[Part]:
    """Return the separate parts that CI has to run, and say why on stderr."""
    verdicts = selection.select(ROOT)
    for part, verdict in verdicts.items():
        print(f"{part.name:<16} {verdict.value}", file=sys.stderr)
    return [part for part, verdict in verdicts.items() if verdict.runs]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"all, or some of: {', '.join(PARTS)}")
    parser.add_argument("--changed", action="store_true", help="print the parts that CI runs")
    parser.add_argument("--separate", action="store_true", help="print all parts but the core")
    parser.add_argument("--packages", action="store_true", help="print the packages that they need")
    options = parser.parse_args()
    if options.changed or options.separate:
        print(*(part.name for part in (changed_parts() if options.changed else SEPARATE)))
        return 0
    names = list(PARTS) if options.parts == ["all"] else options.parts
    if not names or not PARTS.keys() >= set(names):
        parser.error(f"name all, or some of these parts: {', '.join(PARTS)}")
    if options.packages:
        print(*sorted({package for name in names for package in PARTS[name].packages}))
        return 0
    for variable in ELSEWHERE:
        os.environ.pop(variable, None)
    outcomes = []
    for name in names:
        print(f"== {name}", flush=True)
        outcomes.append(run(PARTS[name]))
    if len(outcomes) > 1:
        print_outcomes(outcomes)
    return 0 if all(each.passed for each in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
