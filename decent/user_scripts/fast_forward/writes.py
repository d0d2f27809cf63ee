"""Decide which of a script's writes are real while it fast-forwards.

Up to the step of its own checkpoint, its files exist already, so all writes are hidden. After that,
its text files are real as long as it has the true past. So its logs get the missing rows. The
models that it saves stay hidden, and the true ones are fetched (see `saved_models`).

If it does not get its whole past, it may later replace a file with a worse one. So the files that
stem from the missing past stay protected (see `decent.files.earlier_files`).
"""

import shutil
import time
import zipfile
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from decent.files.earlier_files import EarlierFiles, is_text
from decent.files.hidden import files_below, written_files
from decent.files.run_folder import RunFolder
from decent.files.script_logs import LogEnds, ResumedLogs
from decent.files.worker_log import say
from decent.files.writing import replacing_atomically, warn_on_os_error
from decent.runtime.world import World
from decent.user_scripts.fast_forward.handover import State
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.files import CLOCK_TICK_NS, OwnFiles, untranslated
from decent.user_scripts.main_process import is_main

LACKS_PAST = "worker {worker}: the script did not get its whole past, so its earlier files are kept"
FALSE_COPY = (
    "the script keeps a copy of its model in `{name}`, which decent could not restore after a "
    "break, so it may have ended with the wrong weights. Let it save that copy to a file instead"
)


class Hidden(Enum):
    """Which writes do not reach the real files."""

    NONE = auto()
    BINARY = auto()
    ALL = auto()


