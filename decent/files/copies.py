"""Copy the files that a run uses all the time, so that its folder may be remote or full.

The files by which a run's processes talk are replaced while others poll them. A mounted bucket
then makes them unreadable, and a full disk refuses them. So they are in a *live folder* in memory
(see `RunFolder`), and a thread copies each change to the run folder.

A bucket uploads a log only when it has been closed for a while. So each checkpoint brings a copy
of it up to date, which replaces the log if that was lost with its machine.
"""

import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from decent import environ
from decent.files.digests import digest_path
from decent.files.run_folder import RunFolder, WorkerFolder, live_variable
from decent.files.writing import warn_on_os_error, write_atomic, write_secret
from decent.system.files import folder_in_memory

PREFIX = "decent-live-"
COPY_S = 0.3
Contents = dict[Path, bytes]


@contextmanager
def live_folder(run: Path) -> Iterator[None]:
    """Give a run a live folder during the block, unless it has one. Children inherit it."""
    with ExitStack() as stack:
        if live_variable(run) not in os.environ:
            live = Path(tempfile.mkdtemp(prefix=PREFIX, dir=folder_in_memory()))
            stack.callback(shutil.rmtree, live, ignore_errors=True)
            ended = threading.Event()
            copier = threading.Thread(target=_follow, args=(run, live, _fill(live, run), ended))
            copier.start()
            stack.callback(copier.join)
            stack.callback(ended.set)
            stack.enter_context(environ.temporarily({live_variable(run): str(live)}))
        yield


def _fill(live: Path, run: Path) -> Contents:
    copied: Contents = {}
    _update(live, copied, _read(run))
    write_atomic(live / "filled", b"")
    return copied


def _follow(run: Path, live: Path, copied: Contents, ended: threading.Event) -> None:
    is_last = False
    while not is_last:
        is_last = ended.wait(COPY_S)
        with warn_on_os_error(f"update {run}"):
            contents = _read(live)
            if (live / "filled").exists():
                _update(run, copied, contents)
            else:  # systemd empties /dev/shm when its user logs out
                copied = _fill(live, run)


def _read(folder: Path) -> Contents:
    contents = {}
    for path in filter(os.path.isfile, RunFolder(folder, folder).live_files()):
        for each in (path, digest_path(path)):
            with suppress(FileNotFoundError):
                contents[each.relative_to(folder)] = each.read_bytes()
    return contents


def _update(folder: Path, copied: Contents, contents: Contents) -> None:
    """Change a `folder` that has the `copied` files, so that it has these `contents`."""
    changed = [name for name in contents if contents[name] != copied.get(name)]
    for name in (copied.keys() - contents.keys()) | {*map(digest_path, changed)}:
        (folder / name).unlink(missing_ok=True)
        copied.pop(name, None)
    for name, data in contents.items():
        if data != copied.get(name):
            write = write_secret if name.name == RunFolder(folder).relays.name else write_atomic
            with suppress(FileNotFoundError):  # the launcher has deleted the incomplete file
                write(folder / name, data)
                copied[name] = data


def save_logs(worker: WorkerFolder, *logs: Path) -> None:
    """Bring the copies of these `logs` up to date."""
    for log in filter(Path.exists, logs):
        with warn_on_os_error(f"copy {log}"):
            worker.saved_logs.mkdir(exist_ok=True)
            copy_log(log, worker.saved_logs / log.name)


def restore_logs(run: Path) -> None:
    """Put back the logs that are missing, or are older than their copies and lack lines."""
    for worker in RunFolder(run).existing_workers():
        for copy in worker.saved_logs.glob("*.*"):  # `script_logs` has a folder there
            log = worker.path / copy.name
            is_newer = log.exists() and log.stat().st_mtime > copy.stat().st_mtime
            if not (is_newer or _continues(log, copy)):
                copy_log(copy, log)


def copy_log(source: Path, target: Path) -> None:
    """Let `target` have the rows of `source`, by appending if that is enough."""
    if any(each.is_symlink() for each in (source, source.parent, target, target.parent)):
        return  # the folder may come from anyone, and a link may lead to any file
    with source.open("rb") as old, target.open("ab" if _continues(source, target) else "wb") as new:
        old.seek(new.tell())
        shutil.copyfileobj(old, new)


def _continues(longer: Path, shorter: Path) -> bool:
    """Return whether `longer` has the last lines of `shorter`, at the same place."""
    with suppress(FileNotFoundError), longer.open("rb") as first, shorter.open("rb") as second:
        first.seek(second.seek(max(0, second.seek(0, os.SEEK_END) - 4096)))
        tail = second.read()
        return first.read(len(tail)) == tail
    return False
