"""Runs that earlier releases recorded are repeated, although the protocol has changed.

`recorded-dense` has a task of its own, which is large enough for the dense code. All others are
digits: `3ad193f/recorded-run` and those since 04b5e068 have one chunk, the rest three or five. The
links of `2bbe3a4/recorded-slow-means` were so slow that its means were sent as differences in 8
bits. `recorded-adam` and `recorded-drift` depend on their release's rules for step sizes.
`recorded-members` is gossip of six workers, which keep a list of members.
"""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
from cli.conftest import decent
from click.testing import Result

from decent import compat
from decent.compat import tape
from decent.files import digests
from decent.model.arithmetic import arithmetic_environment
from decent.runtime.replay.replay import recorded_environments
from decent.worker.wire import frames
from formats import RELEASES, archives
from formats.conftest import Stored

RECORDED = [
    (release, name)
    for release in RELEASES
    for name in archives.names(release)
    if name.startswith("recorded-")
]
WITH_ARITHMETIC = [(release, name) for release, name in RECORDED if release != "3ad193f"]
"""the recordings that name their processor and libraries"""


def rewrite(file: Path, text: str) -> None:
    """Replace a file of a run, and its digest."""
    with digests.updating_digest(file):
        file.write_text(text)


def replay(run: Path, stored: Stored) -> Result:
    """Replay a copied recording, with its own task if it has one."""
    if run.name != "recorded-dense":
        return decent("dev", "replay", run)
    stored("b8c14e86", "wide.py")
    return decent("dev", "replay", run, "--trust", "wide.py:Wide")


def needs_other_processor(run: Path) -> bool:
    """Return whether this machine's rounding may change which messages the run sends."""
    is_continuous = 'name = "continuous"' in (run / "config.toml").read_text()
    return is_continuous and recorded_environments(run) != [arithmetic_environment()]


def test_every_earlier_format_has_its_protocol() -> None:
    versions = {2: 9, 3: 10, 4: 11, 5: 14, 6: 15, 7: 18, 8: 19}
    assert [*versions] == [*range(2, compat.FORMAT)]
    changed = {number: each for number, each in versions.items() if each != frames.VERSION}
    assert {number: each.version for number, each in tape.PROTOCOLS.items()} == changed


@pytest.mark.parametrize(("release", "name"), RECORDED)
def test_a_recording_is_repeated(stored: Stored, release: str, name: str) -> None:
    """To the bit, if this machine is of the kind that the recording names."""
    run = stored(release, name)
    done = replay(run, stored)
    if needs_other_processor(run) and "the first difference" in done.stderr:
        pytest.skip("it was recorded on another processor")
    assert done.exit_code == 0, done.stderr
    workers = len(list(run.glob("workers/*")))
    assert f"of {workers} workers, and {workers} final models" in done.stdout
    if recorded_environments(run) == [arithmetic_environment()]:
        assert done.stdout.startswith("the same to the bit")


@pytest.mark.parametrize(("release", "name"), WITH_ARITHMETIC)
def test_other_values_in_a_message_are_noticed(stored: Stored, release: str, name: str) -> None:
    """The version of decent that a recording names does not make the comparison less strict."""
    run = stored(release, name)
    expected = "the first difference" if needs_other_processor(run) else "with other content"
    for file in run.glob("workers/*/result.json"):
        result = json.loads(file.read_text())
        result["arithmetic"] |= arithmetic_environment()
        rewrite(file, json.dumps(result))
    config = run / "config.toml"
    rewrite(config, config.read_text().replace("batch_size = 16", "batch_size = 15"))
    done = replay(run, stored)
    assert done.exit_code == 1
    assert expected in done.stderr


def test_another_model_than_the_recorded_one_is_noticed(stored: Stored) -> None:
    run = stored("3ad193f", "recorded-run")
    for name in ("model.safetensors", "model.safetensors.xxh3"):
        shutil.copy(run / "workers/1" / name, run / "workers/0" / name)
    assert decent("dev", "replay", run).exit_code == 1


def test_a_difference_after_a_fault_names_the_fault(stored: Stored) -> None:
    """The remedy works, and a fault after the difference is not named."""
    run = stored("9c0dae53", "recorded-local-sgd")
    file = run / "workers/0/tape.jsonl"
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    changed = next(at for at, line in enumerate(lines) if line[0] == "out" and line[3] == "taken")
    lines[changed][3] = "gone"
    rewrite(file, "".join(json.dumps(line) + "\n" for line in lines))
    changed_s = max(line[1] for line in lines[:changed] if line[0] == "s")

    def error_with_fault(at_s: float) -> str:
        fault = {"event": "fault", "s": round(at_s, 6), "what": "peer silent", "peer": 0}
        rewrite(run / "workers/1/trace.jsonl", json.dumps(fault) + "\n")
        done = decent("dev", "replay", run)
        assert done.exit_code == 1
        return done.stderr

    assert "met the fault" not in error_with_fault(changed_s + 0.001)
    error = error_with_fault(changed_s)
    assert 'worker 1 met the fault "peer silent" (worker 0)' in error
    [remedy] = re.findall(r"with (--worker 0 --until \S+), or use that release", error)
    assert decent("dev", "replay", run, *remedy.split()).exit_code == 0


def test_a_recording_of_a_newer_version_is_refused_as_such(stored: Stored) -> None:
    run = stored("2bbe3a4", "recorded-pairs")
    file = run / "workers/0/tape.jsonl"
    rewrite(file, file.read_text().replace('["format",3]', f'["format",{compat.FORMAT + 1}]'))
    done = decent("dev", "replay", run)
    assert done.exit_code == 2
    assert "newer" in done.stderr
