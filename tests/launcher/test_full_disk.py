"""The disk of one machine fills up. That costs the other one nothing, and no training is lost."""

import shutil
import subprocess

import pytest
import torch

from decent.files.run_folder import RunFolder
from decent.files.writing import DISK_FULL
from decent.runtime.shared.checkpoint_files import Checkpoints
from launcher.two_machines import METHODS, STEPS, TRAINED, Machine

pytestmark = pytest.mark.real

FILL = """(
    cp -al disk/run disk/links
    cat /dev/zero > disk/filler
    n=0; while true > disk/filler$n; do n=$((n + 1)); done
) 2> /dev/null"""
"""takes all blocks and all inodes. With the links, deleting an old checkpoint frees no block"""
ON_SMALL_DISK = """
    mkdir disk && mount -t tmpfs -o size=8m,nr_inodes=300 none disk || exit 99
    mkdir disk/run && ln -s disk/run run
    [ "$AT" != before ] || eval "$DO"
    "$@"; code=$?
    rm run; cp -r disk/run run; exit $code
"""
MOMENTS = {
    "start": "start",
    "first-step": "step 1",
    "checkpoint": "step 19",
    "milestone": "step 30",
    "merge": f"step {STEPS}",
    "summary": "end",
}


@pytest.fixture
def small_disk() -> list[str]:
    """Return a command that runs its further words with their run folder on a small disk."""
    own_mounts = ["unshare", "-rm"]
    if not shutil.which("unshare") or subprocess.run([*own_mounts, "true"], check=False).returncode:
        pytest.skip("a small disk needs a mount namespace")
    return [*own_mounts, "sh", "-c", ON_SMALL_DISK, "sh"]


@pytest.mark.long(unless=["checkpoint-default"])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("moment", MOMENTS)
def test_both_machines_end_with_the_model(
    pair: list[Machine], small_disk: list[str], moment: str, method: str
) -> None:
    full, sound = pair if method == "default" else reversed(pair)
    options = f"{METHODS[method]} --checkpoint-every 10"
    full.start(options, small_disk, AT=MOMENTS[moment], DO=FILL, SAVES="")
    sound.start(options, SAVES="")
    assert (full.wait(), sound.wait()) == (1, 0), full.said + sound.said
    assert "Traceback" not in full.said + sound.said
    assert RunFolder(sound.run).merged.exists()
    assert sound.loss < TRAINED
    for name in ("milestone.pt", "final.pt"):
        assert torch.equal(full.saved(name), sound.saved(name))

    files = RunFolder(full.run)
    errors = "".join(line for line in full.said.splitlines() if "error:" in line)
    missing = [each.name for each in (files.merged, files.summary) if not each.exists()]
    assert missing
    assert [name for name in missing if name not in errors] == [], full.said
    if moment in ("checkpoint", "milestone", "merge", "summary"):
        assert Checkpoints(full.run, pair.index(full), 2).newest() is not None
    if moment in ("start", "first-step", "checkpoint"):
        assert DISK_FULL in full.said


@pytest.mark.long
def test_a_machine_whose_disk_is_full_does_not_begin(
    pair: list[Machine], small_disk: list[str]
) -> None:
    full, _ = pair
    full.start("", small_disk, AT="before", DO=FILL)
    assert full.wait() == 2
    assert "No space left on device" in full.said
    assert "Traceback" not in full.said
