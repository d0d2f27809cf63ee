"""A machine that joins receives the source files that the run needs, and no others."""

import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import config as configs
from decent import topology
from decent.config import Config
from decent.errors import ConfigError, DamagedFile
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends.invitation import OfferedRun, received_config
from decent.launcher.friends.project import MAX_BYTES
from decent.transport.curve import new_keys

LAYOUTS: dict[str, dict[str, str]] = {
    "module next to the script": {
        "train.py": "import json, helper; print(helper.x)",
        "helper.py": "x = 1",
    },
    "package": {
        "train.py": "from model import net; print(net.size)",
        "model/__init__.py": "from model.sizes import size",
        "model/sizes.py": "size = 3",
        "model/net.py": "from . import size; from .parts.layer import depth; size += depth",
        "model/parts/__init__.py": "",
        "model/parts/layer.py": "from ..sizes import size as depth",
    },
    "import in a function": {
        "train.py": "def run():\n    import late\n    return late.x\nprint(run())",
        "late.py": "x = 2",
    },
    "folder without __init__.py": {
        "train.py": "import parts.sub.one; from parts import two; print(parts.sub.one.x, two.x)",
        "parts/sub/one.py": "x = 1",
        "parts/two.py": "x = 2",
    },
    "script in a subfolder": {
        "scripts/train.py": "import helper; print(helper.x)",
        "scripts/helper.py": "x = 1",
    },
    "names in other alphabets": {
        "train.py": "import größe, 模型.大小; print(größe.é, 模型.大小.x)",
        "größe.py": "é = 1",
        "模型/大小.py": "x = 2",
    },
    "line endings of Windows": {
        "train.py": "import helper\r\nprint(repr(helper.text))\r\n",
        "helper.py": "text = '''a\r\nb'''\r\n",
    },
    "circular imports": {
        "train.py": "import one; print(one.two.one.x)",
        "one.py": "x = 1\nimport two",
        "two.py": "import one",
    },
    "optional import": {
        "train.py": "try:\n    import missing.part\nexcept ImportError:\n    print('without')",
    },
}
NOT_SENT = {"other.py": "x = 1", "data/photos.txt": "1 2 3", "model.safetensors": "0"}


def write(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode())


def load(script: Path) -> Config:
    return configs.load({"workers": 2, "script": {"file": str(script)}})


def output_of(script: Path) -> str:
    """Return what a script prints, and its error."""
    done = subprocess.run([sys.executable, script], cwd="/", capture_output=True, text=True)
    error = done.stderr.strip().rpartition("\n")[2]
    return done.stdout + error.replace(str(script.parent), "")


@pytest.mark.parametrize("files", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize("inside", [True, False])
def test_a_received_script_runs_as_at_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], inside: bool
) -> None:
    """Whether decent was started in the project's folder or elsewhere."""
    home = tmp_path / "home"
    write(home, files | NOT_SENT)
    monkeypatch.chdir(home if inside else tmp_path.parent)
    script = home / next(iter(files))
    offer = OfferedRun.of(load(script))
    offer.write_files(tmp_path / "friend")
    received = offer.settings_for_folder(tmp_path / "friend")["script.file"]
    assert output_of(Path(received)) == output_of(script)
    assert len(offer.files) == len(files)
    assert all(text.encode() in offer.files.values() for text in files.values())


MODULES = "a", "b", "p.c", "p.d", "p.q.e", "p.q.f"
FORMS = (
    "import {name}",
    "from {parent} import {last}",
    "def f():\n    import {name} as m\nf()",
    "from .{last} import x",
    "from .. import {last}",
    "from {name} import *",
)


@st.composite
def projects(draw: st.DrawFn) -> dict[str, str]:
    """Return a script and modules that import each other in many ways."""
    packages = draw(st.sets(st.sampled_from(["p", "p.q"])))
    files = {}
    for module in ("train", *MODULES, *(f"{package}.__init__" for package in packages)):
        lines = [f"x = {module!r}"]
        for name in draw(st.lists(st.sampled_from(MODULES), max_size=2)):
            parent, _, last = name.rpartition(".")
            form = draw(st.sampled_from(FORMS))
            lines.append(form.format(name=name, parent=parent or name, last=last))
        files[f"{module.replace('.', '/')}.py"] = "\n".join([*lines, f"print({module!r})"])
    return files


@given(projects())
@settings(max_examples=30, deadline=None)
def test_all_imported_modules_are_sent(
    tmp_path_factory: pytest.TempPathFactory, files: dict[str, str]
) -> None:
    home, friend = (tmp_path_factory.mktemp(name) for name in ("home", "friend"))
    write(home, files)
    OfferedRun.of(load(home / "train.py")).write_files(friend)
    assert output_of(friend / "train.py") == output_of(home / "train.py")


def test_links_are_followed_in_the_project_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "home"
    write(home, {"train.py": "import one, two.three", "src/a.py": "", "src/b/three.py": ""})
    write(tmp_path, {"outside.py": "import os"})
    (home / "one.py").symlink_to("src/a.py")
    (home / "two").symlink_to(home / "src/b")
    monkeypatch.chdir(home)
    assert {*OfferedRun.of(load(home / "train.py")).files} == {"train.py", "one.py", "two/three.py"}
    (home / "one.py").unlink()
    (home / "one.py").symlink_to(tmp_path / "outside.py")
    with pytest.raises(ConfigError):
        OfferedRun.of(load(home / "train.py"))