class ScriptWrites:
    """Hides and reveals the `files` that the script of a worker writes."""

    def __init__(self, world: World, files: OwnFiles) -> None:
        assert world.folder is not None
        self.hidden = Hidden.NONE
        self.unsaved: list[Path] = []
        """the models that the script has saved only in hiding, the oldest first"""
        self.own_state = State()
        """that of the script's own checkpoint"""
        self.has_gap = False
        """whether the script has passed steps after its checkpoint without their true results"""
        self.lacks_state = False
        """whether even the past before its checkpoint is incomplete"""
        self._revealed_ns = 0  # when its writes last became real
        self._world = world
        self._files = files
        self._folder = RunFolder(world.folder).worker(world.me)
        self._logs = ResumedLogs(world.folder, self._folder) if is_main() else None
        self._is_in_own_past = False  # before the step of its checkpoint
        self._earlier = EarlierFiles(world.folder) if is_main() and not world.is_trial else None
        self._is_undecided = False  # whether the earlier files need protection
        self._known_ns = 0  # the script has its true past up to this time, unless it lacks state
        self._has_later_rows = False  # in its logs, which no checkpoint tells apart

    def on_first_step(self, is_fast_forwarding: bool) -> None:
        """Put back the logs of a script that begins again, unless it has its own checkpoint."""
        self._is_in_own_past = is_fast_forwarding
        self._known_ns = self.own_state.time_ns
        if self._logs is not None and is_fast_forwarding:
            self._logs.mute()
        if self._earlier is not None and is_fast_forwarding:
            self._earlier.undo(is_text)
            self._has_later_rows = self._has_written_logs()
        elif self._earlier is not None:
            self._earlier.release()
        if self._logs is not None:
            with suppress(OSError):
                self._folder.first_step.touch(exist_ok=False)
        self.hide(Hidden.ALL if is_fast_forwarding else Hidden.NONE)

    def _has_written_logs(self) -> bool:
        assert self._earlier is not None
        assert self._world.folder is not None
        texts = [e for e, size in written_files(self._world.folder).items() if size and is_text(e)]
        is_protected = (any(self._earlier.protected(each)) for each in texts)
        return self._folder.first_step.exists() and any(is_protected)

    def expect_checkpoint(self, state: State) -> None:
        """Note the `state` of the script's own checkpoint."""
        self.own_state = state
        self._known_ns = state.time_ns

    def protect(self) -> None:
        """Protect the script's files, because a fast-forward begins."""
        if self._earlier is not None and not self._is_undecided:
            self._is_undecided = True
            self._known_ns = time.time_ns()
            with untranslated():
                self._earlier.protect(self._folder)
                if self._folder.first_step.exists():
                    self._earlier.keep_unannounced()

    def on_missed_read(self) -> None:
        """Note that the script has read a number that was not recorded."""
        self.has_gap = True
        self.lacks_state |= self._is_in_own_past

    def on_false_copy(self, name: str) -> None:
        """Let the run fail at its end, because the variable `name` has the wrong weights."""
        self.lacks_state = True
        if self._earlier is not None:
            text = FALSE_COPY.format(name=name.removeprefix("<module>."))
            say(f"worker {self._world.me}: {text}")
            self._earlier.add_fault(text)

    def end_fast_forward(self, has_arrived: bool) -> None:
        """Leave the earlier files to the script if it has its whole past, and else keep them."""
        if self._earlier is None or not self._is_undecided:
            return
        self._is_undecided = False
        with untranslated():
            changed = self._earlier.changed()
            has_leaked = any(not (is_noted or is_text(copy)) for copy, _, is_noted in changed)
            if self.lacks_state or has_leaked:
                self._known_ns = 0
            if self.lacks_state or has_leaked or self.has_gap or not has_arrived:
                say(LACKS_PAST.format(worker=self._world.me))
                self._earlier.protect_to_end(self._known_ns - CLOCK_TICK_NS)
            else:
                self._earlier.release()

    def log_ends(self) -> LogEnds | None:
        """Return where the logs end now, for a checkpoint."""
        return self._logs.ends() if self._logs and self.hidden is Hidden.NONE else None

    def follow(self, past: Past, step: int, is_behind: bool) -> None:
        """Hide what a script at `step` needs hidden, if it still `is_behind` the run."""
        is_true = past.has_present_row and not past.has_missed
        if self._is_in_own_past and is_behind and step < self.own_state.step:
            return
        if self._is_in_own_past:
            self.hide(Hidden.NONE)
            self._is_in_own_past = False
            is_rewritten = is_true or not is_behind  # all that has followed the checkpoint
            if self._logs is not None and self.own_state.log_ends is not None and is_rewritten:
                self._logs.cut(self.own_state.log_ends)
                self._has_later_rows = False
        if not is_behind:
            self._has_later_rows = False
            self.hide(Hidden.NONE)
        else:
            self.hide(Hidden.BINARY if is_true and not self._has_later_rows else Hidden.ALL)

    def hide(self, hidden: Hidden) -> None:
        """Hide these writes from now on."""
        if hidden is self.hidden:
            return
        if self.hidden is not Hidden.NONE:
            self._reveal()
        self.hidden = hidden
        if self._logs is not None and hidden is Hidden.ALL:
            self._logs.mute()
        self._files.hide_writes(hidden is not Hidden.NONE, only_binary=hidden is Hidden.BINARY)

    @property
    def draft(self) -> Path:
        """The file to which a model is fetched."""
        return self._folder.fetched

    def put_in_place(self, real: Path) -> None:
        """Move the `draft` to the path `real`, unless the script has saved a newer model there."""
        if self.is_outdated(real):
            with untranslated(), warn_on_os_error(f"write {real}"):
                real.parent.mkdir(parents=True, exist_ok=True)
                with replacing_atomically(real) as temporary:
                    shutil.move(self.draft, temporary)

    def is_outdated(self, real: Path) -> bool:
        """Return whether the script has not saved to `real` since its fast-forward ended."""
        with untranslated():
            return not real.exists() or real.stat().st_mtime_ns < self._revealed_ns

    def _reveal(self) -> None:
        self._files.hide_writes(False)
        self._revealed_ns = time.time_ns() - CLOCK_TICK_NS
        with untranslated():
            if self._earlier is not None:
                self._earlier.undo(lambda copy: not is_text(copy))
            for own, real in self._hidden_models():
                if self._logs is None and real.exists():
                    own.unlink()  # so that the script reads that of the main process
                elif self._logs is not None and not (self._is_in_own_past and real.exists()):
                    self.unsaved.append(real)
        if self._logs is not None:
            self._logs.unmute()
            self._files.keep_missing()

    def _hidden_models(self) -> list[tuple[Path, Path]]:
        """Return the hidden files of safetensors and `torch.save`, with their real paths."""
        if self._world.is_simulated:  # they stay where they are
            return []
        files = files_below(self._folder.hidden)
        found = [e for e in files if e[0].suffix == ".safetensors" or zipfile.is_zipfile(e[0])]
        return sorted(found, key=lambda each: each[0].stat().st_mtime_ns)
