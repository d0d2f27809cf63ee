"""A line has every address that may lead to a machine, and no others."""

from __future__ import annotations

from contextlib import closing

import pytest

from decent.launcher.friends import entrance
from decent.launcher.friends.entrance import ReachableRendezvous
from decent.system import sockets

USELESS = [("lo", "127.0.0.1"), ("lo", "::1"), ("eth1", "169.254.3.4"), ("docker0", "172.17.0.1")]
HOME = ("wlan0", "192.168.1.2")


@pytest.mark.parametrize(
    ("interfaces", "announced", "hosts", "problem"),
    [
        ([HOME, ("wlan0", "fe80::1"), ("wlan0", "fd00::2")], "", [HOME[1]], "in this network can"),
        ([HOME, ("tailscale0", "100.101.1.2")], "", [HOME[1], "100.101.1.2"], "your VPN"),
        ([HOME, ("Ethernet 3", "100.101.1.2")], "", [HOME[1], "100.101.1.2"], "your VPN"),
        ([HOME, ("wg0", "10.8.0.2")], "", [HOME[1], "10.8.0.2"], "your VPN"),
        ([("wwan0", "100.70.1.2")], "", ["100.70.1.2"], "in this network can"),
        ([HOME, ("wlan0", "2a02:1::5")], "", [HOME[1], "[2a02:1::5]"], "by IPv6"),
        ([("br-lan", "192.168.0.4")], "", ["192.168.0.4"], "in this network can"),
        ([HOME, ("eth0", "11.1.2.3")], "", ["11.1.2.3", HOME[1]], ""),
        ([HOME], "home.example:29500", ["home.example", HOME[1]], ""),
    ],
)
def test_the_addresses_of_a_machine(
    monkeypatch: pytest.MonkeyPatch,
    interfaces: list[tuple[str, str]],
    announced: str,
    hosts: list[str],
    problem: str,
) -> None:
    """The first interface leads to the internet. Nothing connects to these addresses."""
    monkeypatch.setattr(sockets, "all_addresses", lambda: [*USELESS, *reversed(interfaces)])
    monkeypatch.setattr(entrance, "outer_address", lambda: interfaces[0][1])
    with closing(ReachableRendezvous("secret", announced=announced, maps_port=True)) as opened:
        assert opened.addresses == [f"{host}:{opened.server.port}" for host in hosts]
        assert problem in opened.describe_problem()
        assert bool(problem) == bool(opened.describe_problem())


WINDOWS = """Active Routes:
Network Destination        Netmask          Gateway       Interface  Metric
          0.0.0.0          0.0.0.0          On-link        10.8.0.2      5
          0.0.0.0          0.0.0.0    192.168.178.1   192.168.178.20     25
"""
MACOS = """Destination        Gateway            Flags           Netif Expire
default            link#22            UCSg            utun3
default            192.168.178.1      UGScg             en0
127                127.0.0.1          UCS               lo0
"""
LINUX = """Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask
wg0\t00000000\t00000000\t0001\t0\t0\t0\t00000000
eth0\t00000000\t01B2A8C0\t0003\t0\t0\t100\t00000000
"""


def test_the_router_is_found_on_each_system() -> None:
    found = [*map(sockets.gateway_in_printed_table, (WINDOWS, MACOS))]
    assert [*found, sockets.gateway_in_linux_table(LINUX)] == ["192.168.178.1"] * 3
    assert sockets.gateway_in_printed_table("") is sockets.gateway_in_linux_table("") is None
