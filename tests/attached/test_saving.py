"""Whatever saves, and whoever comes first, the real files are those of the script alone."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from decent.files.hidden import reveal
from decent.system import WINDOWS
from tests.attached.test_files import contents_of

pytestmark = pytest.mark.real
BEGIN = """
import ctypes, os, sqlite3, subprocess, sys
from pathlib import Path
from decent.user_scripts import files
def begin(*callbacks):
    files.OwnFiles(*callbacks).begin(Path("run"), Path("run/hidden"), is_main=False)
"""


def start(folder: Path, role: str, *libraries: str) -> Callable[[int], None]:
    """Start `saving.py`. Return a function that lets it save a number, and read it back."""
    folder.mkdir(exist_ok=True)
    script = str(Path(__file__).with_name("saving.py"))
    command = [sys.executable, script, role, f"{folder} run", *libraries]
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, cwd=folder, stdin=pipe, stdout=pipe, text=True)
    assert process.stdout is not None
    process.stdout.readline()

    def save(number: int) -> None:
        failed = json.loads(process.communicate(f"{number}\n")[0])
        assert not failed, json.dumps(failed, indent=0)
        assert process.returncode == 0

    return save


def names_in(folder: Path) -> set[Path]:
    return {each.relative_to(folder) for each in folder.rglob("*")}


def run(folder: Path, script: str) -> list[str]:
    command = [sys.executable, "-c", BEGIN + script]
    return subprocess.check_output(command, cwd=folder, text=True).split()


@pytest.mark.long
def test_a_worker_saves_before_or_after_the_main_process(tmp_path: Path) -> None:
    early, late = tmp_path / "early", tmp_path / "late"
    start(early, "worker")(1)
    assert not names_in(early)  # so the main process finds what it finds alone

    worker = start(late, "worker")
    start(late, "plain")(7)
    alone = contents_of(late)
    worker(1)
    assert contents_of(late) == alone

    reveal(tmp_path / "early run/hidden")  # as if the main process had died
    assert names_in(early) == names_in(late)


def test_repeated_steps_leave_no_files_and_no_further_folders(tmp_path: Path) -> None:
    for role in ("plain", "replay"):
        start(tmp_path / role, role, "sqlite", "uri", "shelve", "command")(1)
    assert set() < names_in(tmp_path / "replay") < names_in(tmp_path / "plain")
    assert all(each.is_dir() for each in (tmp_path / "replay").rglob("*"))


def test_a_file_that_may_be_created_keeps_its_content(tmp_path: Path) -> None:
    (tmp_path / "counter").write_text("41")
    script = """
begin(lambda: None)
descriptor = os.open("counter", os.O_RDWR | os.O_CREAT)
print(os.read(descriptor, 9).decode(), os.write(descriptor, b"!"))
"""
    assert run(tmp_path, script) == ["41", "1"]
    assert (tmp_path / "counter").read_text() == "41"


def test_an_unknown_library_finds_the_folder_of_a_late_main_process(tmp_path: Path) -> None:
    script = f"""
make_real_folder, polls = os.mkdir, []
def is_main_behind():
    polls.append(1)
    if len(polls) == 3:
        make_real_folder("final")
    return True
begin(lambda: None, is_main_behind)
os.mkdir("final")
print(ctypes.CDLL({"msvcrt" if WINDOWS else None!r}).fopen(b"final/model", b"w") != 0)
print(*os.listdir("final"), len(polls))
"""
    assert run(tmp_path, script) == ["True", "model", "3"]


def test_a_worker_stops_waiting_for_folders_that_never_come(tmp_path: Path) -> None:
    script = """
files.PATIENCE_S, polls = 0.1, []
begin(lambda: None, lambda: polls.append(1) or True)
for number in range(50):
    os.mkdir(str(number))
print(len(polls))
"""
    assert 50 <= int(run(tmp_path, script)[0]) < 150


def test_a_worker_reads_old_and_prepared_databases(tmp_path: Path) -> None:
    script = """
connect, mkdir = sqlite3.connect, os.mkdir
FILL = "create table t (n); insert into t values (1)"
connect("old.db").executescript(FILL)
begin(lambda: None)
mkdir("data")
connect("data/a.db").executescript(FILL)
connect("prepared.db").executescript(FILL)
assert os.path.exists("data") and os.path.exists("prepared.db")
for name in ("old.db", "data/a.db", "prepared.db"):
    sqlite3.connect(name).executescript("insert into t values (1)")
    for opens in (sqlite3.connect, connect):
        print(*opens(name).execute("select sum(n) from t").fetchone())
"""
    assert run(tmp_path, script) == ["2", "1"] * 3


@pytest.mark.long(
    unless=[
        "cp a.py out",
        "cp -r src out/code",
        "cp -r src/. out",
        "cat a.py own > 'out/b c' && mv own out",
        "tar cf out/code.tar own && tar xf out/code.tar -C out",
        "ls data",
        "cp download out",
    ]
)
@pytest.mark.skipif(WINDOWS, reason="the commands are those of sh")
@pytest.mark.parametrize(
    "line",
    [
        "cp a.py out",
        "cp *.py out/",
        "cp -r src out/code",
        "cp src/* out",
        "cp -r src/. out",
        "cat a.py own > 'out/b c' && mv own out",
        "tar cf out/code.tar own && tar xf out/code.tar -C out",
        "cp a.py {work}/out && rm {work}/out/*.py",
        "mkdir -p out/a/b && cp own out/a/b",
        "cp -r src out && ls data > out/list",
        "cp data/* out",
        "ls data",
        "cp download out",
    ],
)
def test_a_command_does_what_it_does_alone(tmp_path: Path, line: str) -> None:
    script = f"""
os.mkdir("out")
os.makedirs("data", exist_ok=True)
Path("own").write_text("own")
os.system("echo new > download")
subprocess.run({line!r}.format(work=os.getcwd()), shell=True, check=True)
print(*sorted(f"{{p}}:{{p.stat().st_size}}" for p in Path("out").rglob("*") if p.is_file()))
"""
    seen = []
    for name, first in (("alone", ""), ("worker", "begin(lambda: None)")):
        for file in ("a.py", "src/b.py", "data/c"):
            (tmp_path / name / file).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name / file).write_text(file)
        seen.append(run(tmp_path / name, first + script))
    assert seen[1] == seen[0]
    real = {each.name for each in (tmp_path / "worker").iterdir()}
    assert real == {"a.py", "src", "data", "download", "run"}