@pytest.mark.parametrize("home_of_package", ["home", "home/src", "home/libs/one", "elsewhere"])
def test_packages_on_the_import_path_are_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home_of_package: str
) -> None:
    """Also a module whose name is computed, and the settings of the package."""
    script = "import own_net, importlib; print(importlib.import_module('own_net.' + 'wide').x)"
    package = {
        "own_net/__init__.py": "from .base import x",
        "own_net/base.py": "x = 1",
        "own_net/wide.py": "x = open(__file__[:-2] + 'yaml').read()",
        "own_net/wide.yaml": "width: 9",
        "own_net/unused.py": "",
    }
    write(tmp_path / "home", {"scripts/train.py": script})
    write(tmp_path / home_of_package, package)
    monkeypatch.chdir(tmp_path / "home")
    monkeypatch.syspath_prepend(tmp_path / home_of_package)
    opened = [str(tmp_path / home_of_package / f"own_net/wide.{kind}") for kind in ("py", "yaml")]
    offer = OfferedRun.of(load(Path("scripts/train.py")), opened=opened)
    assert len(offer.files) == 5
    offer.write_files(tmp_path / "friend")
    monkeypatch.setenv("PYTHONPATH", "")
    offer.trust_received_code(tmp_path / "friend")
    assert output_of(tmp_path / "friend/scripts/train.py") == "width: 9\n"


OPENED = {
    "run.yaml": True,
    "hparams.json": True,
    "configs/model/base.toml": True,
    "conf/train.json": True,
    "plugins/loaded_by_path.py": True,
    ".env": False,
    "table.csv": False,
    "patients/1.json": False,
    "base/config.json": False,
    "base/model.safetensors": False,
    "photos/1.yaml": False,
    "photos/1.png": False,
}


def test_of_the_opened_files_only_code_and_settings_are_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {"train.py": "", "unopened.yaml": "", **dict.fromkeys(OPENED, "{}")})
    monkeypatch.chdir(tmp_path)
    offer = OfferedRun.of(
        load(tmp_path / "train.py"), opened=[str(tmp_path / each) for each in OPENED]
    )
    assert {*offer.files} == {"train.py", *(name for name, is_sent in OPENED.items() if is_sent)}
    named = [each.path for each in offer.requirements.data]
    assert named == [".env", "table.csv", "patients", "base", "photos"]


TASK = "from lines.noise import level\ndef Line(): ...\n"


@pytest.mark.parametrize("task", ["tasks/line.py:Line", "tasks.line:Line"])
def test_files_that_the_configuration_names_are_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str
) -> None:
    home = tmp_path / "home"
    write(home, {"tasks/line.py": TASK, "lines/noise.py": "level = 1"})
    topology.save(topology.family("ring", 4), home / "graphs.toml")
    monkeypatch.chdir(home)
    config = configs.load({"task": {"name": task}, "topology": {"name": "graphs.toml"}})
    terms = LaunchSettings.of(config, [0])
    offer = OfferedRun.of(config)
    assert {*offer.files} == {"tasks/line.py", "lines/noise.py", "graphs.toml"}

    friend = tmp_path / "friend"
    offer.write_files(friend)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "")
    monkeypatch.setenv("DECENT_TRUST", "")
    monkeypatch.setattr(sys, "path", [*sys.path])
    offer.trust_received_code(friend)
    received = configs.from_dict(received_config(terms.settings, offer, friend))
    LaunchSettings.of(received, [1]).check(terms, "the first machine")
    assert received.make_topology() == config.make_topology()


def test_what_cannot_be_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / "home"
    write(home, {"train.py": "import big", "big.py": "#" * MAX_BYTES})
    ring = topology.family("ring", 2)
    topology.save(ring, tmp_path / "ring.toml")
    keys = tuple(new_keys().public for _ in range(2))
    topology.save(replace(ring, keys=keys), home / "keys.toml")
    monkeypatch.chdir(home)
    impossible = [
        {"script": {"file": "train.py"}},
        {"topology": {"name": "../ring.toml"}},
        {"topology": {"name": "keys.toml"}},
        {"task": {"name": "../line.py:Line"}},
        {"task": {"name": "json:loads"}},
        {"script": {"module": "http.server"}},
        {"script": {"command": "pytest"}},
    ]
    for tables in impossible:
        with pytest.raises(ConfigError):
            OfferedRun.of(configs.load({"workers": 2, **tables}))


@pytest.mark.parametrize(
    "names",
    [
        {"script.file": "/home/me/train.py"},
        {"script.module": "http.server"},
        {"script.command": "pytest"},
        {"topology.name": "../x.toml"},
    ],
)
def test_a_run_uses_only_files_that_it_sends(tmp_path: Path, names: dict[str, str]) -> None:
    with pytest.raises(DamagedFile):
        OfferedRun(names=names).write_files(tmp_path)
