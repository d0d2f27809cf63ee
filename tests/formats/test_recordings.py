"""Recorded runs of every release open, and `replay` names the release that can repeat them.

Replays of this version's recordings are in tests/launcher/test_replay.py.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import decent

from decent import compat
from decent.compat import tape
from decent.files import digests
from decent.version import VERSION
from formats import RELEASES, archives
from formats.conftest import Stored

RECORDED = [
    (release, name)
    for release in RELEASES
    for name in archives.names(release)
    if name.startswith("recorded-")
]
VERSIONS = {release.commit: release.version for release in tape.RELEASES}


def refusal(run: Path) -> str:
    """Return the error with which `replay` refuses `run`, in one line."""
    done = decent("dev", "replay", run)
    assert done.exit_code == 2, done.output
    return " ".join(done.stderr.split())


def test_the_table_has_every_release() -> None:
    assert [*VERSIONS] == RELEASES
    assert {release for release, _ in RECORDED} == {*RELEASES[1:]}  # the first could not record


@pytest.mark.parametrize(("release", "name"), RECORDED)
def test_replay_names_the_release(stored: Stored, release: str, name: str) -> None:
    expected = f"Replay it with decent {VERSIONS[release]} (commit {release})"
    assert expected in refusal(stored(release, name))


@pytest.mark.parametrize(
    ("first_line", "expected"),
    [
        (["format", "0.9.0", 9], "Replay it with decent 0.9.0 (commit ef54d4cb)"),
        (["format", "7.1.0", compat.FORMAT], f"by decent 7.1.0, and this is {VERSION}"),
        (["format", "7.1.0", compat.FORMAT + 1], "newer"),
        (["format", compat.FORMAT + 1], "newer"),
        (["format", VERSION, "x"], "a whole number"),
        (["format"], "the header of a recording"),
        ([], "the header of a recording"),
    ],
    ids=str,
)
def test_the_header_of_each_worker_is_checked(
    stored: Stored, first_line: list[Any], expected: str
) -> None:
    run = stored("2bbe3a4", "recorded-pairs")
    *others, last = sorted(run.glob("workers/*/tape.jsonl"))
    for file, line in {**dict.fromkeys(others, tape.header()), last: first_line}.items():
        with digests.updating_digest(file):
            file.write_text(json.dumps(line) + "\n")
    error = refusal(run)
    assert str(last) in error
    assert expected in error


@pytest.mark.parametrize("release", RELEASES[1:])
def test_the_recorded_runs_of_a_release_are_reported(stored: Stored, release: str) -> None:
    """The audit reads them too, and finds that a recorded run has no ledger."""
    runs = [stored(release, name) for each, name in RECORDED if each == release]
    done = decent("report", *runs, "-o", "all.html")
    assert done.exit_code == 0, done.output
    page = Path("all.html").read_text()
    for run in runs:
        assert run.name in page
        done = decent("report", "--audit", run)
        assert done.exit_code == 2
        assert "has no ledger" in done.stderr
