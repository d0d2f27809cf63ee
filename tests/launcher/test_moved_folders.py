"""One machine's run folder continues the run: in a bucket, at another path and another address."""

import errno
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from decent import execution
from decent.cli.options import RunOptions
from decent.cli.run import plan_to_join, plan_to_resume
from decent.errors import ConfigError, UntrustedCode
from decent.files import digests
from decent.files.earlier_files import EarlierFiles
from decent.files.machines import MembershipRecord, write_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, read_json, write_json
from decent.inputs import trust
from decent.inputs.script import Script
from decent.launcher import prepare_resume, stored_models
from decent.launcher.rendezvous import RendezvousAddress
from decent.launcher.resume import RunRecord, former_workers
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.system.locks import PathLock
from launcher import bucket
from launcher.averaging import until
from launcher.test_resume import COMMAND, keep, kill_all

LACKS = [
    *({"locks": number} for number in (errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EBADF)),
    *({"links": number} for number in (errno.EPERM, errno.ENOSYS)),
    *({"renames": number} for number in (errno.ENOSYS, errno.ENOTSUP, errno.EXDEV)),
    *({"modes": number} for number in (errno.EPERM, errno.ENOSYS)),
    *({"fsync": number} for number in (errno.EINVAL, errno.ENOSYS)),
    bucket.EVERYTHING,
]
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="the bucket's stand-in reads /proc")


@linux_only
@pytest.mark.parametrize("lacks", LACKS, ids=str)
def test_a_run_folder_works_in_a_bucket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacks: dict[str, int]
) -> None:
    out = tmp_path / "run"
    out.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    bucket.imitate(str(out), lacks, monkeypatch.setattr)
    other = PathLock(out)
    with folder_lock(out):
        assert not other.acquire(wait=False)
        for number in range(2):
            write_json(out / "status.json", number)
        keep(out, 1, 1, 2, 3)
        stored = stored_models.read_stored(out, "", [1], 2, damaged := [])
        copy = stored_models.back_up_models(out, [1], stored, 2)
        stored_models.set_aside(out, 1)
    assert other.acquire(wait=False)
    other.close()
    assert read_json(out / "status.json") == 1
    assert (stored.newest_cut, damaged) == (3, [])
    assert Checkpoints(copy, 1, 2).newest() == (2, 3)
    assert len([*out.glob("earlier/1-*/checkpoints/*.npz")]) == 3
    assert not [*out.rglob(".*"), *out.glob("workers/*")]


@pytest.mark.parametrize("share", [None, 0.0, 0.5, 0.99], ids="{} is left".format)
@pytest.mark.parametrize("suffix", ["", digests.SUFFIX])
@pytest.mark.parametrize("part", ["gossip.npz", "training.pt"])
def test_a_checkpoint_that_was_cut_off_loses_to_an_older_one(
    tmp_path: Path, part: str, suffix: str, share: float | None
) -> None:
    keep(tmp_path, 1, 1, 2)
    files = Checkpoints(tmp_path, 1, 2)
    with digests.writing_in_place(files.path(files.spans()[-1], "training")) as file:
        file.write(bytes(100))
    assert files.newest() == (1, 2)
    [path] = files.worker_folder.glob(f"*2.{part}{suffix}")
    data = path.read_bytes()
    path.unlink()
    if share is not None:
        path.write_bytes(data[: int(share * len(data))])
    assert stored_models.read_stored(tmp_path, "", [1], 2, []).spans == {1: [(0, 1)]}


def test_a_write_that_fails_leaves_no_part_of_a_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="full"), digests.writing_in_place(tmp_path / "0-1.pt"):
        raise OSError(errno.ENOSPC, "full")
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("share", [0.0, 0.5, 1.0])
def test_a_folder_knows_its_workers_also_without_its_machines(tmp_path: Path, share: float) -> None:
    keep(tmp_path, 3, 1)
    write_json(RunFolder(tmp_path).worker(0).endpoint, {})
    write_machines(tmp_path, [MembershipRecord(name="b", id="b", here=True, workers=[3])])
    data = RunFolder(tmp_path).machines.read_bytes()
    RunFolder(tmp_path).machines.write_bytes(data[: int(share * len(data))])
    assert former_workers(tmp_path) == (3,)


