"""Let Linux keep a process and its descendants from changing any file.

With `redirect_writes`, it gets a mount namespace in which all is read-only. Overlays cover the
folders, so that it can still write: its changes go to a folder of its own, below their absolute
paths. A user who is not root needs a user namespace for that, which some systems forbid.

`forbid_writes` uses Landlock, which needs no privilege. It can only make a write fail.
"""

import ctypes
import errno
import os
import shutil
import struct
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from functools import wraps
from pathlib import Path
from tempfile import gettempdir
from typing import Any

from decent.system import FAST_PATHS

SHARED = Path("/dev/shm"), Path("/proc")
"""These stay writable, because processes talk through them."""
UNCOVERED = {Path("/dev"), Path("/proc"), Path("/sys"), Path("/run")}
"""Devices and sockets do not work through an overlay."""
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000
AT_FDCWD, AT_RECURSIVE = -100, 0x8000
MOUNT_SETATTR = 442
LANDLOCK_CREATE_RULESET, LANDLOCK_ADD_RULE, LANDLOCK_RESTRICT_SELF = 444, 445, 446
"""The numbers of these system calls, which the C library lacks."""
LANDLOCK_RULE_PATH_BENEATH = 1
LANDLOCK_CHANGES = 0b111_1111_1111_0010
"""The rights to write, remove, create, move and truncate. Linux knows the last since 6.2."""
PR_SET_NO_NEW_PRIVS = 38


def forbid_writes(allowed: Collection[Path]) -> None:
    """Let all writes of this thread and its descendants fail, except in the folders `allowed`.

    Raises OSError if the system cannot do that.
    """
    if not FAST_PATHS:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    handled = struct.pack("=Q", LANDLOCK_CHANGES)
    with ExitStack() as stack:
        rules = _call("syscall", LANDLOCK_CREATE_RULESET, handled, ctypes.c_size_t(len(handled)), 0)
        stack.callback(os.close, rules)
        for folder in filter(Path.is_dir, (Path("/dev"), *SHARED, *allowed)):
            descriptor = os.open(folder, os.O_PATH)
            stack.callback(os.close, descriptor)
            rule = struct.pack("=Qi", LANDLOCK_CHANGES, descriptor)
            _call("syscall", LANDLOCK_ADD_RULE, rules, LANDLOCK_RULE_PATH_BENEATH, rule, 0)
        _call("prctl", PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _call("syscall", LANDLOCK_RESTRICT_SELF, rules, 0)


def redirect_writes(changes: Path, work: Path, kept: Collection[Path]) -> None:
    """Send all writes to the folder `changes`, except for those to the folders `kept`.

    The kernel needs the folder `work`, on the same file system. Call this before any thread is
    started. Raises OSError, and changes nothing, if the system does not allow it.
    """
    if not FAST_PATHS:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    child = os.fork()  # it tries first, because a process cannot leave a user namespace
    if not child:
        code = errno.EINVAL
        try:
            _cover_all(changes, work, kept)
            code = 0
        except OSError as error:
            code = error.errno or code
        finally:
            os._exit(code)
    if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        raise OSError(code, os.strerror(code))
    _cover_all(changes, work, kept)
    os.rename = _moving_between_mounts(os.rename)
    os.replace = _moving_between_mounts(os.replace)


def _cover_all(changes: Path, work: Path, kept: Collection[Path]) -> None:
    import psutil

    current = Path.cwd()
    _enter_namespace()
    mounts = {Path(each.mountpoint) for each in psutil.disk_partitions(all=True)}
    above_mounts = {parent for each in mounts for parent in each.parents}
    writable = [each.resolve() for each in (*SHARED, *kept) if each.exists()]
    # Through an overlay, the loader would take a library for another, and load it a second time.
    mapped = (Path(each.path) for each in psutil.Process().memory_maps())
    libraries = [each for each in mapped if ".so" in each.suffixes and each.is_file()]
    with ExitStack() as stack:

        def held(path: Path) -> str:
            """Return a name that leads to `path` as it is now, whatever is mounted over it."""
            descriptor = os.open(path, os.O_PATH)
            stack.callback(os.close, descriptor)
            return f"/proc/self/fd/{descriptor}"

        # In a user namespace, an overlay cannot copy the folders of root that lie above these.
        for folder in current, Path.home().resolve(), Path(gettempdir()).resolve():
            (changes / folder.relative_to("/")).mkdir(parents=True, exist_ok=True)
        work.mkdir(exist_ok=True)
        os.setxattr(work, "user.decent", b"")  # which an overlay needs in order to delete folders
        own_changes, own_work = Path(held(changes)), Path(held(work))
        originals = {each: held(each) for each in (*writable, *libraries)}
        for number, folder in enumerate([*_without_mounts(Path("/"), above_mounts)]):
            try:
                _cover(folder, own_changes / folder.relative_to("/"), own_work / str(number))
                writable.append(folder)
            except OSError:  # then it stays read-only
                if current.is_relative_to(folder):
                    raise
        if not any(map(current.is_relative_to, {*writable} - originals.keys())):
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))
        for path, original in originals.items():
            _mount(original, path, "", MS_BIND | MS_REC)
    _set_read_only(Path("/"), True)
    for folder in writable:
        _set_read_only(folder, False)
    os.chdir(current)


