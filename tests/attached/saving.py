"""Saves a number with each library in each way: `saving.py plain|worker|replay RUN [LIBRARY…]`.

It prints a line when it has started, reads the number, and prints what has failed.
"""

import bz2
import json
import os
import shelve
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from contextlib import closing
from importlib import import_module as lib
from itertools import count, product
from pathlib import Path

from decent.system import WINDOWS
from decent.system.shell import quote
from decent.user_scripts.files import OwnFiles


def append(path, n):
    with open(path, "a") as file:
        file.write(str(n))


def write_database(path, n, **options):
    with closing(sqlite3.connect(path, **options)) as database:
        database.executescript(f"create table t (n); insert into t values ({n})")


def read_database(path, **options):
    with closing(sqlite3.connect(database=path, **options)) as database:
        return database.execute("select sum(n) from t").fetchone()[0]


def write_shelf(path, n):
    with shelve.open(path) as shelf:
        shelf["n"] = n


def read_shelf(path):
    with shelve.open(path, "r") as shelf:
        return shelf["n"]


def by_uri(use):
    return lambda path, *n: use(f"file:{path}?mode=rwc", *n, uri=True)


def using(opened, use):
    with opened as file:
        return use(file)


def copying(copy):
    def write(path, n):
        Path(path + "-source").write_text(str(n))
        copy(path + "-source", path)
        os.remove(path + "-source")

    return write, lambda path: Path(path).read_text()


def tokenizer(n):
    return lib("tokenizers").Tokenizer(lib("tokenizers").models.WordLevel({str(n): 0}, "?"))


def array(n):
    return lib("numpy").full((1, 1), n, "uint8")


def table(n):
    return lib("pyarrow").table({"n": [n]})


def traced(n):
    layer = lib("torch").nn.PReLU(init=n)
    return lib("torch").jit._trace.trace(layer, layer.weight.detach())


def read_traced(path):
    """TorchScript has public names only up to torch 2.15."""
    with open(path, "rb") as file:
        return lib("torch").jit._serialization.load(file).weight.item()


COPY = ["cmd", "/c", "copy"] if WINDOWS else ["cp"]
LIBRARIES = {
    "append": (append, lambda p: Path(p).read_text()),
    "bytes": (lambda p, n: append(os.fsencode(p), n), lambda p: Path(p).read_text()),
    "sqlite": (write_database, read_database),
    "uri": (by_uri(write_database), by_uri(read_database)),
    "shelve": (write_shelf, read_shelf),
    "shutil": copying(shutil.copy2),
    "link": copying(lambda *paths: os.link(*paths)),
    "command": copying(lambda *paths: subprocess.check_output([*COPY, *paths])),
    "shell": copying(lambda *paths: os.system(f"{quote(*COPY, *paths)} > {os.devnull}")),
    "zip": (
        lambda p, n: using(zipfile.ZipFile(p, "x"), lambda f: f.writestr(str(n), "")),
        lambda p: using(zipfile.ZipFile(p), lambda f: f.namelist()[0]),
    ),
    "tar": (
        lambda p, n: using(tarfile.TarFile(p, "w"), lambda f: f.addfile(tarfile.TarInfo(str(n)))),
        lambda p: using(tarfile.TarFile(p), lambda f: f.getnames()[0]),
    ),
    "bz2": (
        lambda p, n: using(bz2.BZ2File(p, "w"), lambda f: f.write(b"%d" % n)),
        lambda p: using(bz2.BZ2File(p), lambda f: f.read()),
    ),
    "memmap": (
        lambda p, n: lib("numpy").memmap(p, mode="w+", shape=1).fill(n),
        lambda p: lib("numpy").fromfile(p, "uint8")[0],
    ),
    "torch": (
        lambda p, n: lib("torch").save(obj=lib("torch").tensor(n), f=p),
        lambda p: lib("torch").load(p, mmap=True),
    ),
    "jit": (lambda p, n: traced(n).save(p), read_traced),
    "safetensors": (
        lambda p, n: lib("safetensors.numpy").save_file({"n": array(n)}, p),
        lambda p: lib("safetensors.torch").load_file(p)["n"],
    ),
    "tokenizers": (
        lambda p, n: tokenizer(n).save(p),
        lambda p: lib("tokenizers").Tokenizer.from_file(p).id_to_token(0),
    ),
    "vocabulary": (
        lambda p, n: (os.mkdir(p), tokenizer(n).model.save(p)),
        lambda p: min(json.loads(Path(p, "vocab.json").read_text())),
    ),
    "parquet": (
        lambda p, n: lib("pyarrow.parquet").write_table(table(n), p),
        lambda p: using(lib("pyarrow.parquet").ParquetFile(p), lambda f: f.read()[0][0].as_py()),
    ),
    "parquets": (
        lambda p, n: lib("pyarrow.dataset").write_dataset(table(n), p, format="parquet"),
        lambda p: lib("pyarrow.parquet").read_table(p)[0][0].as_py(),
    ),
    "feather": (
        lambda p, n: lib("pyarrow.feather").write_feather(table(n), p),
        lambda p: lib("pyarrow.feather").read_table(p)[0][0].as_py(),
    ),
    "datasets": (
        lambda p, n: lib("datasets").Dataset(table(n)).save_to_disk(p),
        lambda p: lib("datasets").load_from_disk(p)[0]["n"],
    ),
    "h5py": (
        lambda p, n: using(lib("h5py").File(p, "a"), lambda f: f.create_dataset("n", data=n)),
        lambda p: using(lib("h5py").File(p), lambda f: f["n"][()]),
    ),
    "pillow": (
        lambda p, n: lib("PIL.Image").fromarray(array(n)).save(p),
        lambda p: using(lib("PIL.Image").open(p), lambda f: f.getpixel((0, 0))),
    ),
}
"""how to write a number to a path, and how to read it"""
if lib("importlib.util").find_spec("cv2"):
    LIBRARIES["cv2"] = (
        lambda p, n: lib("cv2").imwrite(p, array(n)),
        lambda p: lib("cv2").imread(p)[0, 0, 0],
    )