def script_in(project: Path, arguments: str = "--data={}/photos --lr 1") -> Script:
    words = arguments.format(project).split()
    return Script(file=str(project / "code" / "train.py"), arguments=tuple(words))


def options_in(project: Path) -> RunOptions:
    return RunOptions(out=project / "run", workers=2, averaging="gossip")


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a copy of the project "old", whose machine had other addresses than this one."""
    monkeypatch.setenv(trust.TRUSTED, "")
    old = tmp_path / "old"
    (old / "code").mkdir(parents=True)
    (old / "code" / "train.py").touch()
    addresses = ["runtime.host=192.0.2.1", "runtime.announce=192.0.2.2"]
    settings = [*options_in(old).overrides(), *addresses]
    config = execution.make_plan(None, settings, script_in(old)).config
    keep(old / "run", 1, 1)
    RunRecord.new(config, old / "run").prepare_folder(old / "run", config, [1])
    return Path(shutil.copytree(old, tmp_path / "new" / "project"))


@pytest.mark.parametrize(
    ("arguments", "is_same"),
    [
        ("--data={}/photos --lr 1", True),
        ("--data=/mnt/photos --lr 1", True),
        ("--data={}/texts --lr 1", False),
        ("--data={}/photos --lr 2", False),
        ("--data={}/photos --lr 1 --fast", False),
    ],
)
def test_the_same_command_continues_a_copy(copy: Path, arguments: str, is_same: bool) -> None:
    script = script_in(copy, arguments)
    if is_same:
        plan = plan_to_join(None, options_in(copy), script, [1])
        assert (plan.resumes, plan.config.script) == (True, script)
    else:
        with pytest.raises(ConfigError, match=r"another run: script\.arguments"):
            plan_to_join(None, options_in(copy), script, [1])


def test_a_folder_that_has_not_moved_refuses_another_script(copy: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="another run: script"):
        plan_to_join(None, options_in(tmp_path / "old"), script_in(copy), [1])


def test_a_copy_resumes_with_its_own_script_and_addresses(copy: Path) -> None:
    out, file = copy / "run", script_in(copy).program
    with pytest.raises(UntrustedCode, match=re.escape(file)):
        plan_to_resume(out, RunOptions())
    trust.add_trusted(file)
    assert plan_to_resume(out, RunOptions(announce="here")).config.runtime.announce == "here"
    for _ in range(2):
        config = plan_to_resume(out, RunOptions()).config
        assert (config.script.file, config.runtime.announce) == (file, "")
        assert config.runtime.host == "127.0.0.1"
        prepare_resume(out, workers=1).prepare_folder(out, config, [1])


@pytest.mark.parametrize("noted", ["logs/loss.csv", "logs/**"])
def test_the_logs_of_a_copy_are_continued(copy: Path, tmp_path: Path, noted: str) -> None:
    worker = RunFolder(copy / "run").worker(1)
    logs = [copy / "logs" / "loss.csv", tmp_path / "outside.csv"]
    logs[0].parent.mkdir()
    for log in logs:
        log.write_text("earlier rows")
        os.utime(log, (1, 1))  # it was copied before the next file
    worker.first_step.touch()
    paths = tmp_path / "old" / noted, logs[1]
    worker.written.write_text("".join(f"{json.dumps(str(each))}\n" for each in paths))

    config = plan_to_join(None, options_in(copy), script_in(copy), [1]).config
    RunRecord.new(config, copy / "run").prepare_folder(copy / "run", config, [1])
    earlier = EarlierFiles(copy / "run")
    earlier.protect(worker)
    for log in logs:
        earlier.keep(log)
        log.write_text("")
    earlier.undo()
    assert [each.read_text() for each in logs] == ["earlier rows"] * 2


SCRIPT = """
import os, time, torch, decent
model = torch.nn.Linear(64, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with decent.Gossip(model, optimizer) as gossip:
    while not os.path.exists("../enough"):
        print("holds", round(1000 * model.weight.mean().item()), "steps", flush=True)
        optimizer.zero_grad()
        (-model.weight.sum()).backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.05)
    gossip.merge()
