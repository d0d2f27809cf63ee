"""A machine that joins learns what it lacks, before any code runs."""

import json
import shlex
import subprocess
import sys
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from packaging.requirements import Requirement

from decent import config as configs
from decent.errors import ConfigError, RuntimeFault
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends import invitation
from decent.launcher.friends.data import OutgoingFiles
from decent.launcher.friends.environment import VirtualEnvironment
from decent.launcher.friends.invitation import OfferedRun
from decent.launcher.friends.requirements import RequiredDataPath, RequiredLibrary, Requirements
from launcher.test_project import write


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def requirements_of(files: dict[str, str], *arguments: str) -> Requirements:
    write(Path(), files)
    config = configs.load({"script": {"file": "train.py", "arguments": arguments}})
    return OfferedRun.of(config).requirements


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os, decent, numpy.linalg as la", {"numpy": True}),
        ("from sklearn import svm\nimport PIL.Image", {"sklearn": True, "PIL": True}),
        ("import helper", {"scipy": True}),
        ("try:\n    import helper\nexcept ImportError:\n    pass", {"scipy": False}),
        ("def main():\n    import numpy", {"numpy": False}),
        ("if False:\n    import not_installed_anywhere", {}),
    ],
)
def test_the_libraries_are_those_that_the_code_imports(
    source: str, expected: dict[str, bool]
) -> None:
    found = requirements_of({"train.py": source, "helper.py": "import scipy"})
    assert {each.module: each.required for each in found.libraries} == expected | {"torch": True}
    assert found.check([], []) == []


def test_names_and_versions_are_those_of_pip() -> None:
    found = requirements_of({"train.py": "import sklearn, PIL, zmq, numpy"})
    listed = [sys.executable, "-m", "pip", "list", "--format=freeze"]
    installed = subprocess.run(listed, capture_output=True, text=True, check=True).stdout.lower()
    assert len(found.libraries) == 5
    for each in found.libraries:
        assert f"\n{each.distribution}=={each.version}".lower() in installed


def test_a_library_from_elsewhere_is_not_taken_from_an_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write(Path("site-packages"), {"private_tools.py": ""})
    monkeypatch.syspath_prepend(Path("site-packages").resolve())
    found = requirements_of({"train.py": "import private_tools"})
    Path("site-packages/private_tools.py").unlink()
    monkeypatch.syspath_prepend(Path().resolve())  # which also empties the caches
    with pytest.raises(ConfigError, match="for private_tools") as error:
        found.check([], [])
    assert "pip" not in str(error.value)


def test_what_a_trainer_was_seen_to_import_is_listed_once() -> None:
    """trl needs peft only with some options, and pyarrow through another library."""
    config = configs.load({"script": {"command": "trl"}})
    opened = [str(find_spec(name).origin) for name in ("peft", "pyarrow", "numpy", "json")]
    needs = OfferedRun.of(config, opened=opened).requirements
    found = {each.module: each.required for each in needs.libraries}
    assert found == {"torch": True, "trl": True, "peft": False}
    assert f"pyarrow=={metadata.version('pyarrow')}" in needs.versions
    assert not [each for each in needs.versions if each.startswith(("torch=", "numpy="))]


def test_a_library_that_cannot_be_installed_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VirtualEnvironment, "_install", lambda self, libraries, *_: False)
    optional = RequiredLibrary("absent", False, "absent", "1")
    environment = VirtualEnvironment(
        Requirements([optional, RequiredLibrary("other", True, "decent", "1")])
    )
    assert environment.pins == ["absent==1"]
    [warning] = environment.install(print)
    assert "absent==1 cannot be installed" in warning
    with pytest.raises(RuntimeFault, match="absent==1 cannot be installed"):
        VirtualEnvironment(Requirements([RequiredLibrary("absent", True, "absent", "1")])).install(
            print
        )


def test_one_command_installs_all_that_is_missing() -> None:
    missing = [
        RequiredLibrary("absent_a", True, "absent-a", "1.2"),
        RequiredLibrary("absent_b", False, "b", "3"),
    ]
    with pytest.raises(ConfigError, match=r"-m pip install absent-a==1\.2 b==3$"):
        Requirements(missing).check([], [])
    [warning] = Requirements(missing[1:]).check([], [])
    assert warning.endswith("pip install b==3")


def test_another_version_is_named_unless_it_is_a_patch() -> None:
    major, minor, _ = np.__version__.split(".", 2)
    assert (
        Requirements([RequiredLibrary("numpy", True, "numpy", f"{major}.{minor}.99")]).check([], [])
        == []
    )
    [warning] = Requirements([RequiredLibrary("numpy", True, "numpy", "1.0.0")]).check([], [])
    assert f"numpy {np.__version__} instead of 1.0.0" in warning


odd = st.text() | st.sampled_from(["--index-url=x", "a; rm", "git+https://x", "a\n", "1", "a"])


@given(odd, odd)
def test_the_command_has_only_names_and_versions(distribution: str, version: str) -> None:
    with pytest.raises(ConfigError) as error:
        Requirements([RequiredLibrary("absent", True, distribution, version)]).check([], [])
    for word in shlex.split(error.value.remedy.partition("pip install ")[2]):
        assert not word.startswith("-")
        assert Requirement(word).url is None


OPTION = "parser.add_argument('-d', '--data', default=Path('photos'))"


