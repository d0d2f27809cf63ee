"""Each release is recorded in all places, and has a version of its own."""

import lzma
import re
import tomllib
from pathlib import Path

import pytest

import decent
from decent.compat import FORMAT
from formats import RELEASES, archives

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text()
COMPATIBILITY = (ROOT / "docs/compatibility.md").read_text()
RELEASED = re.findall(r"^## (\S+) \(([0-9a-f]{7,}), ", CHANGELOG, re.MULTILINE)[::-1]
"""the version and the commit of each release, oldest first"""
OF_EVERY_RELEASE = {"finished-run", "simulation", "ideal", "ensemble", "keys", "topology"}
LARGEST_ARCHIVE_BYTES = 500_000


def test_each_release_has_its_files_and_its_rows() -> None:
    assert [commit for _, commit in RELEASED] == RELEASES
    assert {*ROOT.glob("tests/formats/*.tar.xz")} == {*map(archives.path_of, RELEASES)}
    assert re.findall(r"^\| (\S+) \| ([0-9a-f]{7,}) \|", COMPATIBILITY, re.MULTILINE) == RELEASED
    assert f"This version writes format {FORMAT}." in COMPATIBILITY


@pytest.mark.parametrize("release", RELEASES)
def test_an_archive_is_complete_and_small(release: str) -> None:
    assert {*archives.names(release)} >= OF_EVERY_RELEASE
    assert archives.path_of(release).stat().st_size <= LARGEST_ARCHIVE_BYTES


@pytest.mark.parametrize("release", RELEASES)
def test_an_archive_says_nothing_about_the_machine_that_made_it(release: str) -> None:
    found = lzma.decompress(archives.path_of(release).read_bytes())
    is_plain = found == archives.as_tar(release, archives.read(release))
    assert is_plain, "it has times or owners: pack it with tests/formats/archives.py"
    paths = re.findall(rb"/(?:home|Users|root|tmp|work|opt|usr|var|mnt)/[\w.-]+", found)
    assert {*paths} == {b"/home/user"}
    addresses = re.findall(rb"(?<![\d.])(?:\d{1,3}\.){3}\d{1,3}(?![\d.])", found)
    assert {*addresses} == {b"127.0.0.1"}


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