"""


class Fleet:
    """Runs commands in projects below `home`, which is a bucket. Each step adds 0.001."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.processes: list[subprocess.Popen[str]] = []
        (home / "site").mkdir()
        shutil.copyfile(bucket.__file__, home / "site" / "sitecustomize.py")

    def start(self, name: str, words: str) -> None:
        project = self.home / name
        project.mkdir(exist_ok=True)
        (project / "train.py").write_text(SCRIPT)
        path = os.pathsep.join([str(self.home / "site"), *sys.path])
        more = {"PYTHONPATH": path, "BUCKET": str(project / "run"), "TMPDIR": str(self.home)}
        with (self.home / f"{name}.txt").open("w") as output:
            command = [sys.executable, "-c", COMMAND, *words.split()]
            process = subprocess.Popen(
                command, cwd=project, env=os.environ | more, stdout=output, stderr=output, text=True
            )
        self.processes.append(process)

    def held(self, name: str, count: int) -> list[int]:
        """Wait until a command has shown `count` steps, and return what its model held at each."""
        output = self.home / f"{name}.txt"

        def shown() -> list[int]:
            return [*map(int, re.findall(r"holds (\d+) steps", output.read_text()))]

        until(lambda: len(shown()) >= count or self.processes[-1].poll() is not None, name)
        assert len(shown()) >= count, output.read_text()
        return shown()

    def kill(self) -> None:
        while self.processes:
            if (process := self.processes.pop()).poll() is None:
                kill_all(process)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    made = Fleet(tmp_path)
    yield made
    made.kill()


@linux_only
@pytest.mark.long
@pytest.mark.real
@pytest.mark.parametrize(
    ("method", "again"),
    [
        ("--averaging gossip", "worker {}"),
        ("-n 2 --min-workers 1", "worker --rendezvous {place} --resume run --trust train.py"),
        ("--averaging gossip", "launch --resume run -n 1 --trust train.py"),
    ],
)
def test_a_copy_of_the_second_machines_folder_continues_the_run(
    fleet: Fleet, place: RendezvousAddress, method: str, again: str
) -> None:
    settings = "--set runtime.checkpoint_s=1 --set runtime.start_s=600"
    words = f"--rendezvous {place} {method} {settings} -o run train.py"
    fleet.start("a", f"worker {words}")
    fleet.held("a", 1)
    fleet.start("b", f"worker {words}")
    held = fleet.held("b", 60)[-1]
    files = Checkpoints(fleet.home / "b" / "run", 1, 2)
    cut = max((span.cut for span in files.spans()), default=0)
    until(lambda: any(span.since > cut for span in files.spans()), "a checkpoint")
    fleet.kill()
    shutil.copytree(fleet.home / "b", fleet.home / "c", copy_function=shutil.copyfile)
    if again == "worker {}":  # the newcomer has the same folder
        (fleet.home / "b").rename(fleet.home / "d")
    else:
        shutil.rmtree(fleet.home / "b")

    fleet.start("c", again.format(words, place=place))
    assert fleet.held("c", 1)[0] >= held - 2
    if again.startswith("worker"):
        fleet.start("d", f"worker {words}")
        assert fleet.held("d", 20)[0] >= held - 2
    (fleet.home / "enough").touch()
    assert {each.wait(120) for each in fleet.processes} == {0}
    assert len({each.read_bytes() for each in fleet.home.glob("*/run/merged.safetensors")}) == 1
