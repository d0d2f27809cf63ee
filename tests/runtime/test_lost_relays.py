"""A worker keeps sockets only for the relays and peers that it has now."""

import socket
import time
from contextlib import ExitStack, closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from decent.runtime.communicator.connections import Connections
from decent.runtime.shared.endpoints import Endpoint, Relays

PATIENCE_S = 30.0


def test_sockets_of_lost_relays_and_former_peers_are_closed() -> None:
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.socket()) for _ in range(6)]  # they refuse connections
        for each in ports:
            each.bind(("127.0.0.1", 0))
        own, *places = [each.getsockname() for each in ports]
        endpoint = Endpoint(f"tcp://127.0.0.1:{own[1]}")
        settings = Mock(run="run", limits=Mock(dead_s=15.0))
        spec: Any = SimpleNamespace(me=0, here=(0,), encrypt=False, announced="", settings=settings)
        endpoints = Mock(find_to_dial=lambda peer: endpoint)
        connections = Connections(spec, Mock(listen_locally=lambda: own), endpoints, endpoint)
        stack.enter_context(closing(connections))

        listeners: list[socket.socket] = []
        for peer in range(1, 5):
            listed = places[0], places[peer]
            endpoints.find_relays.return_value = Relays(listed, "token", ((), ()))
            connections._use_relays()
            assert {*connections._relays.tunnels} == {*listed}
            for route in connections._routes_to(peer)[-2:]:
                connections._connect(Mock(), peer, route)
                tunnels = connections._relays.tunnels.values()
                [listener] = [
                    each._listeners[peer][1] for each in tunnels if peer in each._listeners
                ]
                listeners.append(listener)
            for now_s in (0.0, 20.0):
                connections._hang_up_on_former_peers(Mock(peers={peer: Mock()}), now_s)

        end_s = time.perf_counter() + PATIENCE_S
        while [each for each in listeners if each.fileno() >= 0] != listeners[-1:]:
            assert time.perf_counter() < end_s
            time.sleep(0.02)
