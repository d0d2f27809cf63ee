"""Inject planned faults into a run, from two threads between the processes of its workers.

One thread hears of each step of each worker (see `steps`), and begins the faults of that step. The
other carries all messages between the workers. Faults of an edge act on the messages that pass (see
`faulty_link`). Faults of a process are signals: SIGSTOP and SIGCONT for a pause, and SIGKILL.
Faults of the values are left to the worker's task.

A fault moves to a later step of its worker if it would silence an edge for too long, or restart
a worker while another one is being restarted. The plan cannot exclude that: it depends on timing.

Each fault is written to `faults.jsonl` when it is injected, with `s`, the seconds since the start
of the run, as in traces, and the step at which it has begun. A fault that affects no worker,
because those concerned have already ended, has `missed`.
"""

import math
import os
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from decent.config import Config
from decent.dev.chaos.faults import DAMAGING, RESTARTING, OutageLimiter, PlannedFault
from decent.dev.chaos.faulty_link import FaultyLink
from decent.dev.chaos.steps import StepCorruption, StepListener, StepNotice
from decent.errors import RuntimeFault
from decent.files.journal import Journal
from decent.files.records import WorkerStatus
from decent.launcher.worker_process import ENDED
from decent.runtime.shared.endpoints import Endpoints
from decent.topology.edges import Edge
from decent.transport import configured
from decent.transport.proxy import Proxy
from decent.worker.wire.frames import HEADER_BYTES

FILE = "faults.jsonl"
MAX_WAIT_S = 0.05
"""the longest wait for a message or a step, after which a thread does what else is due"""
REFRESH_S = 0.5
"""how often the addresses of workers are read again"""
BATCH = 32
"""messages that are taken from one connection at a time"""
STOP_S = 10.0
"""how long the end of a thread is waited for"""


class FaultyNetwork:
    """A proxy that passes the workers' messages through `links`, which `lock` protects."""

    def __init__(self, config: Config, workers: int, run: Path, lock: threading.Lock) -> None:
        self.links: dict[Edge, FaultyLink] = defaultdict(lambda: FaultyLink(config.seed))
        self._lock = lock
        self._endpoints = Endpoints(run)
        self._epochs = [0] * workers
        self._next_refresh_s = 0.0
        chunk_kib = configured.choose_chunk_kib(config, remote=False, nbytes=2**62)
        frame_bytes = max(1024 * chunk_kib, HEADER_BYTES)
        self.proxy = Proxy(lambda worker: self._endpoints.find(worker).address or None, frame_bytes)
        self._endpoints.publish_proxy(self.proxy.address)

    def forward_messages(self) -> None:
        """Forward messages between workers, through links that may delay, drop or corrupt them."""
        now_s = time.perf_counter()
        if now_s >= self._next_refresh_s:
            self._next_refresh_s = now_s + REFRESH_S
            self._renew_proxy_address_on_restart()
        with self._lock:
            due_s = min((link.next_s() for link in self.links.values()), default=math.inf)
        self.proxy.wait(min(due_s - now_s, MAX_WAIT_S))
        with self._lock:
            now_s = time.perf_counter()
            for direction, frames in self.proxy.receive(BATCH):
                self.links[min(direction.edge), max(direction.edge)].put(direction, frames, now_s)
            for link in self.links.values():
                for direction, frames in link.take_due(now_s):
                    self.proxy.send(direction, frames)

    def _renew_proxy_address_on_restart(self) -> None:
        """Give the proxy a new address after a worker restarts, so that peers reconnect at once.

        Without a proxy, the worker's own new address has this effect.
        """
        self.proxy.close_stale_connections()
        epochs = [self._endpoints.find(worker).epoch for worker in range(len(self._epochs))]
        if any(0 < before < now for before, now in zip(self._epochs, epochs, strict=True)):
            self._endpoints.publish_proxy(self.proxy.add_address())
        self._epochs = list(map(max, self._epochs, epochs))


