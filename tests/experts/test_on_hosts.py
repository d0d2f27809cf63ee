"""`decent experts run`. A host is a home folder, which a script in the place of ssh enters."""

import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
from cli.conftest import decent
from launcher.relay_process import running_relay
from PIL import Image
from sklearn.datasets import load_digits

from decent import config
from decent.errors import RuntimeFault
from decent.experts.folder import manifest
from decent.experts.launch.common_run import common_run
from decent.experts.launch.mirror import MESSAGE_BYTES, LocalFiles, mirror
from decent.experts.launch.remote_host import HostLost, RemoteHost
from decent.experts.model import settings
from decent.experts.model.records import read_record
from decent.files.digests import check_digest, remove_with_digest, writing_in_place
from decent.inputs.host_list import Host
from decent.learning.shards import divide_evenly

SSH = """#!/bin/sh
[ $1 = -G ] && echo hostname 127.0.0.1 && exit
[ $5 = off ] && exit 255
export HOME=$PWD/$5
mkdir -p $HOME && cd && echo $$ > pid && echo Welcome && eval "$6"
"""
SETTINGS = """
data = { source = "digits.npz", latent = "none", conditional = true, options.range = [0, 16] }
partition.experts = 3
common.steps = 2400
expert = { steps = 4000, options = { width = 16, depth = 1 } }
router = { steps = 20, options = { width = 16, depth = 1 } }
sampling = { steps = 2, preview_every = 0 }
"""
PHOTOS = """
data = { source = "photos", conditional = true }
partition = { experts = 2, fine = 8 }
common.steps = 0
expert = { steps = 3, options = { width = 16, depth = 1 } }
router = { steps = 3, options = { width = 16, depth = 1 } }
sampling = { steps = 2, preview_every = 2 }
"""
OUT = Path("runs/experts-job")
LOG = Path("log")
Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.chdir(tmp_path)
    Path("ssh").write_text(SSH)
    monkeypatch.setenv("DECENT_SSH", "sh ssh")
    Path("job.toml").write_text(SETTINGS)
    digits = load_digits()
    np.savez("digits.npz", x=digits.images[:, None], labels=digits.target)
    started = []

    def start(hosts: str, *options: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "decent", "experts", "run", "job.toml", "--hosts", hosts]
        with LOG.open("w") as log:
            started.append(subprocess.Popen([*command, *options], stdout=log, stderr=log))
        return started[-1]

    yield start
    for each in started:
        each.kill()


def wait_for(pattern: str, process: subprocess.Popen[bytes]) -> Path:
    while True:
        with suppress(StopIteration, FileNotFoundError):
            return next(Path().glob(pattern))
        assert process.poll() is None, LOG.read_text()
        time.sleep(0.02)


