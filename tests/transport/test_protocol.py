"""The page about the protocol suffices to write a peer: its example works with ours."""

import runpy
import time
from pathlib import Path
from threading import Thread

import numpy as np

from decent.dynamics import PlainGossip
from decent.schedule import Never
from decent.topology import family
from decent.transport.zeromq import ZeroMQ
from decent.worker import Limits, RunSettings, Worker
from decent.worker.wire import frames
from decent.worker.wire.messages import SideChannel

PEER = Path(__file__).resolve().parents[2] / "examples" / "peer.py"
CHUNK, PATIENCE_S = 4, 30.0


def test_a_peer_written_from_the_documentation_works() -> None:
    scope = runpy.run_path(str(PEER))
    ours, theirs = np.random.default_rng(0).normal(size=(2, 10)).astype(np.float32)
    mean, limits = (ours + theirs) / 2, Limits(chunk=CHUNK, beat_s=0.02)
    settings = RunSettings(run="r", limits=limits)
    worker = Worker(0, family("ring", 2), PlainGossip(), Never(), ours[None].copy(), settings)
    sockets = ZeroMQ("r/0/0", "tcp://127.0.0.1:*", frames.HEADER_BYTES)
    peer = scope["Peer"](sockets.address, "r", theirs, worker.membership.identity)
    thread = Thread(target=peer.take_part, daemon=True)
    thread.start()
    end_s, merge = time.perf_counter() + PATIENCE_S, None
    worker.start(time.perf_counter())
    while thread.is_alive() and (now_s := time.perf_counter()) < end_s:
        if worker.ready and not worker.context.stats.started:
            worker.exchanges.start(worker.peers[1])
        if worker.context.stats.completed and merge is None:
            np.testing.assert_allclose(worker.slots.array[0], mean, atol=1e-6)
            merge = worker.reduce(0, worker.slots.array[0], 3.0, now_s)
        worker.poll(now_s)
        for packet in worker.outbox:
            sockets.send(1, frames.encode(packet, "r"), isinstance(packet.message, SideChannel))
        worker.outbox.clear()
        sockets.poller.poll(10)
        for arrival in sockets.receive(8):
            sockets.remember_route(1, arrival.route)
            worker.receive(
                frames.decode(arrival.frames, "r", ours.dtype, CHUNK), time.perf_counter()
            )
    sockets.close(0)
    assert merge is not None
    np.testing.assert_allclose(merge.result, mean, atol=1e-6)
    np.testing.assert_array_equal(theirs, merge.result)
    assert worker.context.stats.refused == 0
