"""Workers that the launcher has reported as "not started", and that start nevertheless."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from decent.runtime.communicator.connections import ConnectionEvent, Connections
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.topology import family
from decent.worker import Limits
from decent.worker.peers.peer import Peer, Peers

from . import nodes

pytestmark = pytest.mark.usefixtures("forked_communicators")


def test_a_connected_peer_is_kept_although_it_was_reported() -> None:
    """The report may be read after the worker has connected."""
    spec: Any = SimpleNamespace(
        settings=SimpleNamespace(limits=Limits()), me=0, here=(), announced=""
    )
    endpoints = Mock(find=lambda peer: Endpoint(gone="it was not started"))
    connections = Connections(spec, Mock(), endpoints, Endpoint("tcp://127.0.0.1:5555"))
    peers = Peers({1: Peer(1, 0.0), 2: Peer(2, 0.0, epoch=0, state="alive", linked_s=5.0)})
    worker = Mock(peers=peers, context=Mock(now_s=5.0))
    worker.membership.overlay = None
    assert connections.check(worker, 5.0) == [ConnectionEvent(1, "gone", "it was not started")]


@pytest.mark.parametrize("late", [0, 1, 2])
def test_a_worker_that_starts_late_is_merged(tmp_path: Path, late: int) -> None:
    """Whether it has to connect to its peers, or they to it."""
    topology = family("complete", 3)
    Endpoints(tmp_path).publish(late, Endpoint(gone="it was not started"))
    first = [
        nodes.Node(me, topology, np.full(4, me, np.float32), tmp_path)
        for me in range(3)
        if me != late
    ]
    nodes.ready(first)
    for node in first:
        nodes.until(lambda node=node: node.events("fault"), f"worker {node.me} reads the report")
    last = nodes.Node(late, topology, np.full(4, late, np.float32), tmp_path)
    nodes.ready([last])
    for node in first:
        nodes.until(lambda node=node: node.events("heard again"), f"{node.me} hears of {late}")
    nodes.settle(sorted([*first, last], key=lambda node: node.me))
    for node in [*first, last]:
        node.close()
