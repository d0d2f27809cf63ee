"""Options of TCP sockets, sockets within one process, and the network interfaces."""

import platform
import re
import secrets
import socket
import subprocess
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, NamedTuple

from decent.system import FAST_PATHS, LINUX, WINDOWS

LOOPBACK = "127.0.0.1"


def set_keep_alive(connection: socket.socket, idle_s: int, again_s: int, times: int) -> None:
    """Enable TCP keep-alive: after `idle_s` of silence, send `times` probes, `again_s` apart.

    Sent data also times out after `idle_s`. Options that the system lacks are skipped.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {
        "TCP_KEEPIDLE": idle_s,
        "TCP_KEEPALIVE": idle_s,  # its name on macOS
        "TCP_KEEPINTVL": again_s,
        "TCP_KEEPCNT": times,
        "TCP_USER_TIMEOUT": 1000 * idle_s,
    }
    for name, value in options.items():
        with suppress(AttributeError, OSError):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def limit_segments(listener: socket.socket, size: int) -> None:
    """Set the maximum TCP segment size of future connections to `listener` (Linux only)."""
    if LINUX:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)


class LocalAddress(NamedTuple):
    """A machine-local socket address, in the forms that `socket` and ZeroMQ take."""

    family: socket.AddressFamily
    address: Any
    zeromq: str

    @classmethod
    def parse(cls, zeromq: str) -> LocalAddress:
        """Parse a local ZeroMQ endpoint: an abstract Unix socket, or a TCP port on loopback."""
        if zeromq.startswith("ipc://@"):
            return cls(socket.AF_UNIX, "\0" + zeromq.removeprefix("ipc://@"), zeromq)
        port = int(zeromq.rpartition(":")[2])
        return cls(socket.AF_INET, (LOOPBACK, port), f"tcp://{LOOPBACK}:{port}")


def unused_local_address() -> str:
    """Return a ZeroMQ address to bind to: an abstract Unix socket, or else a loopback port."""
    return f"ipc://@decent-{secrets.token_hex(16)}" if FAST_PATHS else f"tcp://{LOOPBACK}:0"


def listen_locally() -> tuple[socket.socket, str]:
    """Return a listening socket that only this machine can reach, and its ZeroMQ address."""
    local = LocalAddress.parse(unused_local_address())
    listener = socket.socket(local.family)
    listener.bind(local.address)
    listener.listen()
    if local.family == socket.AF_INET:
        return listener, f"tcp://{LOOPBACK}:{listener.getsockname()[1]}"
    return listener, local.zeromq


def interfaces() -> dict[str, str]:
    """Return the first IPv4 address of each network interface by its name; "" if it has none."""
    import psutil

    return {
        name: next((each.address for each in found if each.family == socket.AF_INET), "")
        for name, found in psutil.net_if_addrs().items()
    }


def all_addresses() -> list[tuple[str, str]]:
    """Return (interface, address) for all IPv4 and IPv6 addresses of the interfaces that are up."""
    import psutil

    down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
    return [
        (name, each.address.partition("%")[0])
        for name, found in psutil.net_if_addrs().items()
        for each in found
        if name not in down and each.family in (socket.AF_INET, socket.AF_INET6)
    ]


def is_in_local_network(host: str) -> bool:
    """Return whether an IPv4 address is in the network of one of this machine's interfaces."""
    import psutil

    return any(
        ip_address(host) in ip_network(f"{each.address}/{each.netmask}", strict=False)
        for found in psutil.net_if_addrs().values()
        for each in found
        if each.family == socket.AF_INET and each.netmask
    )


def default_gateway() -> str | None:
    """Return the IPv4 address of the router that leads to the internet; None if there is none."""
    with suppress(OSError, subprocess.SubprocessError):
        if LINUX:
            return gateway_in_linux_table(Path("/proc/net/route").read_text("ascii", "replace"))
        command = ["route", "print", "-4", "0.0.0.0"] if WINDOWS else ["netstat", "-rnf", "inet"]
        printed = subprocess.run(command, capture_output=True, timeout=2).stdout
        return gateway_in_printed_table(printed.decode("ascii", "replace"))
    return None


def gateway_in_linux_table(table: str) -> str | None:
    """Return the gateway of the first default route in the kernel's table."""
    found = re.search(r"(?m)^\S+\s+0{8}\s+(?!0{8})([0-9A-F]{8})\s", table)
    return socket.inet_ntoa(bytes.fromhex(found[1])[::-1]) if found else None


def gateway_in_printed_table(table: str) -> str | None:
    """Return the default gateway in the output of `route print` (Windows) or `netstat` (macOS)."""
    found = re.search(r"(?m)^\s*(?:default|0\.0\.0\.0\s+0\.0\.0\.0)\s+((?:\d+\.){3}\d+)\s", table)
    return found[1] if found else None


def is_hidden_in_wsl() -> bool:
    """Return whether this is Linux in WSL 2 with a private network behind Windows, its default."""
    from decent.system.resources import is_wsl

    if not is_wsl():
        return False
    try:
        answer = subprocess.run(["wslinfo", "--networking-mode"], capture_output=True, timeout=5)
    except OSError, subprocess.TimeoutExpired:  # versions without it have no other mode
        return "WSL2" in platform.release()
    return answer.stdout.strip() == b"nat"
