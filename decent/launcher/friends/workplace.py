"""Where a machine that joins keeps what it receives, and in which folder it runs the script."""

import hashlib
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from decent.config.overrides import format_overrides
from decent.errors import InputError
from decent.files.writing import folder_lock, read_json, write_json
from decent.inputs import credentials
from decent.inputs.script import option_values, replace_argument_values
from decent.launcher.friends import data
from decent.launcher.friends.download import DataDownload
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.friends.join import FoundRun

SCRIPTS = Path("runs/scripts")
"""has the source files of each offer, in a folder named by their digest"""
RECEIVED = Path("runs/received")
"""has a folder for each run that sends more than code"""


class GuestFolders:
    """The folders in which a joining machine stores received files and runs the script.

    `own` are this machine's extra script arguments. The source files are stored at once, to be
    read.

    A script runs in the current folder, where the user's data are. But if data or further settings
    arrive, it has to find them at the same relative paths. Then it runs in their `folder`.
    """

    def __init__(self, code: InvitationCode, found: FoundRun, own: Sequence[str]) -> None:
        self._code = code
        self._found = found
        self._offer = offer = found.offer
        self._own = own
        digest = hashlib.sha256(repr(sorted(offer.files.items())).encode()).hexdigest()
        self.sources = (SCRIPTS / digest[:12]).resolve()
        offer.write_files(self.sources)
        self._theirs, self.secret_words = credentials.drop_redacted_arguments(found.terms.arguments)
        replaced = {option for option, _ in option_values(own)} - {""}
        self.shipments = [each for each in offer.data if each.option not in replaced]
        lacks_settings = not all(map(os.path.isfile, offer.opened_settings))
        self._is_apart = bool(self.shipments) or lacks_settings
        self._home = (RECEIVED / replace(code, name=code.original_run_name).run).resolve()
        self.folder = self._home / "project" if self._is_apart else self.sources
        self.download = DataDownload(
            self.shipments, offer.data_digest, self.folder, self._home, offer.files
        )

    @property
    def working_folder(self) -> Path | None:
        """Where the script runs; None for the current folder."""
        return self.folder if self._is_apart and self._offer.has_script else None

    @property
    def arguments(self) -> list[str]:
        """All arguments of the script."""
        theirs = self._offer.arguments_for_folder(self.folder, self._theirs)
        paths = {value for _, value in option_values(self._own) if os.path.exists(value)}
        absolute = {each: os.path.abspath(each) for each in paths if self.working_folder}
        return [*theirs, *replace_argument_values(self._own, absolute)]

    @property
    def settings(self) -> list[str]:
        """KEY=VALUE overrides that point the task's data options to the downloaded files."""
        named = self._offer.data_of_task.items()
        return format_overrides(
            {f"task.options.{key}": str(self.folder / name) for key, name in named}
        )

    def place_files(self, tell: Callable[[str], None]) -> None:
        """Put the source files and data into the folder in which the script will run.

        Call it only after the user has consented. The callback `tell` shows the progress.
        """
        if not self._is_apart:
            return
        self.folder.mkdir(parents=True, exist_ok=True)
        with folder_lock(self._home, wait=True):
            self._remove_stale_files()
            self._offer.write_files(self.folder)
            write_json(self._home / "placed.json", [*self._offer.files])
            if self.shipments:
                self.download.run(self._code, self._found.servers, tell)
            names = [Path(each.path).as_posix() for each in self._offer.requirements.data]
            links = []
            for name in os.listdir() if self._offer.is_private else names:  # it names no paths
                if data.is_valid_name(name):
                    links += self._link_local_data(name)
            write_json(self._home / "placed.json", [*self._offer.files, *links])

    def _remove_stale_files(self) -> None:
        """Delete the symlinks and the obsolete source files that the previous join left."""
        with suppress(OSError, InputError):
            for name in read_json(self._home / "placed.json", list[str]):
                if name not in self._offer.files or (self.folder / name).is_symlink():
                    (self.folder / name).unlink(missing_ok=True)

    def _link_local_data(self, name: str) -> list[str]:
        """Symlink the user's own data at `name` into the script's folder. Return the links that
        were made."""
        own = Path(name).absolute()
        there = self.folder / name
        is_in_link = any(each.is_symlink() for each in (there, *there.parents))
        if is_in_link or not own.exists() or self.folder.is_relative_to(own):
            return []
        if any(each.contains(name) for each in self.shipments):
            return []
        if there.is_dir() and own.is_dir():
            return [
                link for each in os.listdir(own) for link in self._link_local_data(f"{name}/{each}")
            ]
        if there.exists():
            return []
        there.parent.mkdir(parents=True, exist_ok=True)
        remedy = f"copy it to {there}"  # Windows allows links only in its developer mode
        with InputError.about(f"cannot link {name} into the script's folder", remedy=remedy):
            there.symlink_to(own, own.is_dir())
        return [name]
