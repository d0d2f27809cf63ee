"""Finds and reads this machine's folders of runs that were started or joined by invitation.

A repeated command finds its folder here, so that it never starts a second run.
"""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from decent.config import Config
from decent.errors import InputError
from decent.files.machines import MembershipRecord, read_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.resume import config_changes, read_unfinished_run, with_stored_defaults
from decent.system.files import belongs_to_user
from decent.transport.keyring import Keyring

PATTERNS = "runs/*/", "*/", ""
"""where run folders are looked for"""
WHAT_TRAINS = "script.file ", "script.module ", "script.command ", "task.name "


def invited_folders(also: Path | None = None) -> list[Path]:
    """Return the user's run folders that contain an invitation, newest first.

    They are searched for below the current folder, and at the path `also`.
    """
    name = RunFolder(Path()).invitation.name
    found = [file.parent for pattern in PATTERNS for file in Path().glob(pattern + name)]
    if also is not None and RunFolder(also).invitation.is_file():
        found = [also, *(each for each in found if not each.samefile(also))]
    own = [each for each in found if belongs_to_user(each)]
    return sorted(own, key=lambda each: each.stat().st_mtime, reverse=True)


def read_invitation_code(folder: Path) -> InvitationCode | None:
    """Return the invitation code stored in a run folder; None if it is missing or invalid."""
    with suppress(OSError, ValueError, InputError):
        return InvitationCode.parse(RunFolder(folder).invitation.read_text("utf-8"))
    return None


def read_keyring(folder: Path | None, code: InvitationCode) -> Keyring:
    """Return the keyring in `folder` or else a new one, with the key of `code` if that is newer."""
    keys = Keyring()
    if (
        folder is not None
        and (stored := read_invitation_code(folder))
        and stored.token == code.token
    ):
        with suppress(OSError, InputError):
            keys = read_json(RunFolder(folder).keyring, Keyring)
    return replace(keys, key=max(keys.key, code.key), newest=0)


def own_machine(folder: Path) -> MembershipRecord | None:
    """Return this machine's membership record from a run folder, or None."""
    return next((each for each in read_machines(folder) if each.here), None)


def is_inviter(folder: Path) -> bool:
    """Return whether this machine started the run in `folder`, as opposed to joining it."""
    own = own_machine(folder)
    return RunFolder(folder).worker(0).log.exists() if own is None else 0 in own.workers


def joined_run_folders(run: str, also: Path | None = None) -> list[Path]:
    """Return the folders in which this machine joined the `run`, the furthest trained first."""
    steps = {}
    for folder in invited_folders(also):
        code = read_invitation_code(folder)
        own = own_machine(folder)
        if code is not None and code.run == run and not is_inviter(folder):
            steps[folder] = own.step if own else 0
    return sorted(steps, key=lambda folder: -steps[folder])


def latest_joined_run(also: Path | None = None) -> InvitationCode | None:
    """Return the invitation code of the run last joined here; None if that run has ended."""
    folder = next((each for each in invited_folders(also) if not is_inviter(each)), None)
    return None if folder is None or _has_run_ended(folder) else read_invitation_code(folder)


def _has_run_ended(folder: Path) -> bool:
    return any(each.state == "done" for each in read_machines(folder))


def unfinished_runs(config: Config) -> Iterator[tuple[Path, list[str]]]:
    """Yield (folder, changed settings) for each unfinished run of the same script or task.

    Only runs that this machine started with an invitation count.
    """
    for folder in invited_folders():
        with suppress(OSError, InputError):
            if not is_inviter(folder) or _has_run_ended(folder):
                continue
            read_unfinished_run(folder)  # also raises if it was interrupted before it began
            changes = config_changes(folder, with_stored_defaults(folder, config))
            if not any(each.startswith(WHAT_TRAINS) for each in changes):
                yield folder, changes


def latest_run_of_invitation(code: InvitationCode, also: Path | None = None) -> InvitationCode:
    """Return `code`, updated to the newest run that a local folder has for this invitation.

    An invitation stays valid when a new run replaces the old one (see `successors`).
    """
    for known in filter(None, map(read_invitation_code, invited_folders(also))):
        if (known.original_run_name, known.token) == (code.original_run_name, code.token):
            return replace(code, name=known.name)
    return code


def read_offer(folder: Path) -> OfferedRun:
    """Read the run's stored source files and requirements. Raises OSError and DamagedFile."""
    offer: OfferedRun = read_json(RunFolder(folder).offer, OfferedRun)
    return offer


def read_launch_settings(folder: Path, own: MembershipRecord) -> LaunchSettings:
    """Read the settings that this machine ran with. Raises OSError and DamagedFile."""
    terms: LaunchSettings = read_json(
        RunFolder(folder).worker(min(own.workers, default=0)).terms, LaunchSettings
    )
    return terms


def copy_checkpoints(earlier: Path, out: Path) -> None:
    """Copy the workers' checkpoints and the run's metadata from an `earlier` folder to `out`."""
    source = RunFolder(earlier)
    if source.workers.is_dir():
        logs = shutil.ignore_patterns(source.worker(0).log.name)  # they would be shown again
        shutil.copytree(source.workers, RunFolder(out).workers, ignore=logs, dirs_exist_ok=True)
    for file in (source.machines, source.identity, source.secret):
        if file.is_file():
            shutil.copy(file, out)
