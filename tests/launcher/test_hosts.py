"""Runs on several hosts by ssh; one local ssh server stands for all of them."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from decent.files.run_folder import RunFolder
from decent.inputs.host_list import Host
from decent.launcher.hosts import host_address, reserve_run_folder
from decent.launcher.hosts import launch as launch_on_hosts
from decent.launcher.rendezvous import RendezvousAddress
from launcher import own_methods
from launcher.averaging import Probe, check_one_model, until
from launcher.jobs import PATIENCE_S
from launcher.relay_process import running_relay
from launcher.test_rounds import check_as_simulated

SERVER = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
Start = Callable[..., subprocess.Popen[str]]


def test_hosts_with_a_common_folder_use_their_own(tmp_path: Path) -> None:
    with ExitStack() as stack:
        folders = [
            stack.enter_context(reserve_run_folder(tmp_path / "out", worker, "29400"))
            for worker in range(3)
        ]
        assert [path.name for path in folders] == ["out", "out-2", "out-3"]
        for worker, path in enumerate(folders):
            log = RunFolder(path).worker(worker).log
            log.parent.mkdir(parents=True)
            log.touch()
    for worker in (2, 0, 1):  # when they continue, in any order
        with reserve_run_folder(tmp_path / "out", worker, "29401") as found:
            assert found == folders[worker]
    assert sorted(tmp_path.iterdir()) == sorted(folders)


@pytest.fixture
def launch(
    tmp_path: Path, place: RendezvousAddress, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Start]:
    """Starts `decent launch` where `one` and `two` are known to ssh, and `off` does not answer."""
    if SERVER is None or shutil.which("ssh") is None:
        pytest.skip("there is no sshd here")
    Path("/run/sshd").mkdir(exist_ok=True)
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", tmp_path / key], check=True)
    (tmp_path / "server").write_text(
        f"Port {place.port}\nListenAddress 127.0.0.1\nHostKey {tmp_path}/host\nStrictModes no\n"
        f"AuthorizedKeysFile {tmp_path}/user.pub\nPidFile none\n"
    )
    (tmp_path / "client").write_text(
        "Host off\n HostName 127.0.0.1\n ProxyCommand false\n"
        f"Host one two\n HostName 127.0.0.1\n Port {place.port}\n IdentityFile {tmp_path}/user\n"
        f" UserKnownHostsFile {tmp_path}/known\n StrictHostKeyChecking no\n LogLevel ERROR\n"
    )
    server = subprocess.Popen([SERVER, "-D", "-e", "-f", tmp_path / "server"])
    monkeypatch.setenv("DECENT_SSH", f"ssh -F {tmp_path}/client")
    (tmp_path / "here").mkdir()

    def start(*words: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "decent", "launch", "--hosts", *words], cwd=tmp_path / "here",
            text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip

    yield start
    server.terminate()
    server.wait()


@pytest.mark.real
def test_greetings_of_login_shells_are_not_in_the_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = tmp_path / "ssh"
    client.write_text(
        "#!/bin/sh\n[ $1 = -G ] && exit\n"
        'echo "Welcome, {}"; for last; do :; done; cd /; eval "${last%%exec *} echo {}"\n'
    )
    client.chmod(0o700)
    monkeypatch.setenv("DECENT_SSH", str(client))
    messages: list[str] = []
    with (tmp_path / "results").open("w+") as results:
        assert launch_on_hosts([Host("a", 1), Host("b", 1)], [], messages.append, results) == 0
        results.seek(0)
        assert results.read() == "{}\n"
    assert sorted(messages) == ["a:0 │ Welcome, {}", "b:1 │ Welcome, {}"]


@pytest.mark.long(unless=["all-host"])
@pytest.mark.real
@pytest.mark.parametrize(("averaging", "meets_at"), [("all", "host"), ("gossip", "relay")])
def test_one_command_for_all_hosts(
    launch: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, averaging: str, meets_at: str
) -> None:
    assert host_address("one") == "127.0.0.1"
    probe = Probe(tmp_path / "here", 3)
    with ExitStack() as stack:
        options = ["--averaging", averaging]
        if meets_at == "relay":
            options += ["--rendezvous", stack.enter_context(running_relay(monkeypatch))]
        run = launch("one:1,two:2", *options, *probe.command)
        try:
            probe.learn_from_each_other(run)
        finally:
            probe.stop()
        said, told = run.communicate(timeout=PATIENCE_S)
    assert run.returncode == 0, told
    assert said.count("  done  ") == 2, "the summary has a row for each host"
    assert "two:1 │ training: 2 workers" in told
    check_one_model(averaging, tmp_path.glob("here/runs/[!.]*/"), 3)


@pytest.mark.long
@pytest.mark.real
def test_a_round_based_method_of_the_user_on_two_hosts(
    launch: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copy(own_methods.__file__, tmp_path / "here")
    monkeypatch.chdir(tmp_path / "here")
    method = "own_methods.py:Sparse"
    run = launch("one:2,two:2", "-o", "run", "--method", method, "--set", "steps=20", "digits")
    _, told = run.communicate(timeout=PATIENCE_S)
    assert run.returncode == 0, told
    settings = {"method": method, "steps": 20}
    for folder in ("run", "run-2"):
        check_as_simulated(tmp_path / "here" / folder, "digits", settings, tolerance=1e-4)


@pytest.mark.long
@pytest.mark.real
def test_the_run_continues_without_the_process_that_started_it(
    launch: Start, tmp_path: Path
) -> None:
    probe = Probe(tmp_path / "here", 2)
    run = launch("one,two", *probe.command)
    try:
        probe.learn_from_each_other(run)
        run.send_signal(signal.SIGKILL)
        run.wait()
        probe.learn_from_each_other()
    finally:
        probe.stop()
    until(lambda: len([*tmp_path.glob("here/runs/*/summary.json")]) == 2, "both have a summary")
    check_one_model("all", tmp_path.glob("here/runs/[!.]*/"), 2)


@pytest.mark.real
def test_an_unreachable_host_stops_the_others(launch: Start) -> None:
    run = launch("one,off", "digits")
    _, told = run.communicate(timeout=PATIENCE_S)
    assert run.returncode == 255
    assert "off:1" in told
