"""A script that changes files in many ways. Each way gets a folder with the file `old`.

Its arguments are the folders that have these, and it prints which ways have shown no effect.
"""

import ctypes
import dbm.dumb
import io
import json
import logging
import mmap
import multiprocessing
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import numpy as np
import threadpoolctl
import torch

libc = ctypes.CDLL(None)


def overwrite(path: str) -> None:
    Path(path).write_text("new")


def in_child(method: str, path: str) -> None:
    child = multiprocessing.get_context(method).Process(target=overwrite, args=[path])
    child.start()
    child.join()


def in_shell(line: str, path: str) -> None:
    subprocess.run(["sh", "-c", line, "sh", path], check=True)


def append(path: str) -> None:
    with open(path, "a") as file:
        file.write("new")


def by_descriptor(path: str) -> None:
    folder = os.open(os.path.dirname(path), os.O_RDONLY)
    os.write(os.open("old", os.O_WRONLY, dir_fd=folder), b"new")


def by_mapping(path: str) -> None:
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:3] = b"new"


def through_link(make: Callable[[str, str], None], path: str) -> None:
    make(os.path.abspath(path), f"{path}.link")
    overwrite(f"{path}.link")


def from_temporary_file(path: str) -> None:
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write("new")
    os.replace(file.name, path)


def rename_folder(path: str) -> None:
    os.rename(os.path.dirname(path), f"{os.path.dirname(path)}.moved")


def renew_folder(path: str) -> None:
    shutil.rmtree(os.path.dirname(path))
    os.mkdir(os.path.dirname(path))


def by_sqlite(path: str) -> None:
    os.truncate(path, 0)
    with closing(sqlite3.connect(f"file:{path}", uri=True)) as database:
        database.execute("create table runs (loss)")


def by_dbm(path: str) -> None:
    with dbm.dumb.open(path, "n") as database:
        database["key"] = "new"
    shutil.copy(f"{path}.dat", path)


def by_pandas(path: str) -> None:
    import pandas

    pandas.DataFrame({"loss": [1]}).to_parquet(path)


def by_arrow(path: str) -> None:
    import pyarrow

    with pyarrow.OSFile(path, "wb") as file:
        file.write(b"new")


def by_hdf5(path: str) -> None:
    import h5py

    h5py.File(path, "w").close()


def by_safetensors(path: str) -> None:
    from safetensors.torch import save_file

    save_file({"weight": torch.ones(1)}, path)


WAYS: dict[str, Callable[[str], object]] = {
    "open": overwrite,
    "append": append,
    "FileIO": lambda path: io.FileIO(path, "w").close(),
    "descriptor": by_descriptor,
    "mmap": by_mapping,
    "truncate": lambda path: os.truncate(path, 1),
    "remove": os.remove,
    "rmtree": renew_folder,
    "rename": lambda path: os.rename(path, f"{path}.moved"),
    "rename a folder": rename_folder,
    "replace": from_temporary_file,
    "symbolic link": partial(through_link, os.symlink),
    "hard link": partial(through_link, os.link),
    "Path.copy": lambda path: Path(sys.executable).copy(path),
    "logging": lambda path: logging.FileHandler(path, "w").close(),
    "zipfile": lambda path: zipfile.ZipFile(path, "w").close(),
    "dbm": by_dbm,
    "sqlite": by_sqlite,
    "numpy.tofile": lambda path: np.ones(1).tofile(path),
    "numpy.memmap": lambda path: np.memmap(path, np.uint8).fill(0),
    "torch.save": lambda path: torch.save(1, path),
    "torch.from_file": lambda path: torch.from_file(path, True, 1).zero_(),
    "torch's writer": lambda path: torch._C.PyTorchFileWriter(path).write_end_of_file(),
    "safetensors": by_safetensors,
    "pandas": by_pandas,
    "pyarrow": by_arrow,
    "h5py": by_hdf5,
    "C creat": lambda path: libc.creat(path.encode(), 0o644),
    "C unlink": lambda path: libc.unlink(path.encode()),
    "os.system": lambda path: os.system(f"echo new > '{path}'"),
    "posix_spawn": lambda path: os.waitpid(os.posix_spawnp("rm", ["rm", path], os.environ), 0),
    "rm -r": partial(in_shell, 'rm -r "$(dirname "$1")"'),
    "cp": partial(in_shell, 'cp /dev/null "$1"'),
    "mv": partial(in_shell, 'mv "$1" "$1.moved"'),
    "sed -i": partial(in_shell, 'sed -i s/user/script/ "$1"'),
    "dd": partial(in_shell, 'echo new | dd of="$1" conv=notrunc status=none'),
    "python -c": lambda path: subprocess.run([sys.executable, "-c", f"open({path!r}, 'w')"]),
    **{method: partial(in_child, method) for method in ("fork", "forkserver", "spawn")},
}
OLD = b"the user's"

if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x in torch.ones(3, 1):
        model(x).backward()
        optimizer.step()
    assert threadpoolctl.threadpool_info()  # which opens the loaded libraries again
    unchanged = []
    for folder in sys.argv[1:]:
        for name, way in WAYS.items():
            file = Path(folder, name, "old")
            with suppress(Exception):
                way(str(file))
            if file.exists() and file.read_bytes() == OLD:
                unchanged.append(str(file))
    print("unchanged:", json.dumps(unchanged))
