"""Keep two workers of one machine from writing the same file.

A plain script does not ask whether it is the main process. So the other workers translate each path
where it leaves Python, for the system, a compiled library or a command: they write to a *hidden*
folder of their own, and read from there first (`decent.files.hidden`). The main process does that
too while it fast-forwards. Of the files that it has written then, it gets those back that it asks
for later, unless they are logs or exist already.

A compiled library that is not listed here writes to the real path. For its sake, a worker that
makes a folder waits until the main process has made the real one.
"""

import inspect
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from contextvars import ContextVar
from functools import partial, reduce, wraps
from pathlib import Path
from tempfile import gettempdir
from types import ModuleType
from typing import Any
from urllib.parse import urlsplit
from urllib.request import url2pathname

from decent.files.hidden import HiddenFiles, files_below, reveal
from decent.runtime.shared.imports import after_import
from decent.system import WINDOWS
from decent.system.shell import quote

FUNCTIONS = {
    "builtins": "open(file):open",
    "io": "open(file):open",
    "os": """open(path):open_descriptor mkdir(path):make_folder system(command):run
        stat(path):read lstat(path):read access(path):read readlink(path):read chdir(path):read
        listxattr(path):read getxattr(path):read listdir(path):list scandir(path):scan
        chmod(path):change utime(path):touch setxattr(path):change
        remove(path):remove unlink(path):remove rmdir(path):remove
        rename(src):rename replace(src):rename link(src):link symlink(src,dst):write""",
    "shutil": "rmtree(path):remove",
    "subprocess": "Popen.__init__(self,args):start",
    # These have kept the functions above under private names.
    "tarfile": "bltn_open(file):open",
    "bz2": "_builtin_open(file):open",
    "sqlite3": "connect(database):connect dbapi2.connect(database):connect",
    "torch": """save(obj,f):write load(f):read
        ScriptModule.save(self,filename):write jit.load(f):read""",
    **dict.fromkeys(
        ("safetensors", "safetensors.torch", "safetensors.numpy"),
        "serialize_file(tensor_dict,filename):write safe_open(filename):read",
    ),
    "tokenizers": """Tokenizer.save(self,path):write Tokenizer.from_file(path):read
        models.Model.save(self,folder):fill""",
    "pyarrow": "memory_map(path):open",
    "pyarrow.parquet": """ParquetWriter.__init__(self,where):write read_table(source):read_folder
        ParquetFile.__init__(self,source):read""",
    "pyarrow.feather": "write_feather(df,dest):write read_table(source):read",
    "pyarrow.dataset": "write_dataset(data,base_dir):fill",
    "h5py": "File.__init__(self,name):open",
    "cv2": "imwrite(filename):write imread(filename):read",
}
"""module → its functions, as `name(parameters up to the path):method of OwnFiles`"""
if WINDOWS:  # where these bypass the module os
    FUNCTIONS["glob"] = "_StringGlobber.lexists(path):read"
    FUNCTIONS["ntpath"] = "exists(path):read lexists(path):read isfile(path):read isdir(s):read"
    FUNCTIONS["_winapi"] = "CopyFile2(existing_file_name):link"

ELSEWHERE = ("dir_fd", "opener", "filesystem")
"""ends of the names of options that give a path another meaning"""
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT
PRIVATE_FILE, PRIVATE_FOLDER = 0o600, 0o700
"""the modes with which the module tempfile creates them"""
SHELL_WORD = re.compile(r"""(?:"[^"]*"|'[^']*'|[^\s;&|<>()"'])+""")
LARGE_DATABASE = 2**26
"""bytes from which a database is taken for a data set, and not copied until it is written to"""
SQL_WRITES = 9, 18, 23
"""SQLite's codes of DELETE, INSERT and UPDATE"""
PATIENCE_S = 10.0
"""to wait for a folder of the main process. It halves whenever it runs out."""
POLL_S = 0.01
CLOCK_TICK_NS = 5_000_000
"""by which the time of a file may be early"""

Call = Callable[..., Any]
_is_translated = ContextVar("is_translated", default=False)  # within a replaced function


@contextmanager
def untranslated() -> Iterator[None]:
    """Let the block see and write the real files."""
    token = _is_translated.set(True)
    try:
        yield
    finally:
        _is_translated.reset(token)


def _is_named_after_rank(me: int, real: Path) -> bool:
    has_number = re.search(rf"(?<![\dv.=]){me}(?!\d)", real.name) and real.parent.exists()
    has_folder = re.search(rf"(rank|worker)\D?{me}(?!\d)", str(real.parent))
    return bool(has_number or has_folder) and not real.exists()


