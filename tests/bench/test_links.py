"""Links between hosts of a testbed are measured. A script stands in for ssh."""

import json
import subprocess
import sys
from itertools import accumulate
from pathlib import Path
from typing import IO

import pytest
from cli.conftest import COMMAND, decent

from decent.errors import InputError
from decent.inputs.host_list import parse_hosts
from decent.observe.traces import Event
from decent.plan.links import measure, read_bandwidths
from decent.topology import Link, family, load
from decent.transport.configured import REMOTE_KIB
from experiments.tools.testbed import Testbed

SSH = """
import os, sys
from experiments.tools.testbed.hosts import command_on_host

if sys.argv[1] == "-G":
    print("hostname", os.environ[sys.argv[2]].split()[1])
else:
    host, command = sys.argv[-2:]
    command = command_on_host(os.environ[host].split()[0], ["sh", "-c", command])
    os.execvp(command[0], command)
"""


@pytest.mark.long
@pytest.mark.real
def test_the_latency_and_bandwidth_of_a_link_are_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy machine makes a link look worse than it is, but never better.

    The same cores emulate the link and run other tests. So only the good side has a close bound
    here. The next two tests check the exact figures, with given times.
    """
    (tmp_path / "ssh.py").write_text(SSH)
    monkeypatch.setenv("DECENT_SSH", f"{sys.executable} {tmp_path}/ssh.py")
    line = [sys.executable, "-c", COMMAND, "topology", "measure", "berlin,oslo", "-o", "wan.toml"]
    try:
        with Testbed(family("line", 2), Link(0.04, 1e8)) as bed:
            for host, name, address in zip(
                ("berlin", "oslo"), bed.names, bed.addresses, strict=True
            ):
                monkeypatch.setenv(host, f"{name} {address}")
            subprocess.run(line, cwd=tmp_path, check=True, timeout=200)
    except InputError as error:
        pytest.skip(str(error))
    found = load(tmp_path / "wan.toml")
    assert found.names == ("berlin", "oslo")
    assert found.links is not None
    assert 0.8 * 0.04 < found.links[0].latency_s < 3 * 0.04
    assert 1e8 / 5 < found.links[0].bandwidth_bps < 1.2 * 1e8


def test_the_bandwidth_is_that_of_the_fastest_exchange_after_its_slow_start() -> None:
    chunk_s = 8 * 1024 * REMOTE_KIB / 1e8
    gaps_s = [[2 * chunk_s] * 32, [5 * chunk_s] * 16 + [chunk_s] * 16, [3 * chunk_s] * 32]
    trace = [
        Event("apply", s=10 * seq + arrival_s, peer=1, seq=seq)
        for seq, gaps in enumerate(gaps_s)
        for arrival_s in accumulate(gaps)
    ]
    assert read_bandwidths(trace) == {1: pytest.approx(100)}


def test_edges_through_a_relay_are_marked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first host can be reached. The relay has carried most when all exchanged at once."""
    round_trips_s = {"0": 0.04, "1": 0.08, "2": 0.08, "3": 0.08}
    metrics = {f"mbps_{peer}": 20.0 for peer in range(4)}
    metrics |= {f"mbps_{peer}_at_once": 9.0 for peer in range(4)}
    worker = {"round_trips_s": round_trips_s, "metrics": metrics}
    relayed = [], [2, 3], [1, 3], [1, 2]
    summary = {"workers": [{**worker, "relayed": peers} for peers in relayed]}

    def launch(hosts: object, arguments: object, print_line: object, output: IO[str]) -> int:
        json.dump(summary, output)
        return 0

    monkeypatch.setattr("decent.launcher.hosts.launch", launch)
    found = measure(parse_hosts("berlin,oslo,rome,bern"), 8.0, print)
    assert found.links is not None
    assert [link.relayed for link in found.links] == [False] * 3 + [True] * 3
    assert [link.latency_s for link in found.links] == [0.02] * 3 + [0.04] * 3
    assert [link.bandwidth_bps for link in found.links] == [20e6] * 6
    assert found.relay_bps == 2 * 3 * 9e6


@pytest.mark.parametrize(
    ("hosts", "message"),
    [
        ("berlin", "two or more"),
        ("berlin:2,oslo", "each host once"),
        ("berlin,me@berlin", "each host once"),
    ],
)
def test_one_host_and_repeated_hosts_are_refused(hosts: str, message: str) -> None:
    done = decent("topology", "measure", hosts)
    assert done.exit_code == 2
    assert message in done.stderr