class FaultInjector:
    """A context manager that injects the planned `faults` into the run in the folder `run`.

    Call `watch` with the workers' statuses several times a second.
    """

    def __init__(self, faults: Sequence[PlannedFault], config: Config, run: Path) -> None:
        topology = config.make_topology()
        self.injected: list[PlannedFault] = []
        self.missed: list[PlannedFault] = []
        self.killed: dict[int, int] = {}
        """workers that were killed for good, with the training process that each had then"""
        self._planned = {
            worker: [fault for fault in faults if fault.worker == worker]
            for worker in range(topology.n)
        }
        self._in_merge: list[tuple[float, PlannedFault]] = []  # with the time at which each is due
        self._silences = OutageLimiter(topology.edges, config.runtime.dead_s)
        self._statuses: Sequence[WorkerStatus] = [{} for _ in range(topology.n)]
        self._steps: dict[int, StepNotice] = {}  # the latest of each worker
        self._restarting: set[int] = set()
        self._damages: dict[int, PlannedFault] = {}  # the latest fault of each worker's values
        self._paused: dict[int, float] = {}  # process → when it resumes
        self._start_s = time.perf_counter()
        self._journal = Journal(run / FILE)
        self._lock = threading.Lock()
        self.network = FaultyNetwork(config, topology.n, run, self._lock)
        self._listener = StepListener(run)
        self._error: BaseException | None = None
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=(job,), name="fault injector", daemon=True)
            for job in (self.network.forward_messages, self._answer_step)
        ]

    def __enter__(self) -> FaultInjector:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Resume all paused processes, and stop carrying messages."""
        self._stop.set()
        for thread in self._threads:
            thread.join(STOP_S)
        self._resume_paused(math.inf)
        self.network.proxy.close()
        self._listener.close()
        for faults in (*self._planned.values(), [fault for _, fault in self._in_merge]):
            for fault in faults:
                self._record_fault(fault, injected=False)
        self._journal.close()

    def watch(self, statuses: Sequence[WorkerStatus]) -> None:
        """Note the statuses of the workers. Raises RuntimeFault if a thread has failed."""
        if self._error is not None:
            raise RuntimeFault(f"the fault injector has failed: {self._error!r}") from self._error
        with self._lock:
            self._statuses = [each.copy() for each in statuses]
            for worker, pid in self.killed.items():
                # the launcher restarts every worker, until that has no restarts left
                if not self._worker_has_ended(worker) and statuses[worker]["pid"] != pid:
                    _send_signal([statuses[worker]["pid"]], signal.SIGKILL)

    def _worker_has_ended(self, worker: int) -> bool:
        return self._statuses[worker].get("state") in ENDED

    def _repeat(self, job: Callable[[], None]) -> None:
        try:
            while not self._stop.is_set():
                job()
        except BaseException as error:
            self._error = error

    def _answer_step(self) -> None:
        """Answer a worker's step announcement, inject merge faults that are due, and end pauses."""
        self._listener.answer(self._on_step, MAX_WAIT_S)
        with self._lock:
            now_s = time.perf_counter()
            due = [fault for due_s, fault in self._in_merge if due_s <= now_s]
            self._in_merge = [each for each in self._in_merge if each[0] > now_s]
            for fault in due:
                has_begun = self._may_inject_fault(fault, now_s) and self._begin_fault(fault, now_s)
                self._record_fault(fault, has_begun)
            self._resume_paused(now_s)

    def _on_step(self, step: StepNotice) -> StepCorruption:
        """Inject this step's planned faults; return how the worker must corrupt its update."""
        worker = step.worker
        with self._lock:
            now_s = time.perf_counter()
            if step.pid != self._steps.get(worker, step).pid:
                self._restarting.discard(worker)
                self._damages.pop(worker, None)
            self._steps[worker] = step
            later = []
            for fault in self._planned[worker]:
                if fault.step > step.number:
                    later.append(fault)
                elif fault.after_s:
                    self._in_merge.append((now_s + fault.after_s, fault))
                elif self._may_inject_fault(fault, now_s):
                    begun = replace(fault, step=step.number)
                    self._record_fault(begun, self._begin_fault(begun, now_s))
                else:
                    later.append(fault)
            self._planned[worker] = later
            return self._corruption_for_step(step)

    def _corruption_for_step(self, step: StepNotice) -> StepCorruption:
        fault = self._damages.get(step.worker)
        if fault is None or step.number >= fault.step + max(1, fault.span_steps):
            return StepCorruption()
        if fault.kind == "nan":
            return StepCorruption(values=fault.target)
        return StepCorruption(factor=fault.amount)

    def _may_inject_fault(self, fault: PlannedFault, now_s: float) -> bool:
        """Return whether the target of `fault` is up, and the run can survive the fault now."""
        if fault.edge is None:
            step = self._steps[fault.worker]
            if fault.worker in self._restarting or self._communicator_pid(fault.worker) is None:
                return False
            if fault.kind in DAMAGING and self._corruption_for_step(step) != StepCorruption():
                return False
        if fault.kind in RESTARTING and not all(map(self._worker_has_ended, self._restarting)):
            return False
        return self._silences.allow(fault, now_s)

    def _begin_fault(self, fault: PlannedFault, now_s: float) -> bool:
        """Begin a fault, and return whether it affects a worker."""
        worker = fault.worker
        if fault.edge is not None:
            self.network.links[fault.edge].start(fault, now_s)
            return not all(map(self._worker_has_ended, fault.edge))
        if worker in self.killed:
            return False
        if fault.kind in RESTARTING:
            self._restarting.add(worker)
        if fault.kind in DAMAGING:
            self._damages[worker] = fault
            return True
        processes = self._target_processes(fault)
        if fault.kind == "pause":
            for process in processes:
                self._paused[process] = max(self._paused.get(process, 0.0), now_s + fault.span_s)
            return _send_signal(processes, signal.SIGSTOP)
        if fault.kind == "kill":
            self.killed[worker] = self._steps[worker].pid
        return _send_signal(processes, signal.SIGKILL)

    def _target_processes(self, fault: PlannedFault) -> list[int]:
        processes = {
            "training": self._steps[fault.worker].pid,
            "communicator": self._communicator_pid(fault.worker),
        }
        return [pid for name, pid in processes.items() if pid and fault.target in (name, "both")]

    def _communicator_pid(self, worker: int) -> int | None:
        """Return the PID of a worker's communicator process; None if it has ended or is stale."""
        pid = self._statuses[worker].get("communicator")
        with suppress(ProcessLookupError):
            if pid is not None and os.getpgid(pid) == self._steps[worker].pid:
                return pid
        return None

    def _record_fault(self, fault: PlannedFault, injected: bool) -> None:
        entry = {"s": round(time.perf_counter() - self._start_s, 4), **fault.as_dict()}
        if injected:
            self.injected.append(fault)
        else:
            self.missed.append(fault)
            entry["missed"] = True
        self._journal(entry)
        self._journal.flush()

    def _resume_paused(self, now_s: float) -> None:
        due = [process for process, until_s in self._paused.items() if until_s <= now_s]
        for process in due:
            del self._paused[process]
        _send_signal(due, signal.SIGCONT)


def _send_signal(processes: Iterable[int], number: signal.Signals) -> bool:
    """Send a signal to these processes, and return whether one of them exists."""
    exists = False
    for process in processes:
        with suppress(ProcessLookupError):
            os.kill(process, number)
            exists = True
    return exists
