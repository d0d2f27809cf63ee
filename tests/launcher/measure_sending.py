"""Measures the transfer of data over a link that breaks, for docs/measurements.md.

    pytest -s tests/launcher/measure_sending.py

It needs root, idle cores, and 4 GB on the disk. So no part of the tests runs it.
"""

import os
import re
import sys
import time
from pathlib import Path

import pytest

from decent.files.digests import compute_digest
from launcher.averaging import until
from launcher.homes import COMPUTER, Homes
from launcher.people import Person
from launcher.test_friends import LINE, SCRIPT

pytestmark = pytest.mark.real
BREAK_S = 2.0
SERVE = """
import socket
server = socket.create_server(("", 9000))
print("listens", flush=True)
server.accept()[0].sendfile(open("data.bin", "rb"))
"""
COPY = f"""
import shutil, socket, time
began_s = time.perf_counter()
stream = socket.create_connection(("{COMPUTER}", 9000)).makefile("rb")
shutil.copyfileobj(stream, open("copy.bin", "wb"), 1 << 20)
print(time.perf_counter() - began_s)
"""
DELAY = f"""
import socket, statistics, time
times = []
for _ in range(20):
    began_s = time.perf_counter()
    socket.socket().connect_ex(("{COMPUTER}", 9))
    times.append(time.perf_counter() - began_s)
    time.sleep(0.1)
print(round(1000 * statistics.median(times)), "ms")
"""


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("rate", "megabytes"), [("500mbit", 2000), ("20mbit", 50)])
def test_data_over_a_link_that_breaks_twice(
    three: Homes, tmp_path: Path, rate: str, megabytes: int
) -> None:
    """At each break the link is down for BREAK_S, and the connection is reset."""
    three.add_computer(1, "b", 3)
    queue = "root", "tbf", "rate", rate, "burst", "256kb", "latency", "300ms"
    three.run("r1", "tc", "qdisc", "add", "dev", "to-b", *queue)
    first, friend = Person(three, "1", tmp_path), Person(three, "b", tmp_path)
    (first.folder / "train.py").write_text(SCRIPT)
    with (first.folder / "data.bin").open("wb") as file:
        file.writelines(os.urandom(10**6) for _ in range(megabytes))

    three.start("1", [sys.executable, "-c", SERVE], first.folder)
    until(lambda: "listens" in first.screen, "the server listens")
    copy = three.start("b", [sys.executable, "-c", COPY], friend.folder)
    time.sleep(3)
    plain_delay = three.output("b", sys.executable, "-c", DELAY).strip()
    assert copy.wait() == 0
    plain_s = float(friend.screen)
    (friend.folder / "copy.bin").unlink()

    def sent() -> int:
        statistics = three.output("r1", "tc", "-s", "qdisc", "show", "dev", "to-b")
        return int(re.findall(r"Sent (\d+) bytes", statistics)[0])

    def received_mb() -> float:
        return sum(each.stat().st_size for each in friend.folder.glob("**/incomplete/*")) / 1e6

    def memory_mb() -> list[int]:
        statuses = [
            Path(f"/proc/{each.process.pid}/status").read_text() for each in (first, friend)
        ]
        return [int(re.findall(r"VmHWM:\s*(\d+)", each)[0]) // 1000 for each in statuses]

    plain_bytes = sent()
    first.start("launch", "--invite", "1", "--send", "data.bin", "train.py")
    friend.start("join", first.reads(LINE), "--yes")
    friend.reads("The script runs in")
    began_s = time.perf_counter()
    step = first.step
    memory_before = memory_mb()
    time.sleep(3)
    delay = three.output("b", sys.executable, "-c", DELAY).strip()
    for third in (1, 2):
        until(lambda: received_mb() > megabytes * third / 3, "a third", friend.process)  # noqa: B023
        three.run("r1", "ip", "link", "set", "to-b", "down")
        three.run("b", "ss", "--kill", "--tcp", "dst", COMPUTER)
        time.sleep(BREAK_S)
        three.run("r1", "ip", "link", "set", "to-b", "up")
    friend.reads("The data are complete")
    took_s = time.perf_counter() - began_s
    print(
        f"\n{megabytes} MB at {rate}: plain TCP {plain_s:.1f} s, decent {took_s:.1f} s with breaks "
        f"of {2 * BREAK_S:g} s; {(sent() - plain_bytes) / 1e6:.1f} MB on the wire against "
        f"{plain_bytes / 1e6:.1f}; round trip {delay} against {plain_delay}; peak MB of both "
        f"launchers {memory_before} → {memory_mb()}; {first.step - step} steps meanwhile; "
        f"{friend.screen.count('trying again')} lines about a break"
    )
    [arrived] = friend.folder.glob("runs/received/*/project/data.bin")
    assert compute_digest(arrived) == compute_digest(first.folder / "data.bin")
    for file in (arrived, first.folder / "data.bin"):
        file.unlink()
