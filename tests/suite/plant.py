"""Plant each fault of faults.toml in a copy of the project, and see whether a test of CI fails.

    python tests/suite/plant.py           all faults
    python tests/suite/plant.py DoRA      those with this word in their name

The tests have to pass without a fault. The exit code is 1 if a fault is missed.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
FAULTS = tomllib.loads(Path(__file__).with_name("faults.toml").read_text("utf-8"))


def first_failure(fault: dict[str, Any]) -> str | None:
    """Return the first test that fails with this fault, if any."""
    with TemporaryDirectory() as folder:
        copy = Path(folder, "decent")
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "runs", "_build"))
        file = copy / fault["file"]
        file.write_text(file.read_text("utf-8").replace(fault["right"], fault["wrong"]), "utf-8")
        tests = [f"tests/{each}" for each in fault["tests"]]
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-x", "--tb=no", *tests],
            cwd=copy,
            env=os.environ | {"PYTHONPATH": str(copy)},
            stdout=subprocess.PIPE,
            text=True,
        )
    failed = re.search(r"^FAILED (.*)", done.stdout, re.MULTILINE)
    return failed[1] if failed else None


def main(word: str = "") -> int:
    names = [name for name in FAULTS if word in name]
    found = 0
    for name in names:
        test = first_failure(FAULTS[name])
        found += test is not None
        print(f"{name}: {test or 'MISSED'}", flush=True)
    print(f"found {found} of {len(names)}")
    return int(found < len(names))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
