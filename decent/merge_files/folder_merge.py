"""Merge models in folders, as the libraries of Hugging Face save them.

A model of sentence-transformers, or a pipeline of diffusers, has further modules in subfolders,
which a file lists. Each is merged like a model of its own.
"""

import json
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from decent.errors import ModelError
from decent.files.outputs import check_folder
from decent.files.run_folder import RunFolder
from decent.merge_files.file_merge import MergedFile
from decent.merge_files.meanings import check_same_module
from decent.merge_files.merge_inputs import (
    WEIGHTS,
    copy_companion_files,
    file_name,
    model_in_folder,
)

MergeFiles = Callable[[Sequence[Path], Path, Path | None], MergedFile]
"""merges the files of models into a new one; the last argument is their base"""


class MergedFolder(NamedTuple):
    """The report of a merge of model folders: merged weight files, copied files and warnings."""

    files: dict[Path, MergedFile]
    copied: list[str]
    warnings: list[str]


def model_file(path: Path) -> Path:
    """Return the file of a model that is given as a file or a folder."""
    return model_in_folder(path) if path.is_dir() else path


def merge_folders(
    models: Sequence[Path],
    out: Path,
    base: Path | None,
    merge: MergeFiles,
    is_same_config: bool = False,
) -> MergedFolder:
    """Merge `models`, of which the first is a folder, into the new or empty folder `out`.

    Raises ModelError, and then leaves nothing in `out`.
    """
    check_folder(out)  # all that is in it may be deleted below
    first = models[0]
    modules = _listed_modules(first)
    done = MergedFolder({}, [], [])
    existed = out.exists()
    try:
        for module in ["", *modules]:
            folders = [each / module for each in models]
            if _has_weights(folders[0]) or not modules:
                files = [*map(model_file, _require_subfolders(folders))]
                start = base and model_file(base / module)
                target = out / module / file_name(files[0])
                done.files[target] = merge(files, target, start)
            elif not is_same_config:
                check_same_module(folders)
            (out / module).mkdir(parents=True, exist_ok=True)
            copied = copy_companion_files(folders[0], out / module)
            done.copied.extend(Path(module, name).as_posix() for name in copied)
    except BaseException:
        shutil.rmtree(out, ignore_errors=True)
        if existed:
            out.mkdir(exist_ok=True)
        raise
    others = [each.name for each in _subfolders(first) if each.name not in modules]
    if others and not RunFolder(first).summary.exists():
        done.warnings.append(f"these subfolders of {first} were left out: {', '.join(others)}")
    return done


def _require_subfolders(folders: Sequence[Path]) -> Iterator[Path]:
    for folder in folders:
        if not folder.exists() and folder.parent.is_dir() and folder.name == folders[0].name:
            raise ModelError(
                f"{folder.parent} has no subfolder {folder.name}, but {folders[0].parent} has",
                remedy="merge only models with the same modules",
            )
        yield folder


def _has_weights(folder: Path) -> bool:
    return any(path.suffix in WEIGHTS for path in folder.iterdir())


def _subfolders(folder: Path) -> list[Path]:
    return sorted(each for each in folder.iterdir() if each.is_dir() and each.name[0] != ".")


def _listed_modules(folder: Path) -> list[str]:
    """Return the subfolders that belong to the model in `folder`."""
    names = {"additional_chat_templates"}
    for path in (folder / "modules.json", folder / "model_index.json"):
        if path.is_file():
            with ModelError.about(path, remedy="save the model again"):
                listed = json.loads(path.read_bytes())
                names.update(listed if isinstance(listed, dict) else (x["path"] for x in listed))
    return [each.name for each in _subfolders(folder) if each.name in names]
