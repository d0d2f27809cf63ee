"""A library that has moved a class which decent patches is named. One that lacks it is not."""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
from attached.compare import Comparison
from attached.conftest import project as project
from attached.test_loops import PLAIN
from real.runs import Project

from decent.errors import ConfigError
from decent.process.attaching import FRAMEWORKS
from decent.runtime.shared import moved_classes, patching
from decent.runtime.shared.moved_classes import CLASSES, OPACUS
from integrations.test_patches import IMITATED, check_undivided

LIBRARIES = {module.partition(".")[0] for module in CLASSES}


def write_library(folder: Path, module: str, text: str, start: str = "") -> None:
    """Write a library of version 9.9 that has `text` in `module`, and imports with `start`."""
    file = folder / f"{module.replace('.', '/')}.py"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    (folder / module.partition(".")[0] / "__init__.py").write_text(f"__version__ = '9.9'\n{start}")


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder whose libraries take the place of the real ones, with decent's check in effect."""

    def loaded() -> list[str]:
        return [name for name in sys.modules if name.partition(".")[0] in LIBRARIES]

    for name in loaded():
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.setattr(patching, "missing", [])
    moved_classes.check_after_imports()
    yield tmp_path
    for name in loaded():
        del sys.modules[name]


def test_each_patched_module_has_a_class() -> None:
    assert CLASSES.keys() == FRAMEWORKS.keys()


def test_the_installed_libraries_have_their_classes_in_place() -> None:
    for module, kind in CLASSES.items():
        if not module.startswith(IMITATED):
            assert getattr(import_module(module), kind).__module__ == module


@pytest.mark.parametrize("module", CLASSES)
def test_a_moved_class_is_named_when_its_library_is_imported(watched: Path, module: str) -> None:
    library = module.partition(".")[0]
    write_library(watched, f"{library}.new", f"class {CLASSES[module]}: ...", "from . import new")
    text = f"{library} 9.9 lacks {module}.{CLASSES[module]}"
    if module == OPACUS:
        with pytest.raises(ConfigError, match=text):
            import_module(library)
    else:
        import_module(library)
        assert patching.missing == [text]


@pytest.mark.parametrize("module", CLASSES)
@pytest.mark.parametrize("case", ["in place", "not loaded", "absent", "of another library"])
def test_nothing_else_is_taken_for_a_move(watched: Path, module: str, case: str) -> None:
    library = module.partition(".")[0]
    kind = CLASSES[module]
    place, start = {
        "in place": (module, f"from {module} import {kind}"),
        "not loaded": (module, "def __getattr__(name): raise RuntimeError"),
        "absent": (f"{library}.unused", ""),
        "of another library": (f"{library}.unused", f"from pathlib import Path as {kind}"),
    }[case]
    write_library(watched, place, f"class {kind}: ...", start)
    import_module(library)
    assert patching.missing == []


@pytest.mark.real
def test_a_run_goes_on_undivided_if_the_class_is_loaded_later(project: Project) -> None:
    write_library(project.folder, "torchdata.new", "class StatefulDataLoader: ...")
    both = Comparison(project, f"import torchdata.new\n{PLAIN}")
    check_undivided(both, "torchdata 9.9 lacks torchdata.stateful_dataloader")
