"""Keep the script of a trial away from the user's files: in a simulation, or for `--compare`.

Where the system can redirect all writes (`system.confine`), the worker is *protected*. Otherwise it
works in a copy of its folder, and the file functions that decent knows are redirected (see
`hidden`). Other writes outside the copy then fail, if the system can enforce at least that.
What the worker has written ends up in its hidden folder.
"""

import os
import shutil
import stat
import tempfile
from collections.abc import Collection
from contextlib import suppress
from multiprocessing import current_process
from pathlib import Path

from decent.files.hidden import CACHE_VARIABLE, files_below, path_below
from decent.files.run_folder import RunFolder, WorkerFolder
from decent.system.confine import forbid_writes, redirect_writes

MOST_BYTES = 2**28
"""The copy of a folder has at most this size, because each worker makes one before it starts."""
FILE_BYTES = 2**14
"""Each file counts as so much larger, since it takes time to create."""
CACHES = "~/.cache/huggingface", "~/.cache/torch", "~/.triton"
"""Libraries fail if they cannot write to these, or to those that `CACHE_VARIABLE` finds."""
CONFINED = (
    "the script runs in a copy of {folders}. Commands and compiled libraries can write only there, "
    "and to the caches of torch and Hugging Face"
)
UNCONFINED = (
    "the script runs in a copy of {folders}. This system cannot keep commands and compiled "
    "libraries from changing your files outside it"
)
LEFT_OUT = ". The copy only has links to {names}"


def isolate(run: Path, me: int, workers: int, script: str | None) -> str:
    """Isolate this process, which has no threads yet, as worker `me` of so many `workers`.

    Return what the user has to know before the script starts; nothing if the worker is protected.
    """
    files = RunFolder(run)
    worker = files.worker(me)
    worker.protected.unlink(missing_ok=True)
    with suppress(OSError):
        redirect_writes(worker.hidden, worker.overlay_work, kept=[run, files.live])
        worker.protected.touch()
        return ""
    _remove_copy(worker)  # of an earlier process
    current = Path.cwd()
    folders = {current, Path(script).resolve().parent if script else current}
    folders = {each for each in folders if folders.isdisjoint(each.parents)}
    temporary = Path(tempfile.mkdtemp(prefix="decent-trial-")).resolve()
    root = temporary / "copy"
    room = min(MOST_BYTES, shutil.disk_usage(temporary).free // (2 * workers))
    left_out = _copy_folders(folders, root, room, skipped=[run.resolve(), temporary])
    names = ", ".join(os.path.relpath(each) for each in sorted(left_out))
    worker.live.mkdir(parents=True, exist_ok=True)
    worker.copy_place.write_bytes(os.fsencode(root))
    os.makedirs(path_below(root, current), exist_ok=True)
    os.chdir(path_below(root, current))
    text = CONFINED if _confine(temporary, [run, files.live]) else UNCONFINED
    text = text.format(folders=" and ".join(map(str, sorted(folders))))
    return text + LEFT_OUT.format(names=names) if names else text


def _confine(temporary: Path, kept: list[Path]) -> bool:
    """Forbid writes outside these folders and the caches. Return whether the system can."""
    caches = [*CACHES, *(path for name, path in os.environ.items() if CACHE_VARIABLE.search(name))]
    try:
        forbid_writes([temporary, *kept, *(Path(each).expanduser() for each in caches if each)])
    except OSError:
        return False
    os.environ["TMPDIR"] = tempfile.tempdir = str(temporary)
    current_process()._config.pop("tempdir", None)  # type: ignore[attr-defined]  # the launcher's
    return True


def script_to_run(worker: WorkerFolder, script: str) -> str:
    """Return the script's file in the worker's copy, if it has one."""
    if not (os.path.isabs(script) and worker.copy_place.exists()):
        return script
    return path_below(os.fsdecode(worker.copy_place.read_bytes()), Path(script).resolve())


def _copy_folders(folders: set[Path], root: Path, room: int, skipped: list[Path]) -> list[Path]:
    """Copy the entries of `folders` below `root`, the smallest first. Return those without room.

    These get links, as does all around the folders, so that relative paths lead where they did.
    """
    entries = [entry for each in folders for entry in each.iterdir()]
    sizes = {each: _size(each, room, skipped) for each in entries}
    left_out = []
    for entry in sorted(entries, key=sizes.__getitem__):
        target = Path(path_below(root, entry))
        target.parent.mkdir(parents=True, exist_ok=True)
        if sizes[entry] <= room:
            room -= sizes[entry]
            with suppress(OSError):  # the script could not read that either
                entry.copy(target, preserve_metadata=True)
        elif entry.resolve() not in skipped:
            left_out.append(entry)
            try:
                target.symlink_to(entry, entry.is_dir())
            except OSError:  # on Windows, links need a privilege
                entry.copy(target, preserve_metadata=True)
    for parent in {parent for each in folders for parent in each.parents}:
        with suppress(OSError):
            for entry in parent.iterdir():
                with suppress(FileExistsError):
                    if not any(each.is_relative_to(entry) for each in folders):
                        os.symlink(entry, path_below(root, entry), entry.is_dir())
    return left_out


def _size(entry: Path, most: int, skipped: Collection[Path]) -> int:
    """Return what a copy of `entry` costs; more than `most` if it has a `skipped` folder."""
    total = 0
    left = [entry]
    while left and total <= most:
        path = left.pop()
        total += FILE_BYTES
        with suppress(OSError):
            status = path.stat()
            total += status.st_size
            if stat.S_ISDIR(status.st_mode) and path.resolve() not in skipped:
                left += path.iterdir()
            elif not stat.S_ISREG(status.st_mode):
                return most + 1
    return total


def gather_files(worker: WorkerFolder) -> None:
    """Leave only what a worker has written in its hidden folder, after it has ended."""
    shutil.rmtree(worker.overlay_work, ignore_errors=True)
    if worker.copy_place.exists():
        root = Path(os.fsdecode(worker.copy_place.read_bytes()))
        copied_ns = worker.copy_place.stat().st_mtime_ns
        written = [
            (file, real)
            for file, real in files_below(root)
            if not file.is_symlink()
            and max(file.stat().st_mtime_ns, file.stat().st_ctime_ns) > copied_ns
        ]
        written += files_below(Path(path_below(worker.hidden, root)))
        for file, real in dict(written).items():
            target = Path(path_below(worker.hidden, real))
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, target)
        _remove_copy(worker)
    for folder, _, names in worker.hidden.walk(top_down=False):
        with suppress(OSError):
            for name in names:  # an overlay marks deleted files with devices
                if not (folder / name).is_symlink() and not (folder / name).is_file():
                    (folder / name).unlink()
            folder.rmdir()  # if it is empty


def _remove_copy(worker: WorkerFolder) -> None:
    with suppress(FileNotFoundError):
        root = Path(os.fsdecode(worker.copy_place.read_bytes()))
        shutil.rmtree(root.parent, ignore_errors=True)
        shutil.rmtree(path_below(worker.hidden, root.parent), ignore_errors=True)
        worker.copy_place.unlink()
