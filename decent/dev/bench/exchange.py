"""Benchmark averaging between two processes, compared with torch.distributed or hivemind.

Two processes each have a vector of float32, which they average. In turn, they do it with decent
through shared memory, with decent over TCP in each codec, with gloo's all-reduce, with gloo's send
and receive followed by the mean, and with hivemind if it is asked for.

Times are medians: the wall time from a common start until both processes are done, and the CPU time
of a process. Peak memory is measured in separate runs, without what the imports need.
"""

from __future__ import annotations

import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from decent.config import Config
from decent.dynamics import Acid, Dynamics, Gossip
from decent.errors import MissingExtra, RuntimeFault
from decent.runtime.communicator.communicator import Communicator
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.schedule import Never
from decent.system.channel import Channel
from decent.system.resources import cpu_s, peak_mb
from decent.system.tuning import keep_freed_memory, use_one_thread
from decent.topology import family
from decent.transport import configured
from decent.worker import Limits, RunSettings, codecs

ALL_REDUCE = "gloo_all_reduce"
SEND_RECEIVE = "gloo_send_receive"
PEERS = {"gloo": [ALL_REDUCE, SEND_RECEIVE], "hivemind": ["hivemind"]}
"""a library to compare with → the kinds of exchange that are measured with it"""
TIMEOUT_S = 900.0
"""the longest time of a measurement"""
ANSWER_S = 120.0
"""the longest wait for the other process"""
DYNAMICS: dict[str, type[Dynamics]] = {"gossip": Gossip, "a2cid2": Acid}


def bench_exchange(
    params: int,
    rounds: int,
    dynamics: str = "gossip",
    chunk_kib: int | None = None,
    in_codecs: Sequence[str] = ("exact", "bf16"),
    ledger: bool = True,
    peers: Sequence[str] = ("gloo",),
) -> dict[str, Any]:
    """Benchmark averaging a vector between two processes, against the libraries in `peers`.

    Returns the time of each kind of exchange, the ratios to those libraries, and peak memory.

    By default, `chunk_kib` is that of a run on one machine. Raises MissingExtra if hivemind is not
    installed.
    """
    if "hivemind" in peers and find_spec("hivemind") is None:
        raise MissingExtra("hivemind is not installed", remedy="run `pip install hivemind`")
    for codec in in_codecs:
        codecs.get(codec)  # fails now if there is no such codec
    if chunk_kib is None:
        chunk_kib = configured.choose_chunk_kib(Config(), remote=False, nbytes=4 * params)
    settings = {"params": params, "dynamics": dynamics, "chunk_kib": chunk_kib}
    settings["ledger"] = "auto" if ledger else False
    tcp = ["tcp" if codec == "exact" else f"tcp_{codec}" for codec in in_codecs]
    kinds = ["shared", *tcp]
    for peer in peers:
        kinds += PEERS[peer]
    times = _run_processes({**settings, "rounds": rounds, "kinds": kinds})["times"]
    wall_s = {}
    process_s = {}
    for kind, pairs in times.items():
        wall_s[kind], process_s[kind] = map(statistics.median, zip(*pairs[1:], strict=True))
    ratios = {}
    compared = [("shared", ALL_REDUCE), *((kind, SEND_RECEIVE) for kind in tcp)]
    compared += [(kind, "hivemind") for kind in ("shared", *tcp)]
    for ours, other in compared:
        if other in wall_s:
            ratios[f"{ours} / {other}"] = {
                "wall": wall_s[ours] / wall_s[other],
                "cpu": process_s[ours] / process_s[other],
            }
    peaks = {
        kind: _run_processes({**settings, "rounds": 1, "kinds": [kind]})["peak_mb"]
        for kind in kinds
    }
    model_mb = params * 4 / 2**20
    return {
        **settings,
        "wall_s": wall_s,
        "cpu_s": process_s,
        "ratios": ratios,
        "peak_mb": peaks,
        "model_mb": model_mb,
        "state_mb": model_mb if dynamics == "a2cid2" else 0.0,  # in addition to the model
    }