NAME = "saved.png"

# Each habit gets a free path `top`, and returns the path of what it has saved.


def in_place(top, save):
    return save(Path(f"{top}.png"))


def nested(top, save):
    os.makedirs(top / "a b" / "c")
    return save(top / "a b" / "c" / NAME)


def renamed_file(top, save):
    top.mkdir()
    draft = save(top / "draft.png")
    draft.chmod(draft.stat().st_mode | 0o600)
    return draft.replace(top / NAME)


def renamed_folder(top, save):
    draft = top.with_name(f".{top.name}")
    draft.mkdir()
    save(draft / NAME)
    assert os.listdir(draft) == [NAME]
    return draft.rename(top) / NAME


def temporary_folder(top, save):
    top.mkdir()
    draft = Path(tempfile.mkdtemp(dir=top))
    save(draft / NAME)
    return draft.rename(top / "final") / NAME


def rotated(top, save):
    for step in range(3):
        (top / str(step)).mkdir(parents=True)
        save(top / str(step) / NAME)
        for old in sorted(top.glob("*"))[:-2]:
            shutil.rmtree(old)
    assert sorted(os.listdir(top)) == ["1", "2"]
    return top / "2" / NAME


def free_name(top, save):
    folder = next(each for n in count() if not (each := top / f"train{n}").exists())
    folder.mkdir(parents=True)
    return save(folder / NAME)


HABITS = [in_place, nested, renamed_file, renamed_folder, temporary_folder, rotated, free_name]


def save_all(number, libraries):
    """Save `number` in every way, and return what has failed."""
    failed = {}
    for name, habit, base in product(libraries, HABITS, (Path(), Path.cwd())):
        write, read = LIBRARIES[name]
        top = base / f"{name}-{habit.__name__}-{base.is_absolute()}"

        def save(path, write=write):
            write(str(path), number)
            return path

        try:
            found = int(read(str(habit(top, save))))
            assert found == number, f"read {found}"
        except Exception as error:
            failed[top.name] = repr(error)
    return failed


def main():
    role, run, *libraries = sys.argv[1:]
    if role != "plain":
        files = OwnFiles(lambda: None)
        files.begin(Path(run), Path(run, "hidden"), is_main=role == "replay")
        files.hide_writes(True)
    print(flush=True)
    print(json.dumps(save_all(int(input()), libraries or LIBRARIES)))


if __name__ == "__main__":
    main()
