"""Record what a release offers its users: `make surface RELEASE=COMMIT`.

The commit's files are unpacked into a temporary folder, and `offered.py` runs there. What it prints
becomes `COMMIT.json` beside this file.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import tempfile
from io import BytesIO
from pathlib import Path

HERE = Path(__file__).resolve().parent


def record(release: str) -> Path:
    """Write what the commit `release` offers into its file, and return the file."""
    git = ["git", "-C", str(HERE)]
    name = subprocess.check_output([*git, "rev-parse", "--short", f"{release}^{{commit}}"])
    top = subprocess.check_output([*git, "rev-parse", "--show-toplevel"], text=True).strip()
    files = subprocess.check_output(["git", "-C", top, "archive", release])
    with tempfile.TemporaryDirectory() as tree:
        with tarfile.open(fileobj=BytesIO(files)) as archive:
            archive.extractall(tree, filter="data")
        command = [sys.executable, "-P", str(HERE / "offered.py"), tree]
        found = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": tree})
    path = HERE / f"{name.decode().strip()}.json"
    path.write_bytes(found)
    return path


if __name__ == "__main__":
    print(record(sys.argv[1]))
