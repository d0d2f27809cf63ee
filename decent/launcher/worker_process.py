"""A worker's process as its supervisor sees it: its status, why it has ended, and which
programs it runs in the place of a training."""

import shlex
import signal
import textwrap
import time
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from decent import errors
from decent.errors import ConfigError, InputError, InputWarning
from decent.files.records import PartLimits, WorkerResult, WorkerStatus
from decent.files.run_folder import WorkerFolder
from decent.inputs.credentials import hide_in_arguments
from decent.process.failure import describe_last_output
from decent.runtime.shared.processes import INTERRUPTED
from decent.system.children import Child
from decent.system.fork_server import UNKNOWN

STARTING = ("starting", "ready")
"""states of a worker that does not train yet"""
ENDED = ("done", "left", "dead")
"""states of a worker whose process has ended"""
CRASHES = ("SIGABRT", "SIGSEGV", "SIGBUS", "SIGILL", "SIGFPE")
"""signals that a process causes itself, so its log may say why"""
TORCH = "torch_cpu"
"""part of the name of a library that every build of torch loads"""
KNOWN_PROGRAMS = (
    "from multiprocessing.",
    "from decent.system.spawn",
    "compile_worker",
    "loky.backend",
)
"""parts of the command lines of workers, and of the helpers of loaders, torch.compile and joblib"""
LOOK_EVERY_S = 1.0
WARN_AFTER_S = 15.0
"""how long a program may run without a warning, as one that only prints the version of torch"""
LAUNCH_ITSELF = (
    "launch the script or notebook that trains, as in `decent launch train.py` or `decent launch "
    "train.ipynb`. If it needs another Python environment, install decent there"
)


class ExitReason(NamedTuple):
    """Why a worker has ended.

    `input_error` is the type of the error if the user's input is the cause. `final` is true if a
    restarted worker would end in the same way.
    """

    input_error: type[InputError] | None
    text: str
    final: bool = False


@dataclass
class WorkerProcess:
    """The process of the worker number `worker`; `status` is what it has reported last."""

    worker: int
    folder: WorkerFolder
    status: WorkerStatus
    restarts_left: int
    child: Child = field(init=False)
    reported_s: float = 0.0
    """when it has reported last"""
    rejoining: bool = False
    """whether it was restarted while the other workers run"""
    ended_because: str = ""
    """why the supervisor has ended it; empty if it has not"""
    limits: PartLimits = field(default_factory=lambda: PartLimits())
    """see `World.limits`"""
    limited_because: str = ""
    """why it was last started again with other limits"""
    kept_s: float = 0.0
    """when it had saved its state after a signal; 0 if there was none"""
    is_late: bool = False
    """whether the others have begun while it was in its first step"""

    @property
    def state(self) -> str:
        return str(self.status["state"])

    @property
    def phase(self) -> int:
        """The training phase that the worker is in, from 1; a script may train several times."""
        return self.status.get("phase", 1)

    def is_behind(self, others: Sequence[WorkerProcess]) -> bool:
        """Return whether one of the `others` is done, or has reached a later training phase."""
        return any(each.state == "done" or each.phase > self.phase for each in others)

    def receive(self) -> None:
        """Read the worker's pending status messages from its pipe.

        The result of a training phase is dropped when the next phase begins.
        """
        pipe = self.child.pipe
        try:
            while not pipe.closed and pipe.poll(0):
                message = pipe.recv()
                known = {key: value for key, value in message.items() if value is not None}
                if known.get("phase", 1) > self.phase:
                    self.status.pop("result", None)
                self.status |= cast(WorkerStatus, known)
                self.reported_s = time.perf_counter()
        except EOFError, OSError:
            pipe.close()

    def exit_reason(self, code: int) -> ExitReason:
        """Return why the worker has ended, given its exit code and its reports."""
        if self.ended_because:
            return ExitReason(None, self.ended_because, final=True)
        if code == INTERRUPTED:
            return ExitReason(None, "stopped by a signal that only this worker has received")
        log = self.folder.log
        error_type, text = self.status.get("error") or ("", describe_last_output(log))
        if code < 0:
            name = {each.value: each.name for each in signal.Signals}.get(-code, "unnamed")
            how = f"killed by signal {-code} ({name})"
            if name in CRASHES or "error" in self.status:
                how += f": {text} (see {log})"
            return ExitReason(None, how)
        if not error_type:
            how = f"ended with exit code {code}"
            if code == UNKNOWN:
                how = "ended with an unknown exit code, because the fork server has ended too"
            return ExitReason(None, f"{how}: {text} (see {log})")
        if error_type == "PeerRefused":
            kind: type[Exception] = ConfigError
        else:
            kind = getattr(errors, error_type)
        if issubclass(kind, InputError):
            return ExitReason(kind, text, final=True)
        is_final = kind in (errors.DeclaredDead, errors.NoOtherWorker, errors.SiteMissing)
        return ExitReason(None, text, final=is_final)

    def result(self, phase: int) -> WorkerResult:
        """Return the worker's result, or a stub if it has sent none or has not reached `phase`."""
        ended = "unsaid" if self.status.get("gossip") else "none"
        if self.is_late and self.state == "left":
            ended = "left"
        unreported: WorkerResult = {
            "id": self.worker,
            "steps": self.status["step"],
            "ended": ended,
        }
        if "shared_steps" in self.status:
            unreported["shared_steps"] = self.status["shared_steps"]
        if self.phase > 1:
            unreported["phase"] = self.phase
        if self.phase < phase:
            return unreported
        result = self.status.get("result", unreported)
        if change := self.status.get("changed_after_merge"):
            result["changed_after_merge"] = change
        if "sooner" in result:  # the script may have gone on after the merge
            result["sooner"] = self.status.get("sooner", result["sooner"])
        return result

    def end(self, why: str) -> None:
        """Kill the worker's process and all processes that it has started."""
        self.ended_because = self.ended_because or why
        self.child.kill()


