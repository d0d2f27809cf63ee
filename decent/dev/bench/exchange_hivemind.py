"""Average two vectors with hivemind, between the processes of `decent dev bench exchange`.

Only the averaging is timed. Before that the two processes find each other, which takes seconds.
"""

from __future__ import annotations

import time
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist

ANSWER_S = 120.0
"""the longest wait for the other process"""


class Averager:
    """One rank of the benchmark, which averages a vector with hivemind's DecentralizedAverager."""

    def __init__(self, rank: int, params: int) -> None:
        hivemind: Any = import_module("hivemind")
        listen = ["/ip4/127.0.0.1/tcp/0"]
        addresses: list[Any] = [None]
        if rank == 0:
            dht = hivemind.DHT(start=True, host_maddrs=listen)
            addresses = [[str(address) for address in dht.get_visible_maddrs()]]
        dist.broadcast_object_list(addresses)
        if rank != 0:
            dht = hivemind.DHT(initial_peers=addresses[0], start=True, host_maddrs=listen)
        self._now = hivemind.utils.get_dht_time
        self._averager = hivemind.averaging.DecentralizedAverager(
            [torch.full((params,), float(rank))],
            dht,
            prefix="bench",
            target_group_size=2,
            min_group_size=2,
            min_matchmaking_time=2.0,
            request_timeout=1.0,
            start=True,
        )

    def prepare(self) -> None:
        """Wait for hivemind's matchmaking, so that it is not part of the measured time."""
        self._step = self._averager.step(
            wait=False,
            require_trigger=True,
            scheduled_time=self._now() + 3.0,
            timeout=ANSWER_S,
        )
        end_s = time.perf_counter() + ANSWER_S
        while self._step.stage.name != "AWAITING_TRIGGER":
            if time.perf_counter() > end_s or self._step.done():
                raise TimeoutError(
                    f"hivemind has not found the other process: {self._step.stage.name}"
                )
            time.sleep(0.01)

    def average(self) -> None:
        """Run hivemind's all-reduce with the other rank, and wait for it."""
        self._step.allow_allreduce()
        self._step.result(timeout=ANSWER_S)
