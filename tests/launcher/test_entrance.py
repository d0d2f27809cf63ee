"""A line has every address that may lead to a machine, and no others."""

from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from decent.cli.invite import _print_invitation
from decent.config import RuntimeTable
from decent.launcher.friends import entrance
from decent.launcher.friends.entrance import ReachableRendezvous
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.rendezvous import RendezvousAddress
from decent.launcher.servers import accepts_connections
from decent.system import sockets
from decent.transport.routers import NO_ADDRESS, ForwardingDeclined, NoAnswer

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
        ([HOME], "home.example", ["home.example", HOME[1]], ""),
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


@pytest.mark.parametrize("workers_port", [0, 5000])
def test_an_announced_port_is_the_servers_unless_the_workers_have_theirs(
    monkeypatch: pytest.MonkeyPatch, place: RendezvousAddress, workers_port: int
) -> None:
    monkeypatch.setattr(entrance, "own_addresses", list)
    runtime = RuntimeTable(announce=f"home.example:{place.port}", port=workers_port)
    with closing(ReachableRendezvous.open("secret", None, runtime, maps_port=False)) as opened:
        outer = [] if workers_port else [runtime.announce]
        assert opened.addresses == [*outer, f"home.example:{opened.server.port}"]
        assert accepts_connections((place.host, place.port)) == bool(outer)


@pytest.mark.parametrize("router", [None, NoAnswer(), ForwardingDeclined(NO_ADDRESS)])
@pytest.mark.parametrize(("wants_port", "in_wsl"), [(False, False), (True, False), (False, True)])
def test_an_invitation_warns_only_if_something_fails_that_the_user_wants(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    router: Exception | None,
    wants_port: bool,
    in_wsl: bool,
) -> None:
    """The router is a mock that raises; with None, discovery is turned off."""

    def ask(*addresses: str, port: int = 0) -> None:
        assert router is not None
        assert wants_port
        raise router

    monkeypatch.setattr(entrance, "map_port", ask)
    monkeypatch.setattr(entrance, "discovery_is_allowed", lambda: router is not None)
    monkeypatch.setattr(entrance, "outer_address", lambda: HOME[1])
    monkeypatch.setattr(sockets, "all_addresses", lambda: [HOME])
    monkeypatch.setattr(sockets, "default_gateway", lambda: "192.168.1.1")
    monkeypatch.setattr(sockets, "is_hidden_in_wsl", lambda: in_wsl)
    with closing(ReachableRendezvous("secret", maps_port=wants_port)) as opened:
        code = InvitationCode(tuple(opened.addresses), "run", "secret" * 9)
        participant: Any = SimpleNamespace(
            invitation_code=code,
            entrance=opened,
            offer=SimpleNamespace(has_relay=False),
            network=SimpleNamespace(is_open=True),
        )
        _print_invitation(participant, is_private=False)
    text = capsys.readouterr().err
    assert ("warning" in text) == ("Tailscale" in text) == (wants_port or in_wsl)
    assert text.lower().count("only machines in this network can join") == 1
    assert [line for line in text.splitlines() if len(line) > 80] == [f"  decent join {code}"]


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