def _enter_namespace() -> None:
    user, group = os.geteuid(), os.getegid()
    try:
        os.unshare(os.CLONE_NEWNS)
    except PermissionError:
        owner = os.stat(".")
        if (owner.st_uid, owner.st_gid) != (user, group):  # the overlay could copy no file there
            raise
        os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNS)
        Path("/proc/self/setgroups").write_text("deny", "ascii")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1", "ascii")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1", "ascii")
    _mount("none", Path("/"), "", MS_REC | MS_PRIVATE)


def _without_mounts(folder: Path, above_mounts: set[Path]) -> Iterator[Path]:
    """Yield the largest folders that have no mount inside. An overlay would hide those."""
    if folder in UNCOVERED:
        return
    with suppress(OSError):
        if folder in above_mounts:
            for each in folder.iterdir():
                if each.info.is_dir(follow_symlinks=False):
                    yield from _without_mounts(each, above_mounts)
        elif not os.statvfs(folder).f_flag & os.ST_RDONLY:
            yield folder


def _cover(folder: Path, changes: Path, work: Path) -> None:
    options = ["userxattr", "index=off"]
    with ExitStack() as stack:
        for name, path in ("lowerdir", folder), ("upperdir", changes), ("workdir", work):
            path.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_PATH)  # since a name may have commas
            stack.callback(os.close, descriptor)
            options.append(f"{name}=/proc/self/fd/{descriptor}")
        _mount("overlay", folder, "overlay", 0, ",".join(options))
    (work / "work").chmod(0o700)  # or the user could not delete it


def _mount(source: str, target: Path, kind: str, flags: int, options: str = "") -> None:
    texts = map(os.fsencode, (source, str(target), kind))
    _call("mount", *texts, ctypes.c_ulong(flags), options.encode())


def _set_read_only(mount: Path, is_read_only: bool) -> None:
    """Make a mount and all below it read-only, or that mount alone writable."""
    change = (ctypes.c_uint64 * 4)(is_read_only, not is_read_only)  # bits to set, and to clear
    flags = AT_RECURSIVE if is_read_only else 0
    size = ctypes.c_size_t(ctypes.sizeof(change))
    _call("syscall", MOUNT_SETATTR, AT_FDCWD, os.fsencode(mount), flags, change, size)


def _call(function: str, *arguments: Any) -> int:
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def _moving_between_mounts(rename: Any) -> Any:
    """Let `rename` copy where only the overlays prevent it: between them, and for old folders."""

    @wraps(rename)
    def move(src: Any, dst: Any, **options: Any) -> None:
        try:
            rename(src, dst, **options)
        except OSError as error:
            if error.errno != errno.EXDEV or any(options.values()):
                raise
            draft = f"{os.fsdecode(dst)}.{os.urandom(4).hex()}"
            source = Path(os.fsdecode(src))
            source.copy(draft, follow_symlinks=False, preserve_metadata=True)
            rename(draft, dst)
            if source.is_dir(follow_symlinks=False):
                shutil.rmtree(source)
            else:
                source.unlink()

    move.__module__ = "os"  # so that pickle finds it
    return move
