"""A second machine gets the project, the data and the libraries by one command, and no secret.

Both are folders of this computer, and the commands are real.
"""

import os
import re
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from cli.conftest import decent

from decent.files.writing import read_json
from launcher.averaging import until
from launcher.jobs import PATIENCE_S
from launcher.test_project import write

pytestmark = pytest.mark.real
TOKEN = "hf_" + "aB" * 17
SCRIPT = """
import argparse, importlib, os, pathlib, time, torch, yaml
from net import build
import tools

parser = argparse.ArgumentParser()
parser.add_argument("--hub_token")
parser.add_argument("--marks")
arguments = parser.parse_args()
print(arguments, "has a token:", len(arguments.hub_token or ""))
settings = yaml.safe_load(open(os.path.join("configs", "ba" + "se.yaml")))
print("imported", importlib.import_module(settings["library"]).NAME, tools.NAME)
rows = [float(each.read_text()) for each in sorted(pathlib.Path("rows").iterdir())]
print("read", len(rows), "rows, and", open("own.txt").read())
model = build(settings["width"])
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.tensor(rows)[:, None], 10)
for epoch in range(settings.get("epochs", 100)):
    for x in loader:
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0 if os.path.exists(arguments.marks + "/enough") else 0.02 * len(x))
torch.save(model.state_dict(), "result.pt")
"""
PROJECT = {
    "scripts/fit.py": SCRIPT,
    "src/net/__init__.py": "from .layers import build",
    "src/net/layers.py": (
        "from torch import nn\n"
        "def build(width):\n    return nn.Sequential(nn.Linear(1, width), nn.Linear(width, 1))"
    ),
    "configs/base.yaml": "width: 4\nlibrary: tiny_library\n",
    "configs/unused.yaml": f"token: {TOKEN}",
    "own.txt": "the inviter's text",
    **{f"rows/{number}": str(number / 100) for number in range(100)},
}
LIBRARY = {
    "tiny_library.py": "NAME = 'a library'",
    "tiny_library-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tiny-library\nVersion: 1",
    "tiny_library-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
    "tiny_library-1.dist-info/RECORD": "tiny_library.py,,\n",
}


class Person:
    """Types commands in `folder`, with further environment `variables`."""

    def __init__(self, folder: Path, **variables: str) -> None:
        self.folder = folder
        self.process: subprocess.Popen[bytes] | None = None
        self._log = folder.with_suffix(".log")
        self._variables = {**os.environ, "HOME": str(folder.with_suffix(".home")), **variables}

    def start(self, *words: str) -> None:
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", "decent", *words],
                cwd=self.folder,
                env=self._variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def screen(self) -> str:
        return self._log.read_text()

    def reads(self, pattern: str) -> str:
        process = self.process
        assert process is not None
        until(lambda: process.poll() is not None or re.search(pattern, self.screen), pattern)
        found = re.search(pattern, self.screen)
        assert found, self.screen
        return found[found.lastindex or 0]

    def ends(self, code: int = 0) -> None:
        assert self.process is not None
        assert self.process.wait(PATIENCE_S) == code, self.screen

    def presses_ctrl_c(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGINT)
        self.ends(130)

    @property
    def runs(self) -> list[Path]:
        return sorted(self.folder.glob("runs/fit-*"))


class Two:
    """An `inviter` with a repository, an editable package and a library, and a `friend` without."""

    def __init__(self, folder: Path) -> None:
        self.enough = folder / "enough"
        write(folder / "inviter", PROJECT)
        write(folder / "friend", {"own.txt": "the friend's text"})
        write(folder, {"elsewhere/tools/__init__.py": "NAME = 'and a package'"})
        write(folder / "site-packages", LIBRARY)
        with zipfile.ZipFile(folder / "tiny_library-1-py3-none-any.whl", "w") as wheel:
            for name, text in LIBRARY.items():
                wheel.writestr(name, text)
        places = folder / "inviter/src", folder / "elsewhere", folder / "site-packages"
        self.inviter = Person(folder / "inviter", PYTHONPATH=os.pathsep.join(map(str, places)))
        self.friend = Person(folder / "friend", PIP_NO_INDEX="1", PIP_FIND_LINKS=str(folder))

    def invite(self, *options: str) -> str:
        """Start the inviter's command, and return the code that it prints."""
        script = "scripts/fit.py", "--hub_token", TOKEN, "--marks", str(self.enough.parent)
        options = "--invite", "1", "--send", "rows", *options
        self.inviter.start("launch", *options, *script)
        return self.inviter.reads(r"decent join (\w+)\s")

    def finish(self) -> None:
        self.friend.reads(r"training: .*step \d\d")
        self.enough.touch()
        self.check_merged()

    def check_merged(self) -> None:
        for person in (self.inviter, self.friend):
            person.ends()
            assert read_json(person.runs[-1] / "summary.json")["merged_among"] == [0, 1]


