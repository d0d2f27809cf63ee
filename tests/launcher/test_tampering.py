"""Copies of an interrupted run are changed in one way at a time: what `--resume` reports.

Everything is found before a process is started or a file is written. What the audit says of a
finished run is in `observe/test_tampering.py`.
"""

import json
import os
import shutil
import signal
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import decent

from decent.errors import InputError
from decent.files import digests
from decent.inputs import trust
from decent.launcher import prepare_resume
from decent.runtime.shared.checkpoint_files import Checkpoints, resume_points
from decent.system.locks import PathLock
from launcher.jobs import Job, Statuses, config, locked_elsewhere

pytestmark = pytest.mark.real

Tamper = Callable[[Path], None]
SETTINGS = config(3, topology__rate=1.0, runtime__checkpoint_every=20, steps=20_000)


@pytest.fixture(scope="module")
def broken(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of three, interrupted at its third line of checkpoints."""
    job, struck = Job(tmp_path_factory.mktemp("broken")), []
    run = job.folder / "run"

    def act(statuses: Statuses) -> None:
        found = resume_points(run, 3)
        if not struck and len(found) == 3 and min(span.cut for span in found.values()) >= 3:
            struck.append(os.kill(os.getpid(), signal.SIGINT))

    assert job.run(SETTINGS, act=act)["interrupted"]
    written(run / "config.toml", SETTINGS.to_toml())
    return run


def written(path: Path, text: str) -> None:
    path.write_text(text)
    digests.write_digest(path)


def facts(**changes: Any) -> Tamper:
    def tamper(run: Path) -> None:
        known = json.loads((run / "run.json").read_text())
        written(run / "run.json", json.dumps(known | changes))

    return tamper


def setting(old: str, new: str) -> Tamper:
    def tamper(run: Path) -> None:
        text = (run / "config.toml").read_text()
        assert old in text
        written(run / "config.toml", text.replace(old, new))

    return tamper


def newest(run: Path, worker: int, part: Any) -> Path:
    files = Checkpoints(run, worker, 3)
    return files.path(resume_points(run, 3)[worker], part)


def flipped(worker: int, part: str) -> Tamper:
    def tamper(run: Path) -> None:
        path = newest(run, worker, part)
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)

    return tamper


def swapped(run: Path) -> None:
    """Whole checkpoints of workers 0 and 1, with their digests."""
    one, other = (run / "workers" / k / "checkpoints" for k in "01")
    one.rename(run / "x"), other.rename(one), (run / "x").rename(other)


def without_digests(run: Path) -> None:
    for path in (run / "workers/1/checkpoints").glob("*.xxh3"):
        path.unlink()


def gone(*names: str) -> Tamper:
    def tamper(run: Path) -> None:
        for name in names:
            path = run / name
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    return tamper


def scripted(run: Path, script: Path) -> None:
    written(run / "config.toml", f'workers = 3\n[script]\nfile = "{script}"\narguments = ["-f"]\n')


KINDS: dict[str, tuple[Tamper, str]] = {
    "run.json changed": (
        lambda run: (run / "run.json").write_text("{}"),
        "run.json was changed after it was written",
    ),
    "run.json nonsense": (lambda run: written(run / "run.json", "[3"), "run.json: "),
    "run.json of another kind": (facts(workers="many"), "run.json: Expected `int`, got `str`"),
    "run.json of fewer workers": (
        facts(workers=2), "the run has 2 workers, but its topology has 3",
    ),
    "run.json gone": (gone("run.json"), "not the folder of a run"),
    "summary nonsense": (lambda run: written(run / "summary.json", "{"), "summary.json: "),
    "config.toml gone": (gone("config.toml"), "not the folder of a run"),
    "config.toml nonsense": (lambda run: written(run / "config.toml", "= 3"), "config.toml: "),
    "workers changed": (setting("workers = 3", "workers = 4"), "workers is now 4, and was 3"),
    "topology changed": (
        setting('name = "ring"', 'name = "line"'), "topology.name is now 'line', and was 'ring'",
    ),
    "rates changed": (facts(graph="ab"), "the edges or rates of ring have changed"),
    "dynamics changed": (
        setting('[dynamics]\nname = "a2cid2"', '[dynamics]\nname = "gossip"'),
        "dynamics.name is now 'gossip', and was 'a2cid2'",
    ),
    "codec changed": (setting('codec = "exact"', 'codec = "int8"'), "exchange.codec is now 'int8'"),
    "chunk changed": (setting('chunk_kib = "auto"', "chunk_kib = 8"), "runtime."),
    "steps changed": (setting("steps = 20000", "steps = 9"), "steps is now 9, and was 20000"),
    "task changed": (setting('"digits"', '"ridge"'), "task.name is now 'ridge', and was 'digits'"),
    "seed changed": (setting("seed = 0", "seed = 1"), "seed is now 1, and was 0"),
    "checkpoints gone": (
        gone(*(f"workers/{k}/checkpoints" for k in range(3))), "this run has no checkpoint",
    ),
    "one worker's gone": (gone("workers/1/checkpoints"), "worker 1 has no checkpoint"),
    "one worker's folder gone": (gone("workers/1"), "worker 1 has no checkpoint"),
    "checkpoints swapped": (swapped, "contains another checkpoint"),
    "checkpoints without digests": (without_digests, "worker 1 has no checkpoint"),
    "code in config.toml": (
        setting('name = "digits"', 'name = "/tmp/evil.py:Task"'),
        "would run the code /tmp/evil.py:Task",
    ),
    "a script in config.toml": (
        lambda run: scripted(run, Path("/tmp/evil.py")), "would run the code /tmp/evil.py",
    ),
}  # fmt: skip


def tree(run: Path) -> dict[str, int]:
    return {str(path): path.lstat().st_mtime_ns for path in sorted(run.rglob("*"))}


@pytest.mark.parametrize("kind", KINDS)
def test_resume_refuses_changed_files_and_writes_nothing(
    broken: Path, tmp_path: Path, kind: str
) -> None:
    tamper, said = KINDS[kind]
    run = tmp_path / "run"
    shutil.copytree(broken, run)
    tamper(run)
    before = tree(run)
    done = decent("launch", "--resume", run)
    words = " ".join(done.stderr.split())
    assert done.exit_code == 2, done.output
    assert said in words
    assert words.startswith("decent: error: ")
    assert tree(run) == before


@pytest.mark.parametrize("name", ["summary.json", "workers/1/result.json", "workers/7/x", "x.json"])
def test_files_that_are_not_needed_may_be_damaged(broken: Path, tmp_path: Path, name: str) -> None:
    run = tmp_path / "run"
    shutil.copytree(broken, run)
    (run / name).parent.mkdir(exist_ok=True)
    (run / name).write_text("{}")
    assert prepare_resume(run).spans == resume_points(run, 3)


def test_the_checkpoints_of_a_run_that_goes_on_are_not_judged(broken: Path, tmp_path: Path) -> None:
    run = tmp_path / "run"
    shutil.copytree(broken, run)
    newest(run, 1, "gossip").unlink()  # as a worker does after its next checkpoint
    with closing(PathLock(run)) as launchers:
        assert launchers.acquire(wait=False)
        with pytest.raises(InputError, match="this run is still running"):
            prepare_resume(run)


@pytest.mark.parametrize("part", ["gossip", "training"])
def test_a_damaged_checkpoint_is_reported_and_an_earlier_one_used(
    broken: Path, tmp_path: Path, part: str
) -> None:
    """Where all have one; those ahead may have none left, and then it is refused."""
    run = tmp_path / "run"
    shutil.copytree(broken, run)
    at = {span.cut for span in resume_points(run, 3).values()}
    path = newest(run, 1, part)
    flipped(1, part)(run)
    audited = decent("report", "--audit", run)
    assert audited.exit_code == 1
    assert f"{path.relative_to(run)} was changed after it was written" in audited.stdout
    try:
        found = prepare_resume(run)
        assert max(span.cut for span in found.spans.values()) < max(at)
        damaged = found.damaged[0]
    except InputError as error:
        damaged = str(error)
    assert f"{path} was changed after it was written" in damaged


def test_a_refused_resume_does_not_disturb_a_running_run(broken: Path, tmp_path: Path) -> None:
    run = tmp_path / "run"
    shutil.copytree(broken, run)
    before = tree(run)
    with locked_elsewhere(run):
        done = decent("launch", "--resume", run, "--checkpoint-every", "7")
    assert done.exit_code == 2
    assert "this run is still running" in done.stderr
    assert tree(run) == before


def test_a_run_is_not_resumed_twice_at_once(broken: Path, tmp_path: Path) -> None:
    """What was read before the folder was locked may be old by then."""
    run = tmp_path / "run"
    shutil.copytree(broken, run)
    first, second = prepare_resume(run), prepare_resume(run)
    first.prepare_folder(run, SETTINGS, range(3))
    with pytest.raises(InputError, match="another process has resumed"):
        second.prepare_folder(run, SETTINGS, range(3))


@pytest.fixture
def trusting(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is trusted in a test is so no longer after it."""
    monkeypatch.setenv(trust.TRUSTED, "")


@pytest.mark.usefixtures("trusting")
def test_code_runs_only_if_it_is_trusted(broken: Path, tmp_path: Path) -> None:
    run, script = tmp_path / "run", tmp_path / "train.py"
    shutil.copytree(broken, run)
    scripted(run, script)
    facts(config=None)(run)
    with pytest.raises(InputError, match=r"would run .*train\.py \(.* -f\).*--trust"):
        prepare_resume(run)
    trust.add_trusted(str(script))
    found = prepare_resume(run)
    os.environ[trust.TRUSTED] = ""
    found.write(run)  # as a resumption does: the folder is this user's from now on
    assert prepare_resume(run).resumed == 2
    moved = run.rename(tmp_path / "moved")
    with pytest.raises(InputError, match="would run the code"):
        prepare_resume(moved)
