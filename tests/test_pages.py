"""Pages on writing your own parts: their code is correct, and their tests pass."""

import importlib
import re
import sys
from pathlib import Path

import pytest
from cli.conftest import decent

DOCS = Path(__file__).resolve().parents[1] / "docs"
PROGRAMS = {
    "slow": ("dynamics", ["simulate", "digits", "-n", "3", "--set", "dynamics=slow.py:Slow"]),
    "extra": ("dynamics", ["simulate", "ridge", "-n", "4", "--set", "method=extra.py:Extra"]),
    "centres": (
        "tasks",
        ["simulate", "--method", "ideal", "-n", "4", "--set", "task=centres.py:Centres"],
    ),
}


@pytest.mark.long(unless=["centres"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_the_code_of_each_page_works(
    program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page, command = PROGRAMS[program]
    text = (DOCS / f"{page}.md").read_text()
    files = dict(re.findall(r"^```python\n# (\w+)\.py\n(.*?)^```$", text, re.M | re.S))
    for name, code in files.items():
        (tmp_path / f"{name}.py").write_text(code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    try:
        module = importlib.import_module(f"test_{program}")
        found = [each for name, each in vars(module).items() if name.startswith("test_")]
        assert found
        for test in found:
            test()
    finally:
        for name in files:
            sys.modules.pop(name, None)
    done = decent(*command, "--set", "steps=5", "-o", "out")
    assert done.exit_code == 0, done.output