def _run_processes(settings: dict[str, Any]) -> dict[str, Any]:
    """Run the benchmark's two ranks as subprocesses, and return the measurements of rank 0."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "decent.dev.bench.exchange"]
        options: dict[str, Any] = {
            "stdout": subprocess.PIPE,
            "stderr": subprocess.PIPE,
            "text": True,
        }
        processes = []
        for rank in range(2):
            own = json.dumps({**settings, "rank": rank, "folder": folder})
            processes.append(subprocess.Popen([*command, own], **options))
        try:
            outputs = [process.communicate(timeout=TIMEOUT_S) for process in processes]
        finally:
            for process in processes:
                process.kill()
    for process, (_, errors) in zip(processes, outputs, strict=True):
        if process.returncode:
            raise RuntimeFault(f"a process of the benchmark has failed: {errors.strip()[-400:]}")
    result: dict[str, Any] = json.loads(outputs[0][0])
    return result


# in the two processes


class ExchangeEnd:
    """One rank of the exchange benchmark: a worker that averages with its peer only on request."""

    def __init__(
        self,
        rank: int,
        settings: dict[str, Any],
        folder: Path,
        shared: bool = True,
        codec: str = "exact",
    ) -> None:
        ours, theirs = socket.socketpair()
        self._channel = ours  # kept open, because a communicator ends when it is closed
        limits = Limits(
            chunk=settings["chunk_kib"] * 256,
            window=configured.WINDOW[False],
            dead_s=600.0,
            silent_s=300.0,
        )
        spec = CommunicatorSpec(
            me=rank,
            topology=family("line", 2),
            dynamics=DYNAMICS[settings["dynamics"]](),
            schedule=Never(),
            settings=RunSettings(run="bench", limits=limits, codec=codecs.get(codec)),
            values=settings["params"],
            dtype="float32",
            origin_s=time.perf_counter(),
            folder=str(folder),
            address="tcp://127.0.0.1:*",
            shared_memory=shared,
            ledger=settings["ledger"],
        )
        self._rank = rank
        state = spec.shared_state()
        state.state[:] = np.float32(rank)
        self._communicator = Communicator(spec, state, Channel(theirs))
        self._worker = self._communicator.worker
        self._worker.start(self._communicator.now())
        self.serve_until(lambda: self._worker.ready)

    def exchange(self) -> None:
        """Make one exchange, which rank 0 starts, and return when it is complete at this end."""
        if self._rank == 0:
            stats = self._worker.context.stats
            completed = stats.completed
            peer = self._worker.peers[1]
            self.serve_until(lambda: peer.is_handshake_complete)
            self._worker.poll(self._communicator.now())  # or its requests would be overdue at once
            self._worker.exchanges.start(peer)
            self._communicator.network.flush()
            self.serve_until(lambda: stats.completed > completed)
        else:
            peer = self._worker.peers[0]
            seq = peer.answers.seq
            self.serve_until(lambda: peer.answers.seq > seq and not peer.answers.replies)

    def serve_until(self, ready: Callable[[], bool]) -> None:
        """Send and receive messages until `ready()` is true, or raise TimeoutError."""
        start_s = time.perf_counter()
        while not ready():
            self._communicator.serve_once(0.01)
            if time.perf_counter() > start_s + ANSWER_S:
                raise TimeoutError("the benchmark's other process does not answer")


class Measured(NamedTuple):
    """A benchmark case: the `exchange` function to time, and an untimed setup function."""

    exchange: Callable[[], object]
    prepare: Callable[[], object] = lambda: None


def measure(work: Measured) -> tuple[float, float]:
    """Return the seconds from a common start until both processes are done, and the mean CPU time
    of the two processes."""
    work.prepare()
    dist.barrier()
    start_s = time.perf_counter()
    start_cpu_s = cpu_s()
    work.exchange()
    used_cpu_s = torch.tensor(cpu_s() - start_cpu_s)
    dist.barrier()
    wall_s = time.perf_counter() - start_s
    dist.all_reduce(used_cpu_s)
    return wall_s, float(used_cpu_s) / 2


def prepare_exchanges(settings: dict[str, Any]) -> Iterator[tuple[str, Measured]]:
    """Yield each kind of exchange in the settings, ready to be measured."""
    rank = settings["rank"]
    params = settings["params"]
    for kind in settings["kinds"]:
        if kind == ALL_REDUCE:
            yield kind, Measured(partial(dist.all_reduce, torch.full((params,), float(rank))))
        elif kind == SEND_RECEIVE:
            x = torch.full((params,), float(rank))
            yield kind, Measured(partial(_send_receive, rank, x, torch.empty_like(x)))
        elif kind == "hivemind":
            from decent.dev.bench.exchange_hivemind import Averager

            averager = Averager(rank, params)
            yield kind, Measured(averager.average, averager.prepare)
        else:
            codec = kind.removeprefix("tcp_") if kind.startswith("tcp_") else "exact"
            folder = Path(settings["folder"]) / kind
            end = ExchangeEnd(rank, settings, folder, kind == "shared", codec)
            both_ready = dist.barrier(async_op=True)
            end.serve_until(both_ready.is_completed)  # the other end may still need an answer
            yield kind, Measured(end.exchange)


def _send_receive(rank: int, x: torch.Tensor, y: torch.Tensor) -> None:
    """Send the vector `x`, receive the other one as `y`, and average them in `x`."""
    sent = dist.isend(x, 1 - rank, tag=1)
    dist.recv(y, 1 - rank, tag=1)
    assert sent is not None
    sent.wait()
    x.add_(y).mul_(0.5)


def main(settings: dict[str, Any]) -> None:
    """Make all measurements of one process; rank 0 prints the results."""
    rank = settings["rank"]
    keep_freed_memory()
    use_one_thread()
    dist.init_process_group(
        "gloo", init_method=f"file://{settings['folder']}/gloo", rank=rank, world_size=2
    )
    imports_mb = peak_mb()
    exchanges = dict(prepare_exchanges(settings))
    times: dict[str, list[tuple[float, float]]] = {kind: [] for kind in exchanges}
    for _ in range(settings["rounds"] + 1):
        for kind, exchange in exchanges.items():
            times[kind].append(measure(exchange))
    if rank == 0:
        print(json.dumps({"times": times, "peak_mb": peak_mb() - imports_mb}), flush=True)
    dist.barrier()
    os._exit(0)  # without closing sockets and groups


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
