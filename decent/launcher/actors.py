"""Runs workers on a Ray cluster, each in an actor, on any node that has room for it.

If a node is lost, Ray restarts its actors on other nodes, and their workers rejoin the run. The
workers meet at a rendezvous server in the process that has started them; if that process ends, Ray
ends all actors.
"""

import logging
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from decent.errors import ConfigError, describe_exception
from decent.extras import install_hint
from decent.files.reminders import reminding
from decent.launcher.hosts import send_line
from decent.runtime.shared.processes import FAILED, MISUSED
from decent.runtime.shared.waiting import name_workers
from decent.transport.rendezvous_server import RendezvousServer

ANSWER_S = 5.0
"""an actor that does not answer in this time is taken to have no node yet"""


class WorkerActor:
    """Runs one worker as a process of its node. Ray prints its output after the actor's name."""

    def __init__(self, worker: int) -> None:
        self._worker = worker
        self._process: subprocess.Popen[str] | None = None

    def __repr__(self) -> str:
        return f"worker {self._worker}"

    def run(self, folder: str, token: str, arguments: Sequence[str]) -> tuple[int, str]:
        """Run `decent worker` with `arguments`; return its exit code and its summary."""
        if Path(folder).is_dir():  # otherwise Ray has copied the files to the current folder
            os.chdir(folder)
        worker = ["worker", "--place", str(self._worker), *arguments]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "decent", *worker],
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        send_line(self._process, token)
        assert self._process.stdout is not None
        summary = self._process.stdout.read()
        return self._process.wait(), summary

    def answer(self) -> None:
        """Do nothing. The call returns once Ray has started this actor."""

    def stop(self) -> None:
        if self._process is not None:
            send_line(self._process, "stop")


def launch(
    workers: int,
    threads: int,
    gpus: int,
    restarts: int,
    arguments: Sequence[str],
    print_text: Callable[[str], object],
) -> int:
    """Run `decent worker` with `arguments` in an actor for each worker, and print the summary.

    Each actor has `threads` processors, and `gpus` GPUs if the cluster has enough for all. Returns
    the highest exit code.
    """
    ray = _connect_to_ray()
    enough = ray.cluster_resources().get("GPU", 0) >= gpus * workers
    actor_type = ray.remote(WorkerActor).options(
        num_cpus=threads,
        num_gpus=gpus if enough else 0,
        scheduling_strategy="SPREAD",
        max_restarts=restarts,
        max_task_retries=-1,
        max_concurrency=2,
    )
    token = secrets.token_urlsafe(24)
    host = ray.util.get_node_ip_address()
    with closing(RendezvousServer(host, 0, token)) as server:
        own = ["-n", str(workers), "--rendezvous", f"{host}:{server.port}", "--attached", "ray"]
        given = os.getcwd(), token, [*own, *arguments]
        actors = [actor_type.remote(worker) for worker in range(workers)]
        runs = [actor.run.remote(*given) for actor in actors]
        with reminding(partial(_describe_wait, ray, actors)):
            return _wait_for_workers(ray, actors, runs, print_text)


def _connect_to_ray() -> Any:
    """Return the module `ray`, connected to the cluster that it finds, or to a new local one."""
    try:
        import ray
    except ImportError:
        raise ConfigError(
            "--engine ray needs Ray, which is not installed", remedy=install_hint("ray")
        ) from None
    text = "waiting for Ray's cluster to answer. Check it with `ray status`, or stop with Ctrl-C"
    with reminding(lambda: text):
        ray.init(logging_level=logging.WARNING)
    return ray


def _describe_wait(ray: Any, actors: Sequence[Any]) -> str:
    """Name the workers that Ray has yet to start or restart. The others print their progress."""
    calls = [actor.answer.remote() for actor in actors]
    _, unanswered = ray.wait(calls, num_returns=len(calls), timeout=ANSWER_S)
    if not unanswered:
        return ""
    return (
        f"waiting for Ray to find room for {name_workers(sorted(map(calls.index, unanswered)))}. "
        "`ray status` shows what is free. Add a node, or press Ctrl-C twice and use fewer workers"
    )


def _wait_for_workers(
    ray: Any, actors: Sequence[Any], runs: Sequence[Any], print_text: Callable[[str], object]
) -> int:
    """Wait until all workers have ended; return the highest exit code. Ctrl-C, or invalid input at
    one worker, asks all to stop. A second Ctrl-C ends them at once."""
    left = [*runs]
    codes: list[int] = []
    stopping = False
    while left:
        try:
            (ended,), left = ray.wait(left)
            code, text = _worker_outcome(ray, ended)
            codes.append(code)
            if text and (ended == runs[0] or code == FAILED):
                print_text(text)
            if stopping or code != MISUSED:
                continue
        except KeyboardInterrupt:
            if stopping:
                raise
        stopping = True
        for actor in actors:
            actor.stop.remote()
    return max(codes)


def _worker_outcome(ray: Any, run: Any) -> tuple[int, str]:
    """Return the exit code of a worker, and its summary or Ray's error."""
    try:
        code, summary = ray.get(run)
        return int(code), str(summary)
    except ray.exceptions.RayError as error:
        return FAILED, describe_exception(error)
