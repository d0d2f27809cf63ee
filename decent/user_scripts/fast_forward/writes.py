"""Decide which of a script's writes are real while it fast-forwards.

Up to the step of its own checkpoint, its files exist already, so all writes are hidden. After that,
its text files are real as long as it has the true past. So its logs get the missing rows. The
models that it saves stay hidden, and the true ones are fetched (see `saved_models`).
"""

import shutil
import time
import zipfile
from enum import Enum, auto
from functools import partial
from pathlib import Path

from decent.files.hidden import files_below
from decent.files.run_folder import RunFolder
from decent.files.script_logs import LogEnds, ResumedLogs
from decent.files.writing import replacing_atomically, warn_on_os_error
from decent.runtime.world import World
from decent.user_scripts import limits
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.files import CLOCK_TICK_NS, OwnFiles, untranslated
from decent.user_scripts.main_process import is_main

WOULD_REPLACE = (
    "the script would replace {path} with a model that may be worse, because it did not get the "
    "results of its earlier tests. Move that file elsewhere, and resume again"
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
        self._revealed_ns = 0  # when its writes last became real
        self._world = world
        self._files = files
        self._folder = RunFolder(world.folder).worker(world.me)
        self._logs = ResumedLogs(world.folder, self._folder) if is_main() else None
        self._is_in_own_past = False  # before the step of its checkpoint
        self._own_step = 0
        self._own_ends: LogEnds | None = None
        self._has_later_rows = False  # in its logs, which no checkpoint tells apart

    def on_first_step(self, is_fast_forwarding: bool) -> None:
        """Put back the logs of a script that begins again."""
        self._is_in_own_past = is_fast_forwarding
        self._has_later_rows = is_fast_forwarding and self._folder.log_copies.exists()
        if self._logs is not None:
            self._logs.on_first_step(is_fast_forwarding)
        self.hide(Hidden.ALL if is_fast_forwarding else Hidden.NONE)

    def expect_checkpoint(self, step: int, ends: LogEnds | None) -> None:
        """Note the step of the script's own checkpoint, and the `ends` of its logs there."""
        self._own_step = step
        self._own_ends = ends

    def log_ends(self) -> LogEnds | None:
        """Return where the logs end now, for a checkpoint."""
        return self._logs.ends() if self._logs and self.hidden is Hidden.NONE else None

    def follow(self, past: Past, step: int, is_behind: bool) -> None:
        """Hide what a script at `step` needs hidden, if it still `is_behind` the run."""
        is_true = past.has_present_row and not past.has_missed
        if self._is_in_own_past and is_behind and step < self._own_step:
            return
        if self._is_in_own_past:
            self._protect_models(past)
            self.hide(Hidden.NONE)
            self._is_in_own_past = False
            is_rewritten = is_true or not is_behind  # all that has followed the checkpoint
            if self._logs is not None and self._own_ends is not None and is_rewritten:
                self._logs.cut(self._own_ends)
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

    def _protect_models(self, past: Past) -> None:
        """Let no later save replace the best model, if the script has not got its true past.

        Its tests then all had one result. So it has saved its best model only after the first.
        """
        times_ns = [*past.test_times_ns.values()]
        if self._logs is None or not (past.has_missed and past.saves_differ and times_ns[1:]):
            return
        with untranslated():
            for own, real in self._hidden_models():
                if own.stat().st_mtime_ns < times_ns[1] - CLOCK_TICK_NS and real.exists():
                    text = WOULD_REPLACE.format(path=real)
                    self._files.before_write[str(real)] = partial(limits.fail, self._world, text)
