"""A friend gets the torchvision of their torch's build. pip reads indexes in a folder."""

import os
import zipfile
from pathlib import Path

import pytest

from decent.errors import RuntimeFault
from decent.launcher.friends.environment import VirtualEnvironment
from decent.launcher.friends.invitation import OfferedRun
from decent.launcher.friends.readiness import Readiness
from decent.launcher.friends.requirements import RequiredLibrary, Requirements
from decent.system import torch_build

pytestmark = pytest.mark.real
BROKEN = "raise RuntimeError('operator torchvision::nms does not exist')"
OPTIONAL = Requirements([RequiredLibrary("torchvision", False, "torchvision", "1")])
INDIRECT = Requirements([RequiredLibrary("zoo", True, "zoo", "1")], versions=["torchvision==1"])


def publish(index: str, name: str, version: str, source: str, needs: str = "") -> None:
    file = Path(index, name, f"{name}-{version}-py3-none-any.whl")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.with_name("index.html").write_text(f'<!DOCTYPE html><a href="{file.name}">wheel</a>')
    about = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}"
    with zipfile.ZipFile(file, "w") as wheel:
        wheel.writestr(f"{name}.py", source)
        info = f"{name}-{version}.dist-info"
        wheel.writestr(f"{info}/METADATA", about)
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", f"{name}.py,,\n{info}/METADATA,,\n{info}/WHEEL,,\n")


@pytest.fixture(autouse=True)
def indexes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [each for each in os.environ if each.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_DISABLE_PIP_VERSION_CHECK", "1")
    monkeypatch.setenv("PIP_INDEX_URL", (tmp_path / "pypi").as_uri())
    monkeypatch.setattr(torch_build, "INDEXES", tmp_path.as_uri())
    monkeypatch.setattr(torch_build, "build_name", lambda: "cu128")
    publish("pypi", "torchvision", "1", BROKEN)
    publish("pypi", "zoo", "1", "import torchvision", "Requires-Dist: torchvision")


@pytest.mark.long(unless=["needs0"])
@pytest.mark.parametrize("needs", [OPTIONAL, INDIRECT])
def test_it_comes_from_the_index_of_the_build(needs: Requirements) -> None:
    publish("cu128", "torchvision", "1+cu128", "")
    environment = VirtualEnvironment(needs)
    assert environment.install(print) == []
    assert environment.exists
    assert torch_build.import_error("torchvision", str(environment.python)) == ""


def test_a_broken_one_is_removed_if_the_run_can_do_without() -> None:
    environment = VirtualEnvironment(OPTIONAL)
    [warning] = environment.install(print)
    assert "nms does not exist" in warning
    assert "No module" in torch_build.import_error("torchvision", str(environment.python))


def test_a_broken_one_that_the_run_needs_is_an_error() -> None:
    environment = VirtualEnvironment(INDIRECT)
    with pytest.raises(RuntimeFault, match="torchvision does not fit torch"):
        environment.install(print)
    assert not environment.exists


def test_another_build_that_can_be_imported_is_named() -> None:
    publish("pypi", "torchvision", "1", "")
    [warning] = VirtualEnvironment(OPTIONAL).install(print)
    assert "may lack operators for the GPU" in warning


def test_the_friends_own_broken_one_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("torchvision.py").write_text(BROKEN)
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.setenv("PYTHONPATH", str(Path.cwd()))
    [warning] = Readiness(OfferedRun(requirements=INDIRECT), []).warnings()
    assert "nms does not exist" in warning
