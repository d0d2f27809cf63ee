"""Keep the script of a trial away from the user's files: in a simulation, or for `--compare`.

Where the system can enforce that (`system.overlay`), the worker is *protected*. Otherwise it works
in a copy of its folder, and the file functions that decent knows are redirected (see `hidden`).
Either way, what it has written ends up in its hidden folder.
"""

import os
import shutil
import stat
import tempfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from decent.files.hidden import files_below, path_below
from decent.files.run_folder import RunFolder, WorkerFolder
from decent.files.worker_log import say
from decent.system.overlay import redirect_writes

MOST_BYTES = 2**28
"""The copy of a folder has at most this size, because each worker makes one before it starts."""
FILE_BYTES = 2**14
"""Each file counts as so much larger, since it takes time to create."""
IN_COPY = (
    "this system cannot keep a trial from writing to your files, so the script runs in a copy of "
    "{folders}. Commands and compiled libraries can still change files outside it{left_out}"
)


def isolate(run: Path, me: int, workers: int, script: str | None) -> None:
    """Isolate this process, which has no threads yet, as worker `me` of so many `workers`."""
    files = RunFolder(run)
    worker = files.worker(me)
    worker.protected.unlink(missing_ok=True)
    try:
        redirect_writes(worker.hidden, worker.overlay_work, kept=[run, files.live])
    except OSError:
        _enter_copy(run, worker, workers, script)
    else:
        worker.protected.touch()


def script_to_run(worker: WorkerFolder, script: str) -> str:
    """Return the script's file in the worker's copy, if it has one."""
    if not (os.path.isabs(script) and worker.copy_place.exists()):
        return script
    return path_below(os.fsdecode(worker.copy_place.read_bytes()), Path(script).resolve())


def _enter_copy(run: Path, worker: WorkerFolder, workers: int, script: str | None) -> None:
    _remove_copy(worker)  # of an earlier process
    current = Path.cwd()
    folders = {current, Path(script).resolve().parent if script else current}
    folders = {each for each in folders if folders.isdisjoint(each.parents)}
    root = Path(tempfile.mkdtemp(prefix="decent-trial-"))
    room = min(MOST_BYTES, shutil.disk_usage(root).free // (2 * workers))
    left_out = _copy_folders(folders, root, room, skipped=[run.resolve(), root.resolve()])
    worker.live.mkdir(parents=True, exist_ok=True)
    worker.copy_place.write_bytes(os.fsencode(root))
    names = ", ".join(os.path.relpath(each) for each in sorted(left_out))
    tail = f", and in what it only links to: {names}" if names else ""
    say(IN_COPY.format(folders=" and ".join(map(str, sorted(folders))), left_out=tail))
    os.makedirs(path_below(root, current), exist_ok=True)
    os.chdir(path_below(root, current))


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
        for place in root, root.resolve():
            written += files_below(Path(path_below(worker.hidden, place)))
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
        shutil.rmtree(os.fsdecode(worker.copy_place.read_bytes()), ignore_errors=True)
        worker.copy_place.unlink()