@pytest.fixture
def two(tmp_path: Path) -> Iterator[Two]:
    made = Two(tmp_path)
    yield made
    for person in (made.inviter, made.friend):
        if person.process is not None:
            person.process.kill()
            person.process.wait()


def test_a_friend_gets_all_that_the_script_needs_and_no_secret(two: Two) -> None:
    """The steps stay slow to the end. In very short ones a worker may not help, and says so."""
    write(two.inviter.folder, {"configs/base.yaml": PROJECT["configs/base.yaml"] + "epochs: 8\n"})
    code = two.invite("--wait", "1")
    before_the_line = two.inviter.screen.partition("decent join")[0]
    for words in ("src/net/layers.py", "configs/base.yaml", "rows (100 files", "--send own.txt"):
        assert words in before_the_line
    two.friend.start("join", code)
    two.friend.ends(2)
    for words in ("rows (100 files, 3", "tiny_library==1", "--hub_token"):
        assert words in two.friend.screen
    assert [each.name for each in (two.friend.folder / "runs").iterdir()] == ["scripts"]

    two.friend.start("join", code, "--yes")
    two.check_merged()
    assert f"has a token: {len(TOKEN)}" in two.inviter.screen
    for line in ("imported a library and a package", "read 100 rows, and the friend's text"):
        assert line in two.friend.screen.splitlines()
    assert [*two.friend.folder.glob("runs/received/*/project/result.pt")]
    for person in (two.inviter, two.friend):
        assert decent("report", person.runs[0]).exit_code == 0
        report = (person.runs[0] / "report.html").read_text()
        assert report.index("Training loss") < report.index("Each worker")
        assert not re.search(r"Σ|\bedges?\b", report.partition("Configuration and versions")[0])
        files = filter(Path.is_file, (person.folder / "runs").rglob("*"))
        assert [each for each in files if TOKEN.encode() in each.read_bytes()] == []
        assert TOKEN not in person.screen
        assert "warning:" not in person.screen


def test_a_secret_in_a_file_that_the_script_opens_stops_the_invitation(two: Two) -> None:
    with (two.inviter.folder / "configs/base.yaml").open("a") as file:
        file.write(f"token: {TOKEN}\n")
    with pytest.raises(AssertionError, match=r"configs/base\.yaml, line 3"):
        two.invite()
    two.inviter.ends(2)
    assert not two.inviter.runs


@pytest.mark.long
@pytest.mark.timeout(900)
def test_yesterdays_line_leads_to_the_edited_run(two: Two) -> None:
    """First the model still fits, and the friend trains on with the old code. Then it does not."""
    inviter, friend = two.inviter, two.friend
    code = two.invite()
    friend.start("join", code, "--yes")
    friend.reads(r"training: .*step \d\d")
    inviter.presses_ctrl_c()
    write(inviter.folder, {"scripts/fit.py": SCRIPT + "# a comment"})
    assert two.invite() == code
    inviter.reads("Changed since it stopped: scripts/fit.py")
    inviter.reads(r"training: .*step \d\d")
    friend.presses_ctrl_c()
    inviter.presses_ctrl_c()
    [first] = inviter.runs

    write(inviter.folder, {"configs/base.yaml": "width: 5\nlibrary: tiny_library\n"})
    two.invite()
    inviter.reads(f"does not fit[\\s\\S]*{first.name} is left behind")
    friend.start("join", code, "--yes")
    two.finish()
    assert len(inviter.runs) == len(friend.runs) == 2
    assert [*first.glob("workers/0/checkpoints/*.pt")]
