"""Trains networks of an ensemble on one host, for `decent experts run --hosts`.

ssh starts this module with the name of a job. It answers calls of the methods of `Agent` on its
standard input, and ends with that input. Its files are in ~/.decent/experts/JOB.
"""

import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import compress
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec
import numpy as np

from decent.errors import DecentError, RuntimeFault, describe_exception
from decent.experts.folder.partition import open_partition
from decent.experts.launch import parallel
from decent.experts.launch.mirror import LocalFiles
from decent.experts.model.records import COMMON, is_trained
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, is_locked, read_json, replacing_atomically
from decent.launcher import hosts
from decent.launcher.servers import accepts_connections
from decent.model.devices import find_devices
from decent.system.children import kill_with_descendants
from decent.transport.versions import OWN

HOME = ".decent/experts"
ENSEMBLE = "ensemble"
POLL_S = 0.3


class Agent(LocalFiles):
    """The ensemble's folder on this host, and the trainings in it."""

    def __init__(self) -> None:
        super().__init__(Path(ENSEMBLE))
        self._statuses: dict[str, WorkerStatus] = {}
        self._listeners = ExitStack()

    def version(self) -> str:
        return str(OWN)

    def problem_with_data(self) -> str:
        """Return why this host cannot read a sample as a training does, or an empty text."""
        try:
            divided = open_partition(self.folder)
            first = divided.manifest.training()[:1]
            divided.samples(first)
            divided.varied_latents(first)
        except DecentError as error:
            return str(error)
        return ""

    def lacking_rows(self, name: str, shape: list[int], rows: list[int]) -> list[int]:
        """Return those `rows` of the latents in a file that have not arrived. They are NaN."""
        if not self._path(name).exists():
            with replacing_atomically(self._path(name)) as temporary:
                np.lib.format.open_memmap(temporary, "w+", np.float32, (*shape,)).fill(np.nan)
        last = np.load(self._path(name), "r").reshape(shape[0], -1)[rows, -1]
        return [*compress(rows, np.isnan(last))]

    def write_rows(self, name: str, rows: list[int], data: bytes) -> None:
        stored = np.load(self._path(name), "r+")
        stored[rows] = np.frombuffer(data, np.float32).reshape(-1, *stored.shape[1:])

    def listen(self, port: int) -> None:
        """Accept connections at a `port` if that is free, until the next call; none for 0."""
        self._listeners.close()
        if port:
            with suppress(OSError):
                self._listeners.enter_context(socket.create_server(("", port)))

    def reaches(self, host: str, port: int) -> bool:
        return accepts_connections((host, port))

    def merged_among(self, out: str) -> list[int]:
        """Return the workers whose merge in the run `out` is this host's common model."""
        summary = RunFolder(Path(out)).summary
        has_model = summary.exists() and is_trained(self.folder, COMMON)
        return list(read_json(summary)["merged_among"]) if has_model else []

    def status(self, name: str) -> WorkerStatus:
        """Return the status of a training. It is "done" only when its files are complete."""
        return self._statuses[name]

    def train(self, name: str, devices: str, slot: int) -> None:
        """Begin to train a network alone."""

        def work() -> None:
            device = find_devices(devices)[slot % len(find_devices(devices))]
            for status in parallel.train(self.folder, [name], device=device, on_status=show):
                if status["state"] != "done":
                    raise RuntimeFault(status.get("what", "it was interrupted"))

        def show(statuses: list[WorkerStatus]) -> None:
            self._show(name, statuses[0])

        self._begin(name, work)

    def gossip(self, out: str, configuration: str, options: list[str], token: str) -> None:
        """Begin to train the common model with the other hosts, or continue the run in `out`."""

        def work() -> None:
            Path("common.toml").write_text(configuration)
            command = [sys.executable, "-m", "decent", "worker", "common.toml", "-o", out]
            command += [*options, "--attached", "ray"]  # so it ends with this process
            log = Path("common.log").resolve()
            with log.open("w") as file:
                process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=file, stderr=file, text=True
                )
            hosts.send_line(process, token)
            while process.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_S)
                with suppress(OSError, DecentError, IndexError):
                    self._show(COMMON, read_json(RunFolder(Path(out)).status)["workers"][0])
            if process.returncode:
                errors = [each for each in log.read_text().splitlines() if "error" in each]
                raise RuntimeFault("; ".join([*errors[:1], f"see {log}"]))

        self._begin(COMMON, work)

    def _show(self, name: str, status: WorkerStatus) -> None:
        step = status.get("step") or 0
        self._statuses[name] = {"state": "training", "step": step, "loss": status.get("loss")}

    def _begin(self, name: str, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception as error:
                self._statuses[name] = {"state": "failed", "what": describe_exception(error)}
            else:
                self._statuses[name] = {"state": "done"}

        self._show(name, {})
        threading.Thread(target=run, daemon=True).start()

    def clean_up(self) -> None:
        """Remove the job from this host."""
        shutil.rmtree(Path.cwd(), ignore_errors=True)


def serve(job: str) -> None:
    calls = Connection(os.dup(0), writable=False)
    answers = Connection(os.dup(1), readable=False)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    home = Path.home() / HOME / job
    home.mkdir(0o700, parents=True, exist_ok=True)
    os.chdir(home)
    if is_locked(home):  # by an agent whose connection has broken without a word
        with suppress(OSError, ValueError):
            kill_with_descendants(int(Path("pid").read_text()))
    agent = Agent()
    with folder_lock(home, wait=True), suppress(EOFError, BrokenPipeError):
        Path("pid").write_text(str(os.getpid()))
        while True:
            method, arguments = msgspec.msgpack.decode(calls.recv_bytes())
            try:
                answer = getattr(agent, method)(*arguments), ""
            except (OSError, DecentError) as error:
                answer = None, describe_exception(error)
            answers.send_bytes(msgspec.msgpack.encode(answer))
    os._exit(0)  # without waiting for the trainings, whose processes end with this one


if __name__ == "__main__":
    serve(sys.argv[1])
