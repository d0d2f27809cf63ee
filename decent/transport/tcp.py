"""TCP options that keep connections working across NAT routers and VPNs.

**Routers forget** a connection that was idle for a minute or more, and drop its later packets. So
an idle connection shows every `IDLE_S` that it is used, and one that gets nothing through for as
long is closed. Its owner connects again.

**Some links drop large packets**, such as those of a VPN, without telling the sender. Then
greetings pass, and models do not. A listening socket can limit the packets of all its connections,
in both directions: every path has to carry those of IPv6's smallest size.
"""

import socket
from ipaddress import ip_address

import zmq

from decent.system import LINUX, sockets

SEGMENT_BYTES = 1220
"""payload of a packet of 1280 bytes"""
IDLE_S, AGAIN_S, TIMES = 20, 5, 4
"""TCP keepalive: the idle time before the first probe, the interval, and the number of probes"""
KEEP_ALIVE = (
    (zmq.TCP_KEEPALIVE, 1),
    (zmq.TCP_KEEPALIVE_IDLE, IDLE_S),
    (zmq.TCP_KEEPALIVE_INTVL, AGAIN_S),
    (zmq.TCP_KEEPALIVE_CNT, TIMES),
    (zmq.TCP_MAXRT, 1000 * IDLE_S if LINUX else 0),  # where it fails, ZeroMQ hangs up
)
"""the options that enable TCP keepalive on a ZeroMQ socket"""


def keep_alive(connection: socket.socket) -> None:
    """Enable TCP keepalive and TCP_NODELAY on a socket."""
    sockets.set_keep_alive(connection, IDLE_S, AGAIN_S, TIMES)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def bind(address: str) -> int | None:
    """Open a listening TCP socket with a limited segment size, and return its descriptor.

    `address` is in ZeroMQ's form, and the limit is `SEGMENT_BYTES`. Return None for a loopback
    address or a wildcard, and on systems without such a limit. Raises OSError if the address cannot
    be used.
    """
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    try:
        ip = ip_address(host.strip("[]"))
    except ValueError:
        return None
    if ip.is_loopback or not LINUX:
        return None
    bound = socket.socket(socket.AF_INET if ip.version == 4 else socket.AF_INET6)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sockets.limit_segments(bound, SEGMENT_BYTES)
        bound.bind((str(ip), 0 if port == "*" else int(port)))
        bound.listen(100)
    except BaseException:
        bound.close()
        raise
    return bound.detach()
