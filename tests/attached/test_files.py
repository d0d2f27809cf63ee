"""A worker that is not the main process sees its own files, and leaves the real ones alone."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real
SCRIPT = """
import glob, gzip, json, logging, os, shutil, sys, tempfile, numpy, torch, safetensors.torch
from pathlib import Path
from decent.runtime.attached.files import OwnFiles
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


def contents_of(folder: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() if each.is_file() else b"" for each in folder.rglob("*")}


def test_the_script_sees_what_it_sees_alone(tmp_path: Path) -> None:
    seen = []
    for name, arguments in (("alone", []), ("other", [tmp_path / "run"])):
        folder = tmp_path / name
        (folder / "old/folder").mkdir(parents=True)
        for file in ("kept", "edited", "removed", "folder/inner"):
            (folder / "old" / file).write_text(file)
        before = contents_of(folder)
        command = [sys.executable, "-c", SCRIPT, *arguments]
        seen.append(json.loads(subprocess.check_output(command, cwd=folder)))
    assert seen[1] == seen[0]
    assert contents_of(folder) == before