@pytest.mark.parametrize(
    ("source", "arguments", "expected"),
    [
        (
            "open('a.txt'); save('new.pt'); x = ['empty', 'train.py', '.', '']",
            [],
            [RequiredDataPath("a.txt")],
        ),
        (OPTION, [], [RequiredDataPath("photos", "--data")]),
        (OPTION, ["--data", "a.txt"], [RequiredDataPath("a.txt", "--data")]),
        (
            OPTION,
            ["--data=a.txt", "photos/"],
            [RequiredDataPath("a.txt", "--data"), RequiredDataPath("photos/")],
        ),
        ("x = 'a' * 9, '" + "b" * 300 + "', '\\0'", ["--epochs", "3"], []),
    ],
)
def test_the_data_are_the_paths_that_exist(
    source: str, arguments: list[str], expected: list[RequiredDataPath]
) -> None:
    Path("empty").mkdir()
    files = {"train.py": source, "a.txt": "text", "photos/1.png": ""}
    assert requirements_of(files, *arguments).data == expected


def test_missing_data_are_named_unless_the_friend_names_its_own() -> None:
    needs = Requirements(data=[RequiredDataPath("photos", "--data")])
    Path("mine").mkdir()
    assert "'photos'" in needs.check([], [])[0]
    assert "-- --data PATH" in needs.check([], [])[0]
    assert needs.check(["--data", "mine"], []) == needs.check(["--data=mine"], []) == []
    assert "'mien'" in needs.check(["--data", "mien"], [])[0]


def test_a_friend_has_to_name_the_model_and_the_data_to_finetune() -> None:
    task = {"name": "finetune", "options": {"model": "gpt2", "data": "chats.jsonl"}}
    needs = OfferedRun.of(configs.load({"task": task})).requirements
    assert {"peft", "transformers"} <= {each.module for each in needs.libraries if each.required}
    with pytest.raises(ConfigError, match=r"model = 'gpt2'.*--set model=PATH$"):
        needs.check([], ["data=mine.jsonl"])
    assert needs.check([], ["data=mine.jsonl", "task.options.model=gpt2"]) == []


@pytest.mark.parametrize(
    ("task", "settings"),
    [
        ({"name": "finetune", "options": {"model": "/ward7/base", "data": "ward7.jsonl"}}, []),
        ({"name": "ridge", "options": {"file": "tables/ward7.csv"}}, ["work.data=private"]),
    ],
)
def test_the_paths_of_a_private_task_stay_and_a_friend_has_to_name_others(
    task: dict[str, object], settings: list[str]
) -> None:
    config = configs.load({"task": task}, settings)
    received = OfferedRun.unpack(OfferedRun.of(config).pack())
    assert "ward7" not in repr([received, LaunchSettings.of(config, [0])])
    with pytest.raises(ConfigError, match=r"has its own .*--set \w+=PATH"):
        received.requirements.check([], [])


@pytest.mark.parametrize(
    ("installer", "channel", "pin"),
    [
        ("conda", "https://conda.anaconda.org/conda-forge", "some_ops==0.8"),
        ("conda\n", "https://repo.anaconda.com/pkgs/main", "some_ops==0.8"),
        ("conda", "file:///home/me/conda-bld", ""),
        ("pip", "https://conda.anaconda.org/conda-forge", ""),
    ],
)
def test_public_packages_of_conda_can_be_installed(
    monkeypatch: pytest.MonkeyPatch, installer: str, channel: str, pin: str
) -> None:
    site = "lib/python3.11/site-packages"
    info = f"{site}/some_ops-0.8.dist-info"
    files = {
        f"{site}/some_ops.py": "",
        f"{info}/METADATA": "Name: some-ops\nVersion: 0.8",
        f"{info}/INSTALLER": installer,
        f"{info}/direct_url.json": '{"dir_info": {}, "url": "file:///build/work"}',
    }
    record = {"url": f"{channel}/noarch/py-ops-0.8-0.conda", "files": [*files]}
    write(Path("env"), {**files, "conda-meta/py-ops-0.8-0.json": json.dumps(record)})
    monkeypatch.syspath_prepend(Path("env", site).resolve())
    assert requirements_of({"train.py": "import some_ops"}).libraries[0].pin == pin


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        (r".\data\a.txt", "./data/a.txt"),
        (r"--data=data\a.txt", "--data=data/a.txt"),
        ("data\\", "data/"),
        (r"data\*.txt", "data/*.txt"),
        (r"--out=.\new\model", "--out=./new/model"),
        (r"layers\.\d+", r"layers\.\d+"),
        (r"\n", r"\n"),
        (r"C:\data", r"C:\data"),
    ],
)
@pytest.mark.parametrize("is_windows", [False, True])
def test_paths_of_windows_are_sent_with_slashes(
    monkeypatch: pytest.MonkeyPatch, typed: str, sent: str, is_windows: bool
) -> None:
    monkeypatch.setattr(invitation, "WINDOWS", is_windows)
    Path("data").mkdir()
    assert invitation.with_forward_slashes([typed]) == (sent if is_windows else typed,)


def test_an_offer_from_windows_fits_the_arguments_that_are_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(invitation, "WINDOWS", True)
    write(Path(), {"train.py": "", "data/a.txt": "a", "own/b.txt": "b", "conf/c.yaml": "c: 1"})
    words = [r".\data\a.txt", r"own\b.txt", r"conf\c.yaml"]
    config = configs.load({"script": {"file": "train.py", "arguments": words}})
    offer = OfferedRun.of(config, OutgoingFiles([Path("data")], words))
    received = offer.arguments_for_folder(Path("there"), invitation.with_forward_slashes(words))
    assert received == ["./data/a.txt", "own/b.txt", str(Path("there/conf/c.yaml"))]
    assert offer.requirements.data == [RequiredDataPath("own/b.txt")]