class OwnFiles:
    """Redirects the files that this process writes to a private folder, once `begin` was called.

    `wait` is called before the script writes, or learns that a file of its project is missing.
    `is_main_behind` returns whether the main process may have yet to reach this line of the script.
    """

    _overlay: HiddenFiles

    def __init__(
        self, wait: Callable[[], None], is_main_behind: Callable[[], bool] = lambda: False
    ) -> None:
        self.on_large_write: Callable[[], None] | None = None
        """is called before a write to a large database. Without it, those are copied too"""
        self._wait = wait
        self._is_main_behind = is_main_behind
        self._patience_s = PATIENCE_S
        self._is_main = False
        self._is_on = False
        self._real_texts: set[str] | None = None  # those written so far, if texts are not hidden
        self._real_folders: set[str] = set()  # that the main process has made in repeated steps
        self._logs: set[str] = set()  # hidden files to which it has appended
        self._missing: dict[str, Path] = {}  # real path → the hidden file that could be there
        self._revealed: dict[Path, int] = {}  # those that are there now, and their times

    @property
    def is_hiding(self) -> bool:
        """Whether the writes of this process are redirected now."""
        return self._is_on

    def begin(self, run: Path, hidden: Path, is_main: bool) -> None:
        """Start redirecting writes to the folder `hidden`; in the main process, only on request."""
        self._overlay = HiddenFiles(hidden, run, self._wait)
        self._is_main = is_main
        gettempdir()  # which tries to write there, once
        after_import(FUNCTIONS, self._replace_functions)
        self._is_on = not is_main

    def hide_writes(self, is_hidden: bool, only_binary: bool = False) -> None:
        """Redirect the main process's file writes while it fast-forwards."""
        if self._is_main:
            self._is_on = is_hidden
            self._real_texts = set() if only_binary else None
            if not is_hidden:
                self._real_folders.clear()  # they get real files now

    def keep_missing(self) -> None:
        """Delete hidden logs and duplicates. Keep the other hidden files, for later reads."""
        if not self._is_main:
            return
        self._missing = {}
        missing = {}
        for own, real in files_below(Path(self._overlay.root)):
            if str(own) in self._logs or os.path.lexists(real):
                own.unlink()
            else:
                missing[str(real)] = own
        self._overlay.forget_removed()
        self._missing = missing

    def _reveal_missing(self, path: Any) -> None:
        if isinstance(path, str | os.PathLike):
            real = os.path.abspath(path)
            own = self._missing.pop(real, None)
            if own is not None and own.exists() and not os.path.lexists(real):
                os.makedirs(os.path.dirname(real), exist_ok=True)
                shutil.move(own, real)
                self._revealed[Path(real)] = os.stat(real).st_mtime_ns

    def reveal_since(self, time_ns: int) -> None:
        """Stop hiding, and put in place the files that the script wrote after its last step."""
        if self._is_main:
            self._is_on = False
            root = Path(self._overlay.root)
            for own, real in files_below(root):
                if str(own) not in self._logs and own.stat().st_mtime_ns > time_ns - CLOCK_TICK_NS:
                    real.parent.mkdir(parents=True, exist_ok=True)
                    shutil.move(own, real)
            self.keep_missing()

    def unchanged_since_fast_forward(self) -> list[Path]:
        """Put the missing files without a number in place. Return all that still date from then."""
        for real in [*self._missing]:
            if not re.search(r"\d", os.path.relpath(real)):
                self._reveal_missing(real)
        times = self._revealed.items()
        return [each for each, ns in times if each.exists() and each.stat().st_mtime_ns == ns]

    def end(self, me: int | None) -> None:
        """Stop redirecting. The supervisor deletes the redirected files.

        If the script knows its rank `me`, files with that number in their name move to the path
        that it asked for, unless that exists.
        """
        has_own_files = self._is_on and not self._is_main
        self._is_on = False
        self._is_main = False
        if me is not None and has_own_files:
            reveal(Path(self._overlay.root), partial(_is_named_after_rank, me))

    def _replace_functions(self, module: ModuleType) -> None:
        for row in FUNCTIONS[module.__name__].split():
            dotted, *parameters, method = re.findall(r"[\w.]+", row)
            *owners, name = dotted.split(".")
            handle = getattr(self, f"_{method}")
            with suppress(AttributeError, TypeError):  # on this system, or in this version
                self._replace(reduce(getattr, owners, module), name, parameters, handle)

    def _replace(self, owner: Any, name: str, parameters: list[str], handle: Call) -> None:
        """Let `handle` get a function's calls: the function, the path, and further arguments."""
        original = getattr(owner, name)
        position = len(parameters) - 1

        @wraps(original, updated=())
        def replaced(*arguments: Any, **options: Any) -> Any:
            if self._missing and not (self._is_on or _is_translated.get()):
                given = arguments[position:] or [options.get(parameters[-1])]
                self._reveal_missing(given[0])
            if not self._is_on or _is_translated.get():
                return original(*arguments, **options)
            for each in parameters[len(arguments) :]:
                if each not in options:
                    return original(*arguments, **options)
                arguments = (*arguments, options.pop(each))
            if any(v is not None for k, v in options.items() if k.endswith(ELSEWHERE)):
                return original(*arguments, **options)
            rest = [*arguments[position:]]
            if name not in ("listdir", "scandir", "readlink"):  # which answer bytes with bytes
                rest = [os.fsdecode(each) if isinstance(each, bytes) else each for each in rest]
            with untranslated():
                return handle(partial(original, *arguments[:position]), *rest, **options)

        is_static = inspect.isclass(owner) and parameters[0] != "self"
        setattr(owner, name, staticmethod(replaced) if is_static else replaced)
        if inspect.ismodule(owner):  # so that pickle finds it
            replaced.__module__ = owner.__name__
        for able in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in able:
                able.add(replaced)

    # files

    def _read(self, call: Call, path: Any, *more: Any, **options: Any) -> Any:
        return call(self._overlay.for_reading(path), *more, **options)

    def _write(self, call: Call, path: Any, *more: Any, **options: Any) -> Any:
        return call(self._overlay.for_writing(path), *more, **options)

    def _open(self, call: Call, path: Any, mode: str = "r", *more: Any, **options: Any) -> Any:
        if {*"wax+"}.isdisjoint(mode or "r"):
            return self._read(call, path, mode, *more, **options)
        if self._real_texts is not None and "b" not in mode and isinstance(path, str | os.PathLike):
            self._real_texts.add(os.path.abspath(path))
            return call(path, mode, *more, **options)
        keeps = "r" in mode or ("a" in mode and not self._overlay.is_new(path))
        own = self._overlay.for_writing(path, keeps)
        if "a" in mode and self._is_main and own is not path:
            self._logs.add(own)
        return call(own, mode, *more, **options)

    def _open_descriptor(
        self, call: Call, path: Any, flags: int, mode: int = 0o777, **options: Any
    ) -> Any:
        if not flags & WRITING or os.path.isdir(path):
            return self._read(call, path, flags, mode, **options)
        is_temporary = bool(flags & os.O_EXCL) and mode == PRIVATE_FILE
        is_made = flags & os.O_CREAT and self._overlay.is_new(path)
        keeps = not (is_made or flags & (os.O_TRUNC | os.O_EXCL))
        path = self._overlay.for_writing(path, keeps, is_temporary)
        return call(path, flags, mode, **options)

    def _connect(self, call: Call, path: Any, *more: Any, **options: Any) -> Any:
        """Open a copy of a database, since SQLite is not told whether the script will write."""
        name = path
        uri = urlsplit(path) if isinstance(path, str) and path.startswith("file:") else None
        if uri is not None:
            path = url2pathname(uri.path)
        if str(path) in ("", ":memory:") or (uri and "mode=memory" in uri.query):
            return call(name, *more, **options)
        if uri and "mode=ro" in uri.query:
            own = self._overlay.for_reading(path)
        else:
            own = self._overlay.for_writing(path)
        if not (os.path.exists(own) or self._overlay.is_new(path)) and os.path.exists(path):
            if os.path.getsize(path) > LARGE_DATABASE and self.on_large_write is not None:
                connection = call(name, *more, **options)
                connection.set_authorizer(self._before_statement)
                return connection
            draft = f"{own}.{os.urandom(4).hex()}"  # a loader's processes all come here at once
            with closing(call(path)) as source, closing(call(draft)) as target:
                source.backup(target)
            shutil.move(draft, own)
        if uri is not None:
            own = f"{Path(own).absolute().as_uri()}?{uri.query}"
        return call(own, *more, **options)

    def _before_statement(self, action: int, table: Any, _: Any, schema: Any, *__: Any) -> int:
        """Call `on_large_write` if the script is about to write to a large database."""
        if self._is_on and action in SQL_WRITES and schema == "main" and table != "sqlite_master":
            assert self.on_large_write is not None
            self.on_large_write()
        return 0  # SQLITE_OK

    def _change(self, call: Call, path: Any, *more: Any, **options: Any) -> None:
        """Change the worker's copy of a file. The real file is left to the main process."""
        own = self._overlay.place(path)
        if own is path or os.path.lexists(own):
            call(own, *more, **options)

    def _touch(self, call: Call, path: Any, *more: Any, **options: Any) -> None:
        if self._overlay.place(path) is not path:
            os.lstat(self._overlay.for_reading(path))  # `Path.touch` relies on the error
        self._change(call, path, *more, **options)

    def _remove(self, call: Call, path: Any, *more: Any, **options: Any) -> None:
        self._change(call, path, *more, **options)
        self._forget(path)

    def _rename(self, call: Call, src: Any, dst: Any, **options: Any) -> None:
        if os.path.abspath(src) in (self._real_texts or ()):
            call(src, dst, **options)
            return
        source = self._overlay.for_writing(src, keeps=True)
        target = self._overlay.for_writing(dst)
        if source is src and target is dst:
            call(src, dst, **options)
        elif source is src or target is dst:
            shutil.move(source, target)  # which also works between file systems
        elif os.path.lexists(source):  # or else the main process has renamed it already
            call(source, target, **options)
        self._forget(src)

    def _forget(self, path: Any) -> None:
        self._overlay.mark_removed(path)
        if os.path.abspath(path) in self._real_folders:
            shutil.rmtree(path, ignore_errors=True)

    def _link(self, call: Call, src: Any, dst: Any, *more: Any, **options: Any) -> None:
        self._read(call, src, self._overlay.for_writing(dst), *more, **options)

    # folders

    def _make_folder(self, call: Call, path: Any, mode: int = 0o777, **options: Any) -> None:
        own = self._overlay.for_writing(path, is_temporary=mode == PRIVATE_FOLDER)
        call(own, mode, **options)
        if own is path:
            return
        self._overlay.made.add(os.path.abspath(path))
        if self._is_main:  # which may write there after the steps that it repeats
            with suppress(OSError):
                call(path, mode, **options)
                self._real_folders.add(os.path.abspath(path))
        elif mode != PRIVATE_FOLDER:
            self._wait_for_folder(path)

    def _wait_for_folder(self, path: Any) -> None:
        until_s = time.perf_counter() + self._patience_s
        while not os.path.exists(path) and self._is_main_behind():
            if time.perf_counter() > until_s:
                self._patience_s /= 2
                return
            time.sleep(POLL_S)

    def _fill(self, call: Call, folder: Any, *more: Any, **options: Any) -> Any:
        own = self._overlay.for_writing(folder)
        if own is not folder:
            os.makedirs(own, exist_ok=True)
        return call(own, *more, **options)

    def _read_folder(self, call: Call, path: Any, *more: Any, **options: Any) -> Any:
        """Let a library that lists a folder by itself read the worker's, unless that is empty."""
        own = self._overlay.place(path)
        is_filled = own is not path and os.path.isdir(own) and os.listdir(own)
        return self._read(call, own if is_filled else path, *more, **options)

    def _list(self, call: Call, path: Any) -> Any:
        entries = self._overlay.entries(path)
        return self._read(call, path) if entries is None else [each.name for each in entries]

    def _scan(self, call: Call, path: Any) -> Any:
        entries = self._overlay.entries(path)
        if entries is None:
            return self._read(call, path)
        return _ScandirIterator(_Entry(each, os.path.join(path, each.name)) for each in entries)

    # A command that names one of the worker's files runs in the hidden copy of the current folder.

    def _run(self, call: Call, line: Any, **options: Any) -> Any:
        def translate(word: re.Match[str]) -> str:
            plain = word[0].strip("\"'")
            found = self._overlay.for_command(plain)
            if found == plain:
                return word[0]
            name = os.path.basename(plain)
            if plain == word[0] and found.endswith(os.sep + name):  # which may be a pattern
                return quote(os.path.dirname(found)) + os.sep + name
            return quote(found)

        words = SHELL_WORD.findall(line) if isinstance(line, str) else []
        if folder := self._overlay.folder_for_command([each.strip("\"'") for each in words]):
            enter = f"cd /d {quote(folder)} &&" if WINDOWS else f"cd {quote(folder)} || exit;"
            line = f"{enter} {SHELL_WORD.sub(translate, line)}"
        return call(line, **options)

    def _start(self, call: Call, command: Any, *more: Any, **options: Any) -> Any:
        if not more and options.get("cwd") is None:
            if options.get("shell"):
                return self._run(call, command, **options)
            words = [*map(os.fsdecode, command)] if isinstance(command, list | tuple) else []
            if folder := self._overlay.folder_for_command(words):
                command = [*map(self._overlay.for_command, words)]
                options["cwd"] = folder
        elif "cwd" in options:
            options["cwd"] = self._overlay.for_reading(options["cwd"])
        return call(command, *more, **options)


class _Entry:
    """An `entry` of a real or a hidden folder, under the `path` by which the script knows it."""

    def __init__(self, entry: os.DirEntry[str], path: str) -> None:
        self._entry = entry
        self.path = path

    def __fspath__(self) -> str:
        return self.path

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)


class _ScandirIterator(Iterator[Any], AbstractContextManager[Any]):
    """An iterator over the entries of a folder, like that of `os.scandir`."""

    def __init__(self, entries: Iterator[Any]) -> None:
        self._entries = entries

    def __next__(self) -> Any:
        return next(self._entries)

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass
