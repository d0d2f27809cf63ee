"""A worker that is not the main process sees its own files, and leaves the real ones alone."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import decent

pytestmark = pytest.mark.real
SCRIPT = """
import glob, gzip, json, logging, os, shutil, sys, tempfile, numpy, torch, safetensors.torch
from pathlib import Path
from decent.user_scripts.files import OwnFiles
if sys.argv[1:]:
    OwnFiles(lambda: None).begin(Path(sys.argv[1]), Path(sys.argv[1], "hidden"), is_main=False)
seen = []
os.makedirs("out/a/b")
Path("out/a/b/text").write_text("new")
Path("old/kept").write_text("replaced")
with open("old/edited", "r+") as file:
    file.write("E")
torch.save(torch.ones(2), "out/model.tmp")
os.replace("out/model.tmp", "out/model.pt")
safetensors.torch.save_file({"w": torch.ones(2)}, "out/model.safetensors")
numpy.save("out/array.npy", numpy.ones(2))
with gzip.open("out/log.gz", "wt") as file:
    file.write("packed")
logging.basicConfig(filename="out/log.txt")
logging.error("logged")
with tempfile.NamedTemporaryFile("w", dir="out", delete=False) as file:
    file.write("atomic")
os.rename(file.name, "out/atomic")
shutil.copy("old/kept", "out/copy")
shutil.copytree("out/a", "out/c")
shutil.rmtree("out/a")
os.remove("old/removed")
os.rename("old/folder", "out/moved")
os.symlink("copy", "out/link")
seen.append(torch.load("out/model.pt").tolist())
seen.append(safetensors.torch.load_file("out/model.safetensors")["w"].tolist())
seen.append(numpy.load("out/array.npy").tolist())
seen.append(gzip.open("out/log.gz", "rt").read())
names = "old/kept old/edited out/copy out/c/b/text out/log.txt out/atomic out/moved/inner out/link"
seen += [Path(name).read_text() for name in names.split()]
seen += [os.path.exists(name) for name in ("out/a", "old/removed", "out/model.tmp", "old/folder")]
seen += [sorted(os.listdir("old")), sorted(glob.glob("out/*")), sorted(map(str, Path().iterdir()))]
print(json.dumps(seen))
"""


LISTING = """
import glob, json, os, shutil, sys
from pathlib import Path
from decent.user_scripts.files import OwnFiles
if sys.argv[1:]:
    OwnFiles(lambda: None).begin(Path(sys.argv[1]), Path(sys.argv[1], "hidden"), is_main=False)
Path("out/checkpoint-1").mkdir(parents=True)
for name in ("top.pt", "old/new.pt", "out/checkpoint-1/model.pt"):
    Path(name).write_text(name)
Path("old/removed").unlink()
shutil.copytree("out", "copy")
patterns = "*", "*.pt", "**/*.pt", "**", "*/", "old/*", "old/removed", "*/checkpoint-1/model.pt"
found = [Path().glob(each) for each in patterns]
found += [glob.glob(each, recursive=True) for each in patterns]
found += [Path("out").glob("checkpoint-*"), Path("old").rglob("*"), Path("old").iterdir()]
found += [[each.relative_to(Path.cwd()) for each in Path.cwd().rglob("*.pt")]]
found += [[each.path for each in os.scandir("out")], [top for top, *_ in os.walk(".")]]
found += [[each.read_text() for each in Path().rglob("*") if each.is_file()]]
print(json.dumps([sorted(map(str, each)) for each in found]))
"""
"""needs only the standard library"""


def contents_of(folder: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() if each.is_file() else b"" for each in folder.rglob("*")}


def check_same_view(tmp_path: Path, python: Path | str, script: str) -> None:
    """Check that `script` prints the same with redirected files, and changes no real one."""
    variables = os.environ | {"PYTHONPATH": str(Path(decent.__file__).parents[1])}
    seen = []
    for name, arguments in (("alone", []), ("other", [tmp_path / "run"])):
        folder = tmp_path / name
        (folder / "old/folder").mkdir(parents=True)
        for file in ("kept", "edited", "removed", "folder/inner"):
            (folder / "old" / file).write_text(file)
        before = contents_of(folder)
        command = [python, "-c", script, *arguments]
        seen.append(json.loads(subprocess.check_output(command, cwd=folder, env=variables)))
    assert seen[1] == seen[0]
    assert contents_of(folder) == before


@pytest.mark.long(unless=["folders"])
@pytest.mark.parametrize("script", [SCRIPT, LISTING], ids=["files", "folders"])
def test_the_script_sees_what_it_sees_alone(tmp_path: Path, script: str) -> None:
    check_same_view(tmp_path, sys.executable, script)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("micromamba"), reason="micromamba is not installed")
def test_folders_are_listed_alike_by_a_newer_python(tmp_path: Path) -> None:
    """pathlib lists them in another way in most versions, and decent replaces private names."""
    home = tmp_path / "python"
    options = ["--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    subprocess.run(["micromamba", "create", *options, "-p", home, "python=3.15"], check=True)
    check_same_view(tmp_path, home / "bin/python", LISTING)
    shutil.rmtree(home)
