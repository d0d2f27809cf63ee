"""Copy the version of decent that is raced, and identify it."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import decent
from decent.dev.reproduce.provenance import describe_commit

OWN = Path(decent.__file__).parents[1]
MEASURE_COSTS = """
import json
from decent.runtime.communicator.calibration import measure_costs
print(json.dumps(measure_costs(25_000_000, 1, sample=25_000_000)._asdict()))
"""


@dataclass(frozen=True)
class Checkout:
    """A copy of decent's code, so that edits during a race do not reach the workers."""

    folder: Path
    digest: str
    commit: str

    @classmethod
    def copy(cls, source: Path, folder: Path) -> Checkout:
        """Copy the package in `source`, and the configurations next to it, into `folder`."""
        shutil.copytree(source / "decent", folder / "decent")
        for name in ("launch", "topologies"):
            if (source / name).is_dir():
                shutil.copytree(source / name, folder / name)
        return cls(folder, digest_code(folder), describe_commit(source))

    def measure_costs(self) -> dict[str, float]:
        """Return the seconds per value at full size; nothing if this version assumes them."""
        if not (self.folder / "decent/runtime/communicator/calibration.py").exists():
            return {}
        command = [sys.executable, "-c", MEASURE_COSTS]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        return json.loads(subprocess.check_output(command, cwd=self.folder, env=environment))


def digest_code(folder: Path) -> str:
    """Return a digest of the package in `folder`, without its tools for developers."""
    digest = hashlib.sha256()
    for path in sorted((folder / "decent").rglob("*")):
        name = path.relative_to(folder)
        if path.is_file() and {"__pycache__", "dev", "_share"}.isdisjoint(name.parts):
            digest.update(name.as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:12]
