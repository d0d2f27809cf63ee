"""A public host and people's homes as network namespaces of this machine.

Each home has one computer, 192.168.1.2, behind a router of its own that lets nobody in. The
routers' addresses look public, or they would map no ports; no packet leaves the namespaces.
"""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

PUBLIC = "11.98.0.1"
"""the address of the public host"""
COMPUTER = "192.168.1.2"
RULES = """
table ip nat {
  chain out { type nat hook postrouting priority 100; oifname "eth0" masquerade; }
  chain in { type nat hook prerouting priority -100; }
}
table ip filter {
  chain through {
    type filter hook forward priority 0; policy drop;
    iifname "lan" accept
    ct state established,related accept
    ct status dnat accept
  }
}
"""
MAPPING_RULES = """
table inet filter {
  chain miniupnpd { }
  chain prerouting_miniupnpd { }
  chain postrouting_miniupnpd { }
  chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
}
"""
MAPPING = """
ext_ifname=eth0
listening_ip=lan
enable_upnp={upnp}
enable_natpmp={nat_pmp}
secure_mode=yes
min_lifetime=1
uuid=5a1e0f62-7c0d-4b5e-9d11-0123456789ab
allow 1024-65535 192.168.1.0/24 1024-65535
deny 0-65535 0.0.0.0/0 0-65535
"""


class CannotMakeHomes(Exception):
    """This user or machine cannot make network namespaces with routers."""


def router_address(home: int) -> str:
    """Return the public address of a home, counted from 1."""
    return f"11.98.0.{home + 1}"


