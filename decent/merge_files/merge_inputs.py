"""The models that a merge reads from files, tensor by tensor.

A model may be one file, or several shards listed in an index. Its tensors may have the names of the
plain model or those that a wrapper gives them.
"""

import copy
import shutil
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from decent.errors import ModelError
from decent.files.run_folder import ADAPTER, ADAPTER_CONFIG, RunFolder
from decent.model.model_file import open_model, read_aliases
from decent.model.modules import without_wrappers

MODELS = "model", "diffusion_pytorch_model", "adapter_model", "pytorch_lora_weights"
"""beginnings of the names that transformers, diffusers and peft give to files with weights"""
WEIGHTS = ".safetensors", ".bin", ".pt", ".pth", ".gguf", ".h5", ".msgpack", ".onnx", ".xxh3"
"""the endings of files with weights, and of their digests"""
INDEX_REMEDY = 'an index is JSON with "weight_map", which gives the file of each tensor'


class MergeInput:
    """A model to merge, read lazily from safetensors files. `ties` maps aliases to names."""

    def __init__(self, path: Path, files: dict[str, Any]) -> None:
        """Wrap the model at `path`; `files` maps each tensor's name to its open file."""
        self.path = path
        self._files = files
        self.metadata: dict[str, str] = {}
        if files:
            self.metadata = dict(next(iter(files.values())).metadata() or {})
        self.ties = read_aliases(path, self.metadata, files)
        self.names = [*files, *self.ties]
        self._orders: dict[str, tuple[int, list[int]]] = {}

    def reorder(self, name: str, axis: int, order: list[int]) -> None:
        """Read a tensor in this `order` along an axis from now on."""
        self._orders[self.ties.get(name, name)] = axis, order

    def rename(self, names: dict[str, str]) -> None:
        """Use new names for all tensors; `names`: name in the file → new name."""
        self._stored_names = {names[stored]: stored for stored in self._files}
        self.ties = {names[alias]: names[name] for alias, name in self.ties.items()}
        self.names = [*self._stored_names, *self.ties]

    def without(self, names: Collection[str]) -> MergeInput:
        """Return this model without the tensors of these names, and without their aliases."""
        removed = {self.ties.get(name, name) for name in names}
        rest = copy.copy(self)
        rest._stored_names = {k: v for k, v in self._stored_names.items() if k not in removed}
        rest.ties = {alias: name for alias, name in self.ties.items() if name not in removed}
        rest.names = [*rest._stored_names, *rest.ties]
        return rest

    @property
    def groups(self) -> set[frozenset[str]]:
        """The sets of names that belong to one tied tensor, whichever name it is stored under."""
        groups: dict[str, set[str]] = {}
        for alias, name in self.ties.items():
            groups.setdefault(name, {name}).add(alias)
        return set(map(frozenset, groups.values()))

    def tensor(self, name: str) -> Tensor:
        """Read a tensor."""
        name = self.ties.get(name, name)
        stored = self._stored_names[name]
        found: Tensor = self._files[stored].get_tensor(stored)
        if name in self._orders:
            axis, order = self._orders[name]
            return found.index_select(axis, torch.tensor(order))
        return found

    def kinds(self) -> dict[str, tuple[str, list[int]]]:
        """Return each tensor's dtype in safetensors, and its shape, without reading its values."""
        found = {}
        for name, stored in self._stored_names.items():
            part = self._files[stored].get_slice(stored)
            found[name] = part.get_dtype(), list(part.get_shape())
        return found | {alias: found[name] for alias, name in self.ties.items()}


def model_in_folder(folder: Path) -> Path:
    """Return the model file, or the index of its shards, in a folder that transformers, diffusers
    or peft have saved.

    A file with the whole model is preferred, as these libraries do: an index next to it is left
    over from an earlier save. So is a file without a variant, such as "fp16", in its name.
    """
    for name in MODELS:
        for pattern in (f"{name}.safetensors", f"{name}.*.safetensors", f"{name}.*index*.json"):
            found = sorted(path for path in folder.glob(pattern) if "-of-" not in path.name)
            if len(found) > 1:
                names = ", ".join(path.name for path in found)
                remedy = "give the path of one of these files"
                raise ModelError(f"{folder} contains several models: {names}", remedy=remedy)
            if found and name == "model" and (folder / ADAPTER).exists():
                remedy = "give the path of one of them"
                raise ModelError(f"{folder} contains a model and an adapter", remedy=remedy)
            if found:
                return found[0]
    for path in sorted(folder.glob("*model*.bin")):
        remedy = "load it, and call save_pretrained() again, which writes safetensors files"
        raise ModelError(f"{path} was written by torch.save, not by safetensors", remedy=remedy)
    names = " nor ".join(f"{name}.safetensors" for name in MODELS)
    raise ModelError(f"{folder} contains neither {names}", remedy="give the path of the model file")


