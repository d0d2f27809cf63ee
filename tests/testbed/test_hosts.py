"""Real network namespaces, if this process may create them. A round trip is never faster than the
links allow, but may be slower on a busy machine."""

import fcntl
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from decent.errors import InputError
from decent.topology import Link, family
from experiments.__main__ import main
from experiments.tools.testbed import Testbed
from experiments.tools.testbed.hosts import NAMESPACES

pytestmark = pytest.mark.real

PYTHON = (sys.executable, "-ISc")
ECHO = """
import socket
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(("", 7))
print("ready", flush=True)
while True:
    s.sendto(*s.recvfrom(2000))
"""
PING = """
import socket, sys, time
s = socket.socket(type=socket.SOCK_DGRAM)
s.settimeout(float(sys.argv[2]))
s.connect((sys.argv[1], 7))
best = 99
for _ in range(5):
    start = time.perf_counter()
    s.send(b"?")
    try:
        s.recv(2000)
    except TimeoutError:
        sys.exit("lost")
    best = min(best, time.perf_counter() - start)
print(best)
"""
BED = ("testbed", "ring", "-n", "2")


@pytest.fixture(scope="module")
def bed() -> Iterator[Testbed]:
    """Create three hosts in a line, with links of 20 ms. Worker 1 answers pings."""
    try:
        with Testbed(family("line", 3), Link(0.02)) as made:
            echo = made.start(1, [*PYTHON, ECHO], stdout=subprocess.PIPE)
            assert echo.stdout is not None
            assert echo.stdout.readline() == "ready\n"
            yield made
    except InputError as error:
        pytest.skip(str(error))


def ping(bed: Testbed, worker: int, patience_s: float = 10.0) -> float | None:
    """Return the shortest of five round trips to worker 1, in seconds; None if one was lost."""
    command = [*PYTHON, PING, bed.addresses[1], str(patience_s)]
    done = bed.start(worker, command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    output = done.communicate(timeout=60)[0]
    return None if done.returncode else float(output)


def namespaces(number: str) -> list[Path]:
    """Return the network namespaces of a testbed."""
    return [*NAMESPACES.glob(f"decent-{number}-*")]


def start(*command: str) -> tuple[subprocess.Popen[str], str]:
    """Start a testbed with a command that prints "ready", and wait until it has on all hosts.

    Return the process, and the number of the testbed.
    """
    line = [sys.executable, "-m", "experiments", *BED, "--", *command]
    pipe = subprocess.PIPE
    process = subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
    assert process.stdout is not None
    assert process.stderr is not None
    name = process.stderr.readline().split()[1]
    assert all("ready" in process.stdout.readline() for _ in range(2))
    return process, name.split("-")[1]


def test_a_round_trip_takes_twice_the_latency(bed: Testbed) -> None:
    assert 0.04 <= min(ping(bed, 0) for _ in range(10)) < 0.12  # load delays only some
    bed.set(0, 1, "latency=60ms")
    took_s = ping(bed, 0)
    assert took_s is not None
    assert took_s >= 0.12
    bed.set(0, 1, "latency=20ms")


def test_a_cut_link_carries_nothing_until_it_is_healed(bed: Testbed) -> None:
    bed.cut(0, 1)
    assert ping(bed, 0, patience_s=0.3) is None
    assert ping(bed, 2) is not None
    bed.heal(0, 1)
    assert ping(bed, 0) is not None


def test_two_testbeds_are_separate(bed: Testbed) -> None:
    with Testbed(family("line", 2)) as other:
        assert other.addresses == bed.addresses[:2]
        assert not {*other.names} & {*bed.names}
        assert ping(other, 0, patience_s=0.2) is None  # no process answers there
        assert ping(bed, 0) is not None


@pytest.mark.usefixtures("bed")
def test_a_command_runs_on_each_host() -> None:
    script = "ip -4 -o address; echo {me}/{n} {address} {first}; exit {me}"
    done = CliRunner().invoke(main, [*BED, "--", "sh", "-c", script])
    assert done.exit_code == 1
    for me, address in enumerate(("10.77.0.1", "10.77.0.2")):
        lines = [line for line in done.output.splitlines() if line.startswith(f"{me} │")]
        assert any(f"{address}/16" in line for line in lines)
        assert lines[-1] == f"{me} │ {me}/2 {address} 10.77.0.1"


@pytest.mark.usefixtures("bed")
def test_typed_commands_are_executed() -> None:
    typed = "cut 0 1\nset 0 1 loss=2\nheal 0 5\nstats\n"
    done = CliRunner().invoke(main, BED, input=typed)
    assert done.exit_code == 0
    assert "done\n" in done.output
    assert "such as loss=0.01" in done.output
    assert "there is no worker '5'" in done.output


@pytest.mark.usefixtures("bed")
def test_commands_get_ctrl_c_and_hosts_are_removed() -> None:
    heard = "trap 'echo heard; exit 3' INT; echo ready; while :; do sleep 0.05; done"
    process, number = start("sh", "-c", heard)
    assert len(namespaces(number)) == 3
    process.send_signal(signal.SIGINT)
    output = process.communicate(timeout=60)[0]
    assert process.returncode == 130
    assert output.count("heard") == 2
    assert namespaces(number) == []


def test_hosts_of_a_killed_testbed_are_removed_by_the_next(bed: Testbed, tmp_path: Path) -> None:
    held = tmp_path / "held"
    process, number = start("sh", "-c", f"exec 9>{held}; flock -s 9; echo ready; sleep 1000")
    process.kill()
    process.communicate(timeout=60)
    with Testbed(family("line", 2)) as other:
        assert {path.name for path in namespaces(number)} <= {*other.names, f"decent-{number}-net"}
    assert namespaces(number) == []
    with held.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # free, as all processes there have ended
    assert ping(bed, 0) is not None


def test_a_testbed_without_root_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    done = CliRunner().invoke(main, BED)
    assert done.exit_code == 2
    assert "a testbed needs root" in done.output
