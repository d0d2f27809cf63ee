"""Ports are mapped by a real router's program, miniupnpd, in network namespaces."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from launcher.averaging import until
from launcher.homes import Homes, router_address
from launcher.people import Person
from launcher.test_friends import LINE

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not shutil.which("miniupnpd"), reason="miniupnpd is not installed"),
]
SERVE = """
import json, sys
from decent.launcher.friends.entrance import ReachableRendezvous
from decent.transport import port_mapping

port_mapping.LEASE_S, port_mapping.RENEW_S = 4, 0.5
entrance = ReachableRendezvous("secret", maps_port=True)
print(json.dumps([entrance.addresses, entrance.describe_mapping(), entrance.describe_problem()]))
sys.stdout.flush()
sys.stdin.read()
entrance.close()
"""
ASK = """
import sys
from decent.transport.rendezvous_server import RendezvousClient, RendezvousRequest

host, port = sys.argv[1].split(":")
print(RendezvousClient(host, int(port), "secret").ask(RendezvousRequest("run", (), "")).refused)
"""
PROTOCOLS = {"UPnP": {"nat_pmp": False}, "NAT-PMP": {"upnp": False}}


class Served:
    """An entrance on a `host`, with its `addresses` and what it has told the user."""

    def __init__(self, homes: Homes, host: str, folder: Path, off: str = "") -> None:
        command = [sys.executable, "-c", SERVE]
        self.process: subprocess.Popen[Any] = homes.start(
            host,
            command,
            folder,
            subprocess.PIPE,
            DECENT_NO_DISCOVERY=off,
            http_proxy="http://[::1]:9",
        )
        log = folder / f"{host}.log"
        until(lambda: log.read_text().endswith("]\n"), "the router is asked", self.process)
        self.addresses, self.told, self.problem = json.loads(log.read_text())

    def close(self) -> None:
        self.process.communicate()
        assert self.process.returncode == 0


@pytest.mark.long(unless=["NAT-PMP"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_port_is_open_while_it_is_needed(three: Homes, tmp_path: Path, protocol: str) -> None:
    """It comes back after the router has restarted, and goes by itself if its owner is killed."""
    router = three.map_ports(1, tmp_path, **PROTOCOLS[protocol])
    three.add_computer(1, "1b", 3)
    first, second = Served(three, "1", tmp_path), Served(three, "1b", tmp_path)
    assert first.addresses == [f"{router_address(1)}:29400", "192.168.1.2:29400"]
    assert second.addresses[0] != first.addresses[0]
    for served in (first, second):
        assert protocol in served.told
        assert not served.problem
        assert three.output("2", sys.executable, "-c", ASK, served.addresses[0]) == "False\n"
    second.close()
    assert three.mapped_ports(1) == [29400]

    router.kill()
    router.wait()
    three.run("r1", "nft", "flush chain inet filter prerouting_miniupnpd")
    three.run("r1", "nft", "flush chain inet filter miniupnpd")
    three.map_ports(1, tmp_path, **PROTOCOLS[protocol])
    until(lambda: three.mapped_ports(1) == [29400], "the port is mapped again")
    first.process.kill()
    until(lambda: not three.mapped_ports(1), "the lease has ended")


@pytest.mark.long
def test_no_router_is_asked_without_the_flag_on_that_machine(three: Homes, tmp_path: Path) -> None:
    """The friend does not inherit the flag, nor does a command that continues the run."""
    for home in (1, 2):
        three.map_ports(home, tmp_path)
    first, friend = Person(three, "1", tmp_path), Person(three, "2", tmp_path)
    invite = "launch", "--invite", "1", "digits", "--set", "steps=1000000"
    first.start(*invite, "--port-mapping")
    friend.start("join", first.reads(LINE), "--yes")
    friend.trains_until(1)
    assert [three.mapped_ports(home) for home in (1, 2)] == [[29400], []]
    first.presses_ctrl_c()
    first.start(*invite)
    first.reads(r"(?s)continues the run.*use --port-mapping")
    assert not three.mapped_ports(1)


@pytest.mark.long(unless=["silent-neither UPnP nor NAT-PMP", "hidden-behind another"])
@pytest.mark.parametrize(
    ("router", "why"),
    [
        ("silent", "neither UPnP nor NAT-PMP"),
        ("hidden", "behind another"),
        ("unasked", "NO_DISCOVERY"),
    ],
)
def test_the_user_learns_why_there_is_no_port(
    three: Homes, tmp_path: Path, router: str, why: str
) -> None:
    if router == "hidden":
        three.move_behind_provider(1)
    if router != "silent":
        three.map_ports(1, tmp_path)
    served = Served(three, "1", tmp_path, off="1" if router == "unasked" else "")
    assert served.addresses == ["192.168.1.2:29400"]
    for words in (why, "Tailscale", "decent relay"):
        assert words in served.problem
    assert ("29400 to 192.168.1.2" in served.problem) == (router != "hidden")
    assert router == "silent" or not three.mapped_ports(1)
    served.close()