class UnseenPrograms:
    """Notices workers that do not train, but run another program that uses torch.

    They are watched from outside, because that program may have replaced the worker's process, or
    have another Python and none of its environment variables.
    """

    def __init__(self, processes: Sequence[WorkerProcess]) -> None:
        self._processes = processes
        self._programs: dict[int, list[str]] = {}  # the latest of each worker that has not trained
        self._since_s: dict[int, float] = {}
        self._due_s = time.perf_counter() + LOOK_EVERY_S
        self._has_warned = False

    def check(self) -> None:
        """Warn of such a program. Raise ConfigError once all have ended, if no worker has trained.

        Workers that have waited for them would only repeat their work.
        """
        if any(each.status.get("gossip") or each.state == "ready" for each in self._processes):
            self._processes = []
        owners = [each for each in self._processes if each.worker in self._programs]
        if owners and all(each.state == "done" for each in owners):
            raise ConfigError(
                "the command has ended without a training step that decent could see, so no work "
                f"was shared. It ran {self._describe(owners[0].worker)} as a separate program",
                remedy=LAUNCH_ITSELF,
            )
        if time.perf_counter() >= self._due_s:
            for process in self._processes:
                if process.state == "starting":
                    self._look_at(process)
            self._due_s = time.perf_counter() + LOOK_EVERY_S

    def _look_at(self, process: WorkerProcess) -> None:
        worker = process.worker
        words = process.child.find_program(TORCH, KNOWN_PROGRAMS)
        if not words:
            return
        if words != self._programs.get(worker):
            self._programs[worker] = words
            self._since_s[worker] = time.perf_counter()
        if not self._has_warned and time.perf_counter() > self._since_s[worker] + WARN_AFTER_S:
            self._has_warned = True
            warnings.warn(
                f"worker {worker} runs {self._describe(worker)} as a separate program, whose "
                "training decent can neither see nor share. If it trains, stop the run, and "
                f"{LAUNCH_ITSELF}",
                InputWarning,
                stacklevel=2,
            )

    def _describe(self, worker: int) -> str:
        line = shlex.join(hide_in_arguments(self._programs[worker]))
        return f"`{textwrap.shorten(line, 200, placeholder=' …')}`"
