"""Each release is recorded in all places, and has a version of its own."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from formats import RELEASES

import decent
from decent.formats import FORMAT

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text()
COMPATIBILITY = (ROOT / "docs/compatibility.md").read_text()
RELEASED = re.findall(r"^## (\S+) \(([0-9a-f]{7,}), ", CHANGELOG, re.MULTILINE)[::-1]
"""the version and the commit of each release, oldest first"""


def test_each_release_has_its_surface_its_files_and_its_rows() -> None:
    assert [commit for _, commit in RELEASED] == RELEASES
    assert {path.stem for path in ROOT.glob("tests/surface/*.json")} == {*RELEASES}
    assert {path.parent.name for path in ROOT.glob("tests/formats/*/finished-run")} == {*RELEASES}
    assert re.findall(r"^\| (\S+) \| ([0-9a-f]{7,}) \|", COMPATIBILITY, re.MULTILINE) == RELEASED
    assert f"This version writes format {FORMAT}." in COMPATIBILITY


def test_the_present_version_is_higher_than_that_of_every_release() -> None:
    versions = [*(version for version, _ in RELEASED), decent.__version__]
    numbers = [tuple(map(int, version.split("."))) for version in versions]
    assert numbers == sorted(set(numbers)), "raise VERSION in decent/version.py"


def test_the_changelog_begins_with_the_present_version() -> None:
    first, *_ = re.findall(r"^## (.*)", CHANGELOG, re.MULTILINE)
    assert first == f"{decent.__version__} (unreleased)"


def test_the_package_takes_its_version_from_the_code() -> None:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert "version" not in pyproject["project"]
    source = ROOT / pyproject["tool"]["hatch"]["version"]["path"]
    assert f'VERSION = "{decent.__version__}"' in source.read_text()
