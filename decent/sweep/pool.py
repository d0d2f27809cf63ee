"""The processes of a sweep. Each has one thread and makes many runs, so data are loaded once."""

import os
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from decent.errors import ConfigError, DecentError, InputError, RuntimeFault, describe_exception
from decent.files.reminders import reminding
from decent.sweep.trials import Trial
from decent.system import fork_server, signals
from decent.system.channel import wait
from decent.system.children import Child

Job = Callable[[Trial, Path], None]


class Pool:
    """Up to `size` processes, which work in the folder `home` and write to the folder `out`.

    `tell` shows which runs are awaited, if none ends for long.
    """

    def __init__(self, size: int, home: Path, out: Path, tell: Callable[[str], None]) -> None:
        self._tell = tell
        self._size = size
        self._home = home
        self._out = out.resolve()
        self._children: list[Child] = []

    def carry_out(self, job: Job, trials: Iterable[Trial]) -> Iterator[Trial]:
        """Do `job` for each trial, the longest first, and yield each when it is done.

        Raises ConfigError for unusable input, and RuntimeFault if a run or its process crashes.
        """
        waiting = sorted(trials, key=lambda trial: -trial.cost)
        while len(self._children) < min(self._size, len(waiting)):
            fork_server.prepare()
            self._children.append(Child(_serve, self._home, self._out))
        busy: dict[Child, Trial] = {}
        while waiting or busy:
            for child in self._children:
                if waiting and child not in busy:
                    busy[child] = waiting.pop(0)
                    with suppress(OSError):  # its end is noticed below
                        child.pipe.send((job, busy[child]))
            with reminding(partial(_describe_wait, [*busy.values()]), self._tell):
                ready = wait([end for child in busy for end in (child.pipe, child.sentinel)])
            for child in [each for each in busy if each.pipe in ready or each.sentinel in ready]:
                trial = busy.pop(child)
                _raise_if_failed(child, trial)
                yield trial

    def close(self) -> None:
        """End all processes at once."""
        for child in self._children:
            child.kill()
            child.join()
            child.pipe.close()


def _describe_wait(trials: list[Trial]) -> str:
    more = f" and {len(trials) - 1} more" if len(trials) > 1 else ""
    return (
        f"waiting for the run {trials[0]}{more}. Ctrl-C stops the sweep, and the same command "
        "continues it"
    )


def _raise_if_failed(child: Child, trial: Trial) -> None:
    """Read the answer of a process that has finished `trial`, or has ended."""
    with suppress(EOFError, OSError):
        if child.pipe.poll():
            kind, message = child.pipe.recv()
            if kind is not None:
                raise kind(f"{trial}: {message}")
            return
    child.join()
    raise RuntimeFault(
        f"{trial}: the process of this run has crashed (exit code {child.exitcode}). If memory "
        "ran out, use fewer processes with -j. The same command continues the sweep"
    )


def _serve(home: Path, out: Path, pipe: Connection) -> None:
    """Do the parent's jobs, and answer each with the class and the text of its error, if any."""
    signals.unblock()
    os.chdir(home)
    jobs: SimpleQueue[Any] = SimpleQueue()
    threading.Thread(target=_receive, args=(pipe, jobs), daemon=True).start()
    while True:
        job, trial = jobs.get()
        try:
            job(trial, out)
            pipe.send((None, ""))
        except InputError as error:
            pipe.send((ConfigError, str(error)))
        except Exception as error:
            if not isinstance(error, DecentError | OSError):
                traceback.print_exc()
            pipe.send((RuntimeFault, describe_exception(error)))


def _receive(pipe: Connection, jobs: SimpleQueue[Any]) -> None:
    """Pass on the parent's jobs. End this process when the parent ends, even by kill -9."""
    try:
        while True:
            jobs.put(pipe.recv())
    finally:
        os._exit(1)
