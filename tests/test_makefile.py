"""Which build of torch `make` installs. Stand-ins take the place of Python and the GPUs' tools."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
PYTHON = """
[ "$2" != venv ] || { mkdir -p .venv/bin; cp "$0" .venv/bin/python; }
echo "$@" >>calls
case "$*" in *"/$UNREACHABLE torch") exit 1 ;; esac
"""
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="make chooses only on Linux")


@pytest.fixture(autouse=True)
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("MAKEFLAGS", "TORCH_BUILD", "TORCH_INDEXES", "CPU_INDEX"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ROCM_PATH", str(tmp_path / "rocm"))
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    write_programs({"stand-in": PYTHON, "nvidia-smi": "exit 9", "rocminfo": "exit 1"})


def write_programs(programs: dict[str, str]) -> None:
    for name, text in programs.items():
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o755)


def make(*words: str) -> tuple[list[str], str]:
    """Set up the environment. Return the builds that pip was asked for, and make's last errors."""
    Path("calls").write_text("")
    command = ["make", "PYTHON=stand-in", ".venv/.installed", *words]
    done = subprocess.run(command, capture_output=True, text=True)
    calls = re.findall(r"(?:whl/(\S+))? torch$", Path("calls").read_text(), re.MULTILINE)
    return [each or "pypi" for each in calls], done.stderr if done.returncode else ""


@pytest.mark.parametrize(
    ("program", "answer", "build"),
    [
        ("nvidia-smi", "580.65.06, 8.6", "pypi"),
        ("nvidia-smi", "610.1, 12.0\n610.1, 7.5", "pypi"),
        ("nvidia-smi", "535.183.01, 8.0", "cu126"),
        ("nvidia-smi", "580.65.06, 8.6\n580.65.06, 7.0", "cu126"),
        ("nvidia-smi", "570.133.07, 12.0", "cu128"),
        ("nvidia-smi", 'Field "compute_cap" is not a valid field to query.', "cu126"),
        ("rocminfo", "  Name: gfx1100", "rocm10.2"),
        ("rocminfo", "  Name: AMD Ryzen 7", "cpu"),
    ],
)
def test_the_build_fits_the_gpus(program: str, answer: str, build: str) -> None:
    write_programs({program: f"echo '{answer}'"})
    assert make() == ([build], "")


@pytest.mark.parametrize(
    ("folder", "version", "build"),
    [
        ("rocm", "6.2.4-139", "rocm6.3"),
        ("rocm", "7.1.0", "rocm7.1"),
        ("rocm", "7.2.3-90", "rocm7.2"),
        ("rocm/core", "7.13.0", "rocm7.2"),
        ("rocm/core", "7.14.0", "rocm7.14"),
        ("rocm/core", "10.1.0", "rocm10.1"),
        ("rocm/core", "11.0.0", "rocm10.2"),
    ],
)
def test_the_build_fits_the_installed_rocm(folder: str, version: str, build: str) -> None:
    write_programs({"rocminfo": "echo '  Name: gfx1100'"})
    Path(folder, ".info").mkdir(parents=True)
    Path(folder, ".info", "version").write_text(version)
    assert make() == ([build], "")


@pytest.mark.parametrize(("build", "is_old"), [("cu126", True), ("cu132", False), ("cpu", False)])
def test_a_build_without_the_newest_torch_is_named(build: str, is_old: bool) -> None:
    command = ["make", "PYTHON=stand-in", ".venv/.installed", f"TORCH_BUILD={build}"]
    assert ("older versions of torch" in subprocess.check_output(command, text=True)) == is_old


def test_only_a_build_that_make_has_chosen_is_replaced_if_it_cannot_be_reached() -> None:
    builds, error = make("TORCH_BUILD=cu12", "UNREACHABLE=cu12")
    assert builds == ["cu12"]
    assert "cu12 cannot be installed" in error
    assert make("UNREACHABLE=cpu") == (["cpu", "pypi"], "")


def test_a_chosen_build_stays_and_another_is_not_ignored() -> None:
    assert make("TORCH_BUILD=xpu") == (["xpu"], "")
    assert make("TORCH_BUILD=xpu") == ([], "")
    assert make("--always-make") == (["xpu"], "")
    builds, error = make("TORCH_BUILD=cpu")
    assert not builds
    assert "make clean install TORCH_BUILD=cpu" in error