def switch_off(host: str) -> None:
    agent = psutil.Process(int(Path(host, "pid").read_text()))
    for each in [agent, *agent.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            each.kill()


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(900)
def test_a_host_is_lost_in_each_phase(start: Start) -> None:
    process = start("a,b,off,c,d")
    wait_for("a/.decent/experts/*/common-*/workers/0/checkpoints/*.pt", process)
    switch_off("a")
    name = wait_for(f"{OUT}/training/expert_*/workers/0/checkpoints/*.pt.xxh3", process).parts[3]
    [line] = [each for each in LOG.read_text().splitlines() if each.endswith(f"trains {name}")]
    switch_off(line[0])
    assert process.wait() == 0, LOG.read_text()
    for words in ("off is left out", "d: sending the data", "a is left out", f"continues {name}"):
        assert words in LOG.read_text()
    assert read_record(OUT / "common").workers == 4
    assert (OUT / "samples.png").is_file()
    assert {each.parts[0] for each in Path().glob("*/.decent/experts/*")} == {"a", line[0]}
    assert "merged from 3 of 4 workers" in LOG.read_text()
    assert re.search(r"remain in a:~/\.decent/experts/\w+-a, \w:", LOG.read_text())

    moved = read_record(OUT / name).digest
    shutil.rmtree(OUT / name)
    done = decent("experts", "run", "job.toml")
    assert done.exit_code == 0, done.stderr
    assert read_record(OUT / name).digest == moved  # so it has trained alone, on the same data
    assert (
        "expert.steps = 4000, not 9"
        in decent("experts", "run", "job.toml", "--set", "expert.steps=9").stderr
    )


@pytest.mark.real
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_same_command_continues_in_each_phase(start: Start) -> None:
    assert start("off").wait() == 1
    assert "no host is left" in LOG.read_text()
    for folder in ("a/.decent/experts/*/common-*", f"{OUT}/training/expert_*"):
        process = start("a,b")
        wait_for(f"{folder}/workers/0/checkpoints/*.pt.xxh3", process)
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 130
    assert "sending the data" not in LOG.read_text()
    logs = [each.read_text() for each in Path().glob("[ab]/.decent/experts/*/common.log")]
    assert sum("continues from step" in log for log in logs) == 1  # only the leader says so
    assert start("c:2").wait() == 0, LOG.read_text()
    assert "c continues expert_" in LOG.read_text()


@pytest.mark.parametrize("size", [0, 1, MESSAGE_BYTES, MESSAGE_BYTES + 1])
def test_only_what_differs_is_copied(size: int, tmp_path: Path) -> None:
    source, target = LocalFiles(tmp_path / "a"), LocalFiles(tmp_path / "b")
    for name in "a/x/same", "b/x/same", "b/x/old", "b/x/older.arriving":
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(b"1")
    content = np.random.default_rng(0).bytes(size)
    (tmp_path / "a/x/new").write_bytes(content)
    before = (tmp_path / "b/x/same").stat().st_ino
    mirror(source, target, ["x"])
    assert {each.name: each.read_bytes() for each in (tmp_path / "b/x").iterdir()} == {
        "same": b"1",
        "new": content,
    }
    assert (tmp_path / "b/x/same").stat().st_ino == before
    with pytest.raises(RuntimeFault, match="outside the ensemble"):
        target.write("x/../../c", 0, b"")


class BusyHost(LocalFiles):
    """Makes a checkpoint for each piece that is read, keeps two, and is lost after `reads`."""

    made = 0
    reads = 10**6

    def make_checkpoint(self) -> None:
        self.made += 1
        folder = self.folder / "run/checkpoints"
        with writing_in_place(folder / f"{self.made:03}.pt") as file:
            file.write(bytes([self.made]) * (3 * MESSAGE_BYTES + 1))
        remove_with_digest(folder / f"{self.made - 2:03}.pt")
        with (self.folder / "run/log").open("a") as log:
            log.write("one more\n")

    def read(self, name: str, offset: int) -> bytes:
        self.reads -= 1
        if self.reads < 0:
            raise ConnectionError
        self.make_checkpoint()
        return super().read(name, offset)


@pytest.mark.parametrize("reads", range(6))
def test_a_slow_copy_brings_the_newest_checkpoint_or_keeps_the_last(
    reads: int, tmp_path: Path
) -> None:
    host, here = BusyHost(tmp_path / "host"), LocalFiles(tmp_path / "here")
    host.make_checkpoint()
    mirror(host, here, ["run"])
    host.reads = reads
    with pytest.raises(ConnectionError):
        mirror(host, here, ["run"])
    assert check_digest(tmp_path / "here/run/checkpoints/001.pt")
    host.reads = 100
    newest = f"run/checkpoints/{host.made:03}.pt"
    mirror(host, here, ["run"])
    assert here.names("run") == [newest, f"{newest}.xxh3", "run/log"]
    assert check_digest(here.folder / newest)


@pytest.mark.parametrize(("beginning", "reads"), [(b"a", 1), (b"b", 3)])
def test_a_copy_goes_on_after_what_has_arrived_if_that_is_right(
    beginning: bytes, reads: int, tmp_path: Path
) -> None:
    host, here = BusyHost(tmp_path / "host"), LocalFiles(tmp_path / "here")
    host.make_checkpoint()
    (host.folder / "data").write_bytes(b"a" * 3 * MESSAGE_BYTES)
    here.write("data", 0, beginning * 2 * MESSAGE_BYTES)
    mirror(host, here, ["data"])
    assert host.made - 1 == reads
    assert (here.folder / "data").read_bytes() == b"a" * 3 * MESSAGE_BYTES


@pytest.mark.real
def test_an_agent_ends_the_one_whose_connection_has_broken(start: Start) -> None:
    agents = []
    for _ in range(2):
        agents.append(RemoteHost(Host("a", 1), "job"))
        agents[-1].wait_for_agent()
        assert agents[-1].names("nothing") == []
    with pytest.raises(HostLost):
        agents[0].version()
    for each in agents:
        each.close()


@pytest.mark.real
def test_a_closed_rendezvous_is_named_with_its_remedy(start: Start) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert start("a,b", f"--rendezvous=127.0.0.1:{closed.getsockname()[1]}").wait() == 1
    assert "a, b cannot connect to 127.0.0.1" in LOG.read_text()
    assert "add --rendezvous" in " ".join(LOG.read_text().split())


@pytest.mark.real
@pytest.mark.timeout(900)
def test_hosts_meet_at_a_relay_and_the_model_of_one_host_is_refused(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_relay(monkeypatch) as relay:
        process = start("a,b", "--rendezvous", relay)
        wait_for("b/.decent/experts/*/common-*/workers/1/checkpoints/*.pt", process)
        agent = psutil.Process(int(Path("b/pid").read_text()))
        for each in agent.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if "decent.experts.launch.agent" not in each.cmdline():
                    each.kill()
        assert process.wait() == 1, LOG.read_text()
    told = " ".join(LOG.read_text().split())
    assert "b, common model:" in told
    assert "no common model was merged from most of the 2 workers" in told
    assert not (OUT / "common").exists()


@pytest.mark.real
def test_hosts_get_latents_and_no_pictures_and_changed_pictures_are_noticed(start: Start) -> None:
    for k, picture in enumerate(load_digits().images[:120]):
        Path(f"photos/{k % 2}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.uint8(15 * picture)).save(f"photos/{k % 2}/{k}.bmp")
    Path("job.toml").write_text(PHOTOS)
    assert start("a").wait() == 0, LOG.read_text()
    assert "sending the labels" in LOG.read_text()
    assert "sending the data" not in LOG.read_text()
    assert decent("experts", "run", "job.toml", "--set", "sampling.shift=3").exit_code == 0
    assert settings.read_settings(OUT).sampling.shift == 3
    shutil.copy("photos/0/0.bmp", "photos/1/1.bmp")
    assert "photos have changed" in " ".join(decent("experts", "run", "job.toml").stderr.split())


@pytest.mark.real
@pytest.mark.long
def test_a_host_gets_only_the_latents_that_it_trains_on(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RemoteHost, "clean_up", lambda host: None, raising=False)
    job = SETTINGS.replace('"none"', '"pca:4", flip = true').replace("000,", ",")
    Path("job.toml").write_text(job.replace("2400", "20"))
    done = decent("experts", "run", "job.toml", "--hosts", "a,b")
    assert done.exit_code == 0, done.stderr
    divided = manifest.read(OUT)
    for name in ("common", "expert_0", "expert_1", "expert_2", "router"):
        assert np.isfinite(read_record(OUT / name).loss)
    for position, host in enumerate("ab"):
        [folder] = Path(host).glob(".decent/experts/*/ensemble")
        needed = {*divided.training()[divide_evenly(len(divided.training()), 2, 0)[position]]}
        for name in re.findall(rf"{host} trains (\w+)", done.output):
            is_own = np.char.add("expert_", divided.clusters().astype(str)) == name
            needed |= {*(divided.training() if name == "router" else np.flatnonzero(is_own))}
        for file in ("latents.npy", "varied_latents.npy"):
            there = np.load(folder / file)
            assert {*np.nonzero(~np.isnan(there))[0]} == needed
            assert (there[[*needed]] == np.load(OUT / file)[[*needed]]).all()


@pytest.mark.parametrize(("workers", "steps", "factor"), [(1, 3200, 1), (8, 800, 8**0.5)])
def test_workers_shorten_the_common_phase_and_raise_its_rate(
    workers: int, steps: int, factor: float
) -> None:
    recipe = settings.load("clothes")
    run = config.from_dict(common_run(recipe, "ensemble", workers, "cpu"))
    assert run.steps == steps
    assert run.optimizer.options["lr"] == pytest.approx(factor * recipe.expert.lr)