def sh(*command: str, given: str | None = None) -> None:
    """Run a command. Raises CannotMakeHomes if it fails."""
    try:
        subprocess.run(command, input=given, text=True, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise CannotMakeHomes(getattr(error, "stderr", "") or str(error)) from None


class Homes:
    """The public host, "pub", and homes "1", "2" …; `name` begins the names of their namespaces."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._made: list[str] = []

    def build(self, count: int) -> None:
        """Make so many homes. Raises CannotMakeHomes."""
        self._add("net")
        self._ip("net", "link add br0 type bridge")
        self._ip("net", "link set br0 up")
        self._connect("pub", PUBLIC)
        for home in range(1, count + 1):
            self._connect(f"r{home}", router_address(home))
            self._furnish(home)

    def _add(self, host: str) -> None:
        sh("ip", "netns", "add", f"{self._name}{host}")
        self._made.append(f"{self._name}{host}")
        self._ip(host, "link set lo up")

    def _ip(self, host: str, command: str) -> None:
        sh("ip", "-n", f"{self._name}{host}", *command.split())

    def _wire(self, one: str, other: str, inner: str, outer: str) -> None:
        """Join two hosts by a cable with the interfaces `inner` and `outer`."""
        names = f"{self._name}{one}", f"{self._name}{other}"
        self._ip(one, f"link add {inner} type veth peer name {outer} netns {names[1]}")
        self._ip(one, f"link set {inner} up")
        self._ip(other, f"link set {outer} up")

    def _connect(self, host: str, address: str) -> None:
        """Add a host with a public address."""
        self._add(host)
        self._wire(host, "net", "eth0", f"to-{host}")
        self._ip("net", f"link set to-{host} master br0")
        self._ip(host, f"addr add {address}/24 dev eth0")

    def _furnish(self, home: int) -> None:
        """Put a computer behind the router of a home."""
        self._add(f"{home}")
        self._plug_in(home, f"r{home}", COMPUTER, "192.168.1.1")

    def _plug_in(self, home: int, router: str, address: str, gateway: str) -> None:
        """Give the computer of a home an address behind a router, whose own one is `gateway`."""
        self._ip(router, "link add lan type bridge")
        self._ip(router, "link set lan up")
        self._ip(router, f"addr add {gateway}/24 dev lan")
        self._plug_in_switch(f"{home}", router, address, gateway)
        self.run(router, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        self.run(router, "nft", "-f", "-", given=RULES)

    def _plug_in_switch(self, host: str, router: str, address: str, gateway: str) -> None:
        self._wire(host, router, "eth0", f"to-{host}")
        self._ip(router, f"link set to-{host} master lan")
        self._ip(host, f"addr add {address}/24 dev eth0")
        self._ip(host, f"route add default via {gateway}")

    def sleep(self, home: int) -> None:
        """Suspend the computer of a home, which loses its network."""
        self._signal(f"{self._name}{home}", signal.SIGSTOP)
        self._ip(f"{home}", "link del eth0")

    def wake(self, home: int) -> None:
        """Let the computer of a home continue in another network, where it has another address."""
        self._connect(f"s{home}", f"11.98.0.{home + 101}")
        self._plug_in(home, f"s{home}", "192.168.7.3", "192.168.7.1")
        self._signal(f"{self._name}{home}", signal.SIGCONT)

    def _signal(self, name: str, number: int) -> None:
        """Send a signal to all processes in a namespace."""
        found = subprocess.run(["ip", "netns", "pids", name], capture_output=True, text=True)
        for process in found.stdout.split():
            with suppress(ProcessLookupError):
                os.kill(int(process), number)

    def forward(
        self, home: int, port: int, inner: int | None = None, leads_back: bool = False
    ) -> None:
        """Let the router of a home forward a TCP port to the computer, at the port `inner`.

        If it `leads_back`, the computer reaches itself at the public address too, as in a cloud.
        """
        match = f"ip daddr {router_address(home)}" if leads_back else "iifname eth0"
        rule = f"add rule ip nat in {match} tcp dport {port} dnat to {COMPUTER}:{inner or port}"
        self.run(f"r{home}", "nft", rule)
        if leads_back:
            self.run(f"r{home}", "nft", f"add rule ip nat out ip saddr {COMPUTER} masquerade")
            self._ip(f"r{home}", f"link set to-{home} type bridge_slave hairpin on")

    def add_computer(self, home: int, name: str, number: int) -> None:
        """Put another computer, 192.168.1.`number`, into a home."""
        self._add(name)
        self._plug_in_switch(name, f"r{home}", f"192.168.1.{number}", "192.168.1.1")

    def map_ports(
        self, home: int, folder: Path, upnp: bool = True, nat_pmp: bool = True
    ) -> subprocess.Popen[Any]:
        """Let the router of a home forward ports on request. Return the process that does it."""
        if shutil.which("miniupnpd") is None:
            raise CannotMakeHomes("miniupnpd is not installed")
        router = f"r{home}"
        self.run(router, "nft", "-f", "-", given=MAPPING_RULES)
        settings = folder / f"{router}.conf"
        words = {True: "yes", False: "no"}
        settings.write_text(MAPPING.format(upnp=words[upnp], nat_pmp=words[nat_pmp]))
        command = ["miniupnpd", "-d", "-f", str(settings), "-P", str(folder / f"{router}.pid")]
        process = self.start(router, command, folder)
        port = ":1900" if upnp else ":5351"
        while port not in self.output(router, "ss", "-Huln") and process.poll() is None:
            time.sleep(0.05)
        return process

    def mapped_ports(self, home: int) -> list[int]:
        """Return the ports that the router of a home forwards on request."""
        rules = self.output(f"r{home}", "nft", "-n", "list chain inet filter prerouting_miniupnpd")
        return sorted(map(int, re.findall(r"dport (\d+)", rules)))

    def move_behind_provider(self, home: int) -> None:
        """Give the router of a home a private outer address, as many providers do."""
        self._ip(f"r{home}", "addr flush dev eth0")
        self._ip(f"r{home}", "addr add 100.64.0.9/24 dev eth0")

    def lose(self, host: str) -> None:
        """Kill all processes of a host."""
        self._signal(f"{self._name}{host}", signal.SIGKILL)

    def on_host(self, host: str, *command: str) -> tuple[str, ...]:
        """Return the words that run a command on a host."""
        return "ip", "netns", "exec", f"{self._name}{host}", *command

    def output(self, host: str, *command: str) -> str:
        """Return what a command prints on a host."""
        command = self.on_host(host, *command)
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def run(self, host: str, *command: str, given: str | None = None) -> None:
        """Run a command on a host."""
        sh(*self.on_host(host, *command), given=given)

    def start(
        self,
        host: str,
        command: Sequence[str],
        folder: Path,
        stdin: int = subprocess.DEVNULL,
        **environment: str,
    ) -> subprocess.Popen[Any]:
        """Start a command on a host. Its output is in `folder`/HOST.log."""
        log = (folder / f"{host}.log").open("a")
        return subprocess.Popen(
            self.on_host(host, *command),
            cwd=folder,
            stdin=stdin,
            stdout=log,
            stderr=subprocess.STDOUT,
            env={**os.environ, **environment},
        )

    def remove(self) -> None:
        for name in reversed(self._made):
            self._signal(name, signal.SIGKILL)
            subprocess.run(["ip", "netns", "del", name], capture_output=True)
