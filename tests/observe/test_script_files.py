"""The summary lists the files that a script has written, however it wrote them."""

import json
from pathlib import Path

import pytest

import decent
from decent.files.hidden import written_files
from decent.files.run_folder import RunFolder
from decent.observe.terminal.script_files import describe_script_files

SCRIPT = """
import logging, os, pathlib, shutil, tempfile, numpy, torch
import pyarrow, pyarrow.parquet, safetensors.torch

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(5):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
os.makedirs("out/draft")
torch.save(model.state_dict(), "out/draft/in_a_renamed_folder.pt")
os.rename("out/draft", "out/final")
torch.save(model.state_dict(), f=pathlib.Path("out/model.pt"))
safetensors.torch.save_file(model.state_dict(), "out/model.safetensors")
pyarrow.parquet.write_table(pyarrow.table({"a": [1]}), "out/table.parquet")
numpy.savez("out/arrays", [1])
logging.FileHandler("out/log.txt")
shutil.copy(__file__, "out/copy of\\nit.py")
os.chdir("out")
pathlib.Path("after_chdir").write_text("")
pathlib.Path("removed").write_text("")
os.remove("removed")
with tempfile.NamedTemporaryFile():
    open(__file__, "r+").close()
"""


@pytest.mark.real
def test_the_files_are_those_that_the_folder_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    run = decent.run("train.py", workers=2)
    found = {each: each.stat().st_size for each in Path.cwd().glob("out/**/*") if each.is_file()}
    assert len(found) == 8
    assert written_files(run.folder) == found


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ({"__pycache__/a.pyc": 1, "run/log": 1}, ""),
        ({"model.pt": 2000}, "the script's files: 2.0 kB model.pt"),
        (
            {"out/a/b/1": 2, "out/a/b/2": 2, "out/model.pt": 9},
            "the script's files, in out: 9 bytes model.pt 4 bytes a/b/ (2 files)",
        ),
        (
            dict.fromkeys("abcdefgh", 1) | {"z": 5},
            "the script's files: 5 bytes z 1 byte a 1 byte b 1 byte c 1 byte d 1 byte e "
            "… and 3 smaller files",
        ),
    ],
)
def test_the_largest_are_listed_without_caches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sizes: dict[str, int], expected: str
) -> None:
    monkeypatch.chdir(tmp_path)
    notes = RunFolder(Path("run")).worker(0).written
    notes.parent.mkdir(parents=True)
    lines = [json.dumps(str(tmp_path / name)) for name in sizes]
    notes.write_text("\n".join([*lines, "3", '"cut of']))
    for name, size in sizes.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(bytes(size))
    assert " ".join(describe_script_files(Path("run")).split()) == expected
