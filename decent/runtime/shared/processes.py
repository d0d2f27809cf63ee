"""How the processes of a run are asked to stop.

SIGINT, SIGTERM and SIGHUP ask a run to stop, whether they reach the supervisor, one worker, or all.
A worker that trains notes the first signal, and saves its state in the next `Gossip.step()`; if the
signal has ended the script, because its data loader's processes received it too, in
`Gossip.close()`. It leaves only when all workers have saved theirs, so their checkpoints are
consistent. At any other time, and from the second signal on, KeyboardInterrupt is raised.
Schedulers send a signal to every process of a job, and the supervisor sends it again: signals
within SAME_S count as one.
"""

import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from decent.errors import DecentError
from decent.files.worker_log import say
from decent.system import signals
from decent.system.signals import SIGNALS

PAUSE_S = 0.05
LEAVE_S = 5.0
"""how long a thread that trains may take to leave after this process was asked to stop"""
SAME_S = 3.0
"""signals within this time belong to one request to stop"""
LOADER_ENDED = "DataLoader worker"
"""a part of torch's errors about a process of a data loader that has ended"""
INTERRUPTED, FAILED, MISUSED = 130, 1, 2
"""exit codes of workers: stopped by a signal, failed, and invalid input"""


class StopSignalHandler:
    """Handles signals that ask this process to stop.

    `asked` is true from the first signal on. `patient` is true while a signal is only noted,
    because the training loop will look. `leave` is true once KeyboardInterrupt was raised.
    """

    def __init__(self) -> None:
        self.asked = False
        self.patient = False
        self.leave = False
        self.listens = False
        self.pass_on: Callable[[int], bool] = lambda number: False
        """sends a signal to another process that trains, and returns whether there is one"""
        self._kept = False
        self._heard_s = -math.inf
        self._pid = os.getpid()
        self._trainer = threading.main_thread()

    def install(self) -> None:
        """Install the signal handler, even if the shell that started us has ignored or blocked the
        signals."""
        self.listens = True
        self._pid = os.getpid()
        for number in SIGNALS:
            signal.signal(number, self._on_signal)
        signals.unblock()

    def save_and_stop_if_signalled(
        self, keep: Callable[[], None], meanwhile: Callable[[], None]
    ) -> None:
        """After a stop signal, save the state with `keep`, and wait for the signal to exit.

        `meanwhile` is called repeatedly until the second signal arrives.

        That signal raises KeyboardInterrupt in the main thread. If another thread trains, it is
        ended by SystemExit, here or when it calls this the next time.
        """
        self._trainer = threading.current_thread()
        in_main = self._trainer is threading.main_thread()
        if self.asked and self.patient:
            self.patient = False
            try:
                keep()
            except (DecentError, OSError) as error:
                say(f"the state could not be saved: {error}")
            self._kept = True
            while in_main or not self.leave:
                meanwhile()
                time.sleep(PAUSE_S)
        if self.leave and not in_main:
            raise SystemExit

    def wait_after_loader_error(self, error: BaseException | None) -> None:
        """Wait briefly for a stop signal, if `error` says that a DataLoader process has died.

        A scheduler signals the processes of a job one after another, and that one may be the first.
        """
        if isinstance(error, RuntimeError) and LOADER_ENDED in str(error):
            end_s = time.perf_counter() + SAME_S
            while not self.asked and time.perf_counter() < end_s:
                time.sleep(PAUSE_S)

    def wait_for_trainer(self) -> None:
        """Wait for the training thread to exit, unless it is the calling thread."""
        if self._trainer is not threading.current_thread():
            self._trainer.join(LEAVE_S)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:  # a process that the script has forked
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            return
        if self.pass_on(number):
            return
        now_s = time.perf_counter()
        if not self._kept and now_s < self._heard_s + SAME_S:
            return
        asked_before = self.asked
        self.asked = True
        self._heard_s = now_s
        signals.stop_watching_children()
        if asked_before or not self.patient:
            self.patient = False
            self._kept = False
            self.leave = True
            raise KeyboardInterrupt


@contextmanager
def stop_signals_as_interrupts() -> Iterator[list[int]]:
    """Let all signals that ask to stop raise KeyboardInterrupt, and yield a list of those received.

    That includes SIGINT if the shell ignores it, as it does for background processes. SIGHUP stays
    ignored if it was, because nohup does that. In threads other than the main one nothing changes.
    """
    received: list[int] = []

    def interrupt(number: int, frame: object) -> None:
        received.append(number)
        raise KeyboardInterrupt

    if threading.current_thread() is not threading.main_thread():
        yield received
        return
    before = {}
    for number in SIGNALS:
        if not signals.is_ignored_on_purpose(number):
            before[number] = signal.signal(number, interrupt)
    try:
        with signals.closing_window_interrupts():
            yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
