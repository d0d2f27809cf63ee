"""Finds out which files the inviting machine has to send, and starts serving its data.

Import statements do not tell which files of settings a script opens, or which libraries a trainer
loads. So the offer is complete only when the script has started here.
"""

import json
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from decent.config import Config
from decent.errors import InputError
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic
from decent.launcher.friends import folders
from decent.launcher.friends.data import OutgoingFiles
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.friends.requirements import data_name
from decent.launcher.friends.upload import DataFileServer
from decent.launcher.servers import Place
from decent.runtime.shared.project import package_of_file, source_file_of
from decent.system import shell, terminal
from decent.transport.keyring import Keyring

OBSERVE_S = 40.0
"""how long the offer waits for a script that starts slowly. It has read its settings by then"""
LOOK_S = 5.0
"""the time between two checks for files that the script opens later"""


class OfferedRunBuilder:
    """Builds the `OfferedRun` for joining machines, by watching which files the script opens.

    `terms` are its fields that say how others take part, and `arguments` those of the script that
    they receive. Raises ConfigError if it cannot be sent.
    """

    def __init__(
        self, config: Config, data: OutgoingFiles, terms: OfferedRun, arguments: Sequence[str] = ()
    ) -> None:
        self.data = data
        self.arguments = arguments
        self.on_complete: Callable[[OfferedRun], None] = lambda offer: None
        self._config = replace(config, script=replace(config.script, arguments=(*arguments,)))
        self._terms = terms
        self.offer = self._build_offer([])
        self._upload: DataFileServer | None = None
        self._files = RunFolder(Path())
        self._noted = 0  # the opened files that have been looked at
        self._began_at = time.time()
        self._is_complete = False
        self._due_s = 0.0
        self._named: set[str] = set()  # files and folders of which the user has been told

    def _build_offer(self, opened: Iterable[str]) -> OfferedRun:
        return OfferedRun.of(self._config, self.data, opened, self._terms)

    def changed_files(self, out: Path) -> list[str]:
        """Return the source files that have changed since the run in `out` was offered."""
        with suppress(OSError):
            opened = _read_opened_paths(RunFolder(out))
            now = self._build_offer(opened).files
            with suppress(InputError):
                before = folders.read_offer(out).files
                return [name for name in before if now.get(name) != before[name]]
        return []

    def open(self, code: InvitationCode, keys: Keyring, out: Path) -> None:
        """Start serving the data and, if the script is new or edited, recording what it opens."""
        self._files = files = RunFolder(out)
        is_known = files.offer.exists() and files.worker(0).opened.exists()
        if self._config.script.is_set and (not is_known or self.changed_files(out)):
            write_atomic(files.worker(0).opened, b"")
            self._due_s = time.perf_counter() + OBSERVE_S
        if self.data.files:
            self._upload = DataFileServer(self.data, code, keys)

    def close(self) -> None:
        if self._upload is not None:
            self._upload.close()

    def poll(self, has_started: bool, relays: Iterable[Place]) -> OfferedRun | None:
        """Return the source files for joining machines once their list is complete; else None.

        They are returned only once: when the script has started, or after a timeout. Raises
        ConfigError if the script has opened a file with a secret.
        """
        if self._upload is not None:
            self._upload.register_at_relays(relays)
        is_due = time.perf_counter() >= self._due_s
        if self._is_complete:
            if is_due:
                self._warn_of_unsent_files()
            return None
        if not (is_due or has_started):
            return None
        opened = _read_opened_paths(self._files)
        self.offer = self._build_offer(opened)
        self._is_complete = True
        self._noted = len(opened)
        self._named = {*self.offer.files, *(each.path for each in self.offer.requirements.data)}
        self.on_complete(self.offer)
        return self.offer

    def _warn_of_unsent_files(self) -> None:
        """Warn of input files that the script opened too late to be sent to other machines."""
        self._due_s = time.perf_counter() + LOOK_S
        opened = _read_opened_paths(self._files)
        later = [
            each for each in opened[self._noted :] if package_of_file(source_file_of(each)) is None
        ]
        self._noted = len(opened)
        sources = {*self.offer.files}
        for file in map(Path, map(source_file_of, later)):
            name = data_name(file, sources) if file.is_relative_to(Path.cwd()) else None
            is_input = file.is_file() and file.stat().st_mtime < self._began_at
            if (
                name
                and name not in self._named
                and is_input
                and not self.data.path_at_receiver(file)
            ):
                self._named.add(name)
                terminal.print_notice(
                    f"warning: the script has read {name}, which others do not receive. If "
                    f"they need it, repeat the command with {shell.quote('--send', name)}"
                )


def _read_opened_paths(files: RunFolder) -> list[str]:
    """Return the paths that the script has opened, apart from those in its run folder."""
    notes = files.worker(0).opened
    lines = notes.read_text("ascii", "replace").split("\n")[:-1] if notes.exists() else []
    paths = []
    for line in lines:
        with suppress(ValueError):
            paths.append(str(json.loads(line)))
    own = files.path.absolute(), files.live.absolute()
    return [each for each in paths if not any(map(Path(each).is_relative_to, own))]
