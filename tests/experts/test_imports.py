"""Commands of the experts do not import large libraries that they do not need."""

import subprocess
import sys
from pathlib import Path

import pytest
from cli.conftest import decent, process


@pytest.mark.real
def test_listing_an_ensemble_needs_no_torch(tmp_path: Path) -> None:
    made = decent("experts", "partition", "digits", "-o", tmp_path / "ensemble")
    assert made.exit_code == 0, made.output
    done = process("experts", "show", tmp_path / "ensemble", "--json", options=("-X", "importtime"))
    assert done.returncode == 0, done.stderr
    loaded = {line.rpartition("|")[2].strip().split(".")[0] for line in done.stderr.splitlines()}
    assert "click" in loaded
    assert not loaded & {"torch", "sklearn", "scipy"}


def test_scikit_learn_is_imported_only_to_cluster() -> None:
    code = "import sys, decent.experts.folder.store, decent.experts.folder.partition"
    code += "; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    assert "torch" in loaded
    assert not loaded & {"sklearn", "pandas"}
