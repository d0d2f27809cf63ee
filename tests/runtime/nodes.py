"""Real communicator processes with real sockets; the tests replace the training processes.

A `Node` is one worker: shared memory, a communicator, and the channel to it. Steps are counted
without an optimizer, so exchanges become due, and only exchanges change the state. A thread runs
the jobs, as a training process does while it waits.
"""

import json
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import fields
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from decent.dynamics import Dynamics, PlainGossip
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.runtime.shared import answers, commands, ring
from decent.runtime.shared.communicator_process import CommunicatorSpec, encode, start
from decent.schedule import Poisson, Schedule
from decent.store import ModelStore
from decent.topology import Topology
from decent.worker import Limits, RunSettings

PATIENCE_S = 60.0
QUICK = Limits(chunk=256, start_s=60.0, silent_s=30.0, dead_s=300.0)
"""Small chunks, so that small vectors travel in several; silence proves nothing on a busy machine,
so whoever is found dead in these tests has been said to be."""
SCRATCH = threading.Lock()
"""All stores of a process share their scratch memory."""


class Node:
    """Worker `me`; `vector` are its parameters, `more` other fields of its `CommunicatorSpec`."""

    def __init__(
        self,
        me: int,
        topology: Topology,
        vector: np.ndarray[Any, Any],
        folder: Path,
        *,
        dynamics: Dynamics | None = None,
        schedule: Schedule | None = None,
        run: str = "test",
        digest: str = "",
        address: str = "tcp://127.0.0.1:*",
        limits: Limits = QUICK,
        **more: Any,
    ) -> None:
        self.me, self.folder, self.steps, self.round = me, folder, 0, 0
        dynamics = dynamics or PlainGossip()
        initial = dynamics.initial(vector)
        self.origin_s = time.perf_counter()
        shared = {each.name for each in fields(RunSettings)} & more.keys()
        settings = RunSettings(run, digest, limits=limits, **{key: more.pop(key) for key in shared})
        self.spec = CommunicatorSpec(
            me=me,
            topology=topology,
            dynamics=dynamics,
            schedule=schedule or Poisson(),
            settings=settings,
            values=vector.size,
            dtype=vector.dtype.name,
            origin_s=self.origin_s,
            folder=str(folder),
            address=address,
            **more,
        )
        self.board = self.spec.shared_state()
        self.board.state[:] = initial
        self.process: subprocess.Popen[bytes]
        self.line: Connection
        self.process, self.line = start(self.spec, self.board.fd)
        self.model = vector.copy()
        self.runs_jobs = True
        self._sending = threading.Lock()
        self._has_ended = threading.Event()
        self._runner = threading.Thread(target=self._run_jobs, daemon=True)
        self._runner.start()

    def _run_jobs(self) -> None:
        store = ModelStore.of_array(self.model)
        while not self._has_ended.wait(0.002):
            if self.runs_jobs and (jobs := [*self.board.jobs.take_all()]):
                step = self.steps
                with SCRATCH:
                    results = store.run_now(jobs, step, lambda span: nullcontext())
                assert self.board.results.put(ring.pack(results))
                with suppress(OSError):  # the communicator has ended
                    self.say(commands.JobsDone(jobs[-1][0], jobs[-1][0], step))

    @property
    def x(self) -> np.ndarray[Any, Any]:
        return self.board.state[0]

    def tick(self) -> None:
        self.steps += 1
        if self.board.count_step(time.perf_counter() - self.origin_s):
            self.say(commands.Wake())

    def say(self, command: commands.Command) -> None:
        with self._sending:
            self.line.send_bytes(encode(command))

    def ask_merge(
        self, vector: np.ndarray[Any, Any] | None = None, weight: float = 1.0, round: int = 0
    ) -> None:
        given = None if vector is None else vector.tobytes()
        self.say(commands.TakeMean(round, weight, given))

    def hear[A](self, kind: type[A]) -> A:
        """Return the next answer, which has to be of this `kind`."""
        assert self.line.poll(PATIENCE_S), f"worker {self.me}: not a word, expected {kind}"
        said = answers.decode(self.line.recv_bytes())
        assert isinstance(said, kind), f"worker {self.me}: {said}"
        return said

    def close(self) -> dict[str, Any]:
        """End the communicator, and return its statistics."""
        self.say(commands.CloseCommunicator())
        stats = self.hear(answers.FinalStats).stats
        self.process.wait(PATIENCE_S)
        return stats

    def address(self) -> str:
        file = RunFolder(self.folder).worker(self.me).endpoint
        until(file.exists, f"worker {self.me} publishes its address")
        return str(read_json(file)["address"])

    def trace(self) -> list[dict[str, Any]]:
        """Its events so far; a line that is being written is not among them."""
        file = RunFolder(self.folder).worker(self.me).trace
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [json.loads(line) for line in lines]

    def events(self, name: str) -> list[dict[str, Any]]:
        return [event for event in self.trace() if event["event"] == name]

    def discard(self) -> None:
        with suppress(ProcessLookupError):
            self.process.kill()
        self.process.wait(PATIENCE_S)
        self._has_ended.set()
        self._runner.join(PATIENCE_S)
        self.line.close()


def until(condition: Callable[[], Any], what: str, patience_s: float = PATIENCE_S) -> None:
    """Wait until `condition` is true; fail after `patience_s`."""
    end_s = time.perf_counter() + patience_s
    while not condition():
        assert time.perf_counter() < end_s, f"not in {patience_s:.0f} s: {what}"
        time.sleep(0.02)


def ready(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.hear(answers.CommunicatorReady)


def train(nodes: Sequence[Node], steps: int, step_s: float) -> None:
    """Count so many steps at each node, in turn."""
    for _ in range(steps):
        for node in nodes:
            node.tick()
        time.sleep(step_s)


def settle(nodes: Sequence[Node], round: int = 1) -> None:
    """Until no exchange is open anywhere: each takes part in the mean of a single number."""
    for node in nodes:
        node.ask_merge(np.ones(1, node.x.dtype), round=round)
    for node in nodes:
        said = node.hear(answers.MeanTaken)
        assert said.round == round
        assert said.among == [each.me for each in nodes]