def file_name(model: Path) -> str:
    """Return the name of the single, unsharded file for `model`, such as `model.safetensors`."""
    return f"{model.name.partition('.')[0]}.safetensors"


def copy_companion_files(folder: Path, out: Path) -> list[str]:
    """Copy a model's other files, such as its configuration and tokenizer, from `folder` to `out`.

    Files with weights are not copied, and files that `out` has already stay. Of a run folder, only
    the adapter's configuration is copied: the other files describe the run. Returns the names of
    the copies.
    """
    files = sorted(path for path in folder.iterdir() if path.is_file())
    if RunFolder(folder).summary.exists():
        files = [path for path in files if path.name == ADAPTER_CONFIG]
    companions = [
        path
        for path in files
        if ".index." not in path.name and path.suffix not in WEIGHTS
        if not (out / path.name).exists()
    ]
    for path in companions:
        shutil.copyfile(path, out / path.name)
    return [path.name for path in companions]


def open_tensors(path: Path, stack: ExitStack) -> dict[str, Any]:
    """Open a model's files, and return for each tensor the file that holds it.

    An index is JSON whose `weight_map` gives, for each tensor, the name of a file in the same
    folder (https://huggingface.co/docs/transformers/big_models).
    """
    if path.suffix != ".json":
        file = stack.enter_context(open_model(path))
        return dict.fromkeys(file.keys(), file)
    index = _read_index(path)
    files = dict[str, Any]()
    tensors = dict[str, set[str]]()
    for shard in sorted({*index.values()}):
        files[shard] = stack.enter_context(open_model(path.parent / shard))
        tensors[shard] = {*files[shard].keys()}
    for tensor, shard in index.items():
        if tensor not in tensors[shard]:
            raise ModelError(
                f"{path.parent / shard} has no tensor {tensor}, although {path} lists it there",
                remedy="download the model again, with all its shards",
            )
    return {tensor: files[shard] for tensor, shard in index.items()}


def weight_files(path: Path) -> list[Path]:
    """Return the files that hold a model's weights: the shards of an index, or `path` itself."""
    if path.suffix != ".json":
        return [path]
    return [path.parent / shard for shard in sorted({*_read_index(path).values()})]


def _read_index(path: Path) -> dict[str, str]:
    """Return the name of the shard that holds each tensor."""
    with ModelError.about(f"{path} cannot be read as an index of shards", remedy=INDEX_REMEDY):
        content = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        index = msgspec.convert(content.get("weight_map"), dict[str, str])
    if not index:
        raise ModelError(
            f"{path} cannot be read as an index of shards: it lists no tensors", remedy=INDEX_REMEDY
        )
    for shard in index.values():
        if Path(shard).name != shard:
            raise ModelError(
                f"{path} refers to shard {shard!r}, which is not in the same folder",
                remedy="move all shards next to the index, and give their names alone",
            )
    return index


def align_names(models: Sequence[MergeInput]) -> None:
    """Rename the tensors of all models so that equal tensors have equal names, without wrappers.

    `module.` may belong to the model itself. So it is removed only where the names of the models
    would differ otherwise, and kept where two tensors of a model would get the same name.
    """
    levels: list[Callable[[str], str]] = [
        partial(without_wrappers, parallel=True),
        without_wrappers,
        str,
    ]
    all_names = [model.names for model in models]
    shorten = next(
        level
        for level in levels
        if all(len({*map(level, names)}) == len(names) for names in all_names)
    )
    plain = without_wrappers if shorten is levels[0] else shorten
    variants: dict[str, set[str]] = defaultdict(set)
    for names in all_names:
        for name in names:
            variants[shorten(name)].add(plain(name))
    for model in models:
        renamed = {}
        for name in model.names:
            agree = len(variants[shorten(name)]) == 1
            renamed[name] = plain(name) if agree else shorten(name)
        model.rename(renamed)
