"""Models as safetensors files: written completely or not at all, and read back unchanged.

A file is eight bytes N (uint64, little-endian), N bytes of JSON that give the dtype, shape and
position of each tensor, then the tensors' bytes (https://github.com/huggingface/safetensors). Tied
tensors are stored once, and the metadata lists their other names. Names are those of the plain
model, without the prefixes that torch.compile and other wrappers add.
"""

import errno
import json
import os
import re
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import _TYPES, save_file
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from decent import compat
from decent.errors import ModelError
from decent.files import digests
from decent.files.writing import replacing_atomically
from decent.model.frozen import is_name_under
from decent.model.memory import (
    has_storage,
    local_shard,
    memory_view,
    overlapping_pairs,
    overlaps_itself,
)
from decent.model.modules import without_wrapper_prefix
from decent.model.vector import learnable_parameters

ALIASES = "decent.aliases"
"""metadata: the other names of tied tensors"""
ORDER = "decent.order"
"""metadata: the names of the learnable parameters in the order of the flat vector"""
DTYPES = frozenset(_TYPES.values())
"""the dtypes that safetensors can store"""
FOR_TRANSFORMERS = {"format": "pt"}
"""metadata without which some versions of transformers and accelerate refuse a file"""


def save_model(
    path: Path,
    model: nn.Module,
    metadata: Mapping[str, str] | None = None,
    without: Collection[str] = (),
) -> None:
    """Write the parameters and buffers of `model`, and `metadata`, to `path`.

    `without` are plain names of parameters that are left out. Raises ModelError if the file could
    not restore the others unchanged, see `check_savable`.
    """
    state = {
        name: tensor
        for name, tensor in check_savable(model).items()
        if not is_name_under(name, without)
    }
    names: dict[tuple[object, ...], str] = {}
    aliases: dict[str, str] = {}
    for name, tensor in state.items():
        if tensor.numel():
            first = names.setdefault(memory_view(tensor), name)
            if first != name:
                aliases[name] = first
    tensors = {
        name: tensor.detach().resolve_conj().resolve_neg().contiguous()
        for name, tensor in state.items()
        if name not in aliases
    }
    own = {**FOR_TRANSFORMERS, **compat.METADATA, ALIASES: json.dumps(aliases)}
    texts = {**(metadata or {}), **own}
    with replacing_atomically(path, durable=True) as temporary:
        try:
            save_file(tensors, temporary, texts)
            sort_header(temporary)
        except SafetensorError as error:  # the tensors were checked, so writing has failed
            raise _as_os_error(error, path) from None


def _as_os_error(error: SafetensorError, path: Path) -> OSError:
    """Convert a SafetensorError to the OSError that its message describes."""
    found = re.search(r"\(os error (\d+)\)", str(error))
    if found:
        return OSError(int(found[1]), os.strerror(int(found[1])), str(path))
    return OSError(errno.EIO, str(error), str(path))


def sort_header(path: Path) -> None:
    """Sort the header of a safetensors file, so that equal models are equal files on any machine.

    safetensors writes it in an arbitrary order.
    """
    with path.open("r+b") as file:
        size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(size))
        text = json.dumps(header, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        if len(text.encode()) <= size:
            file.seek(8)
            file.write(text.encode().ljust(size))


def save_run_model(
    path: Path,
    model: nn.Module,
    metadata: Mapping[str, str] | None = None,
    without: Collection[str] = (),
) -> None:
    """Save `model` in a run's folder, with a digest next to the file.

    Like `save_model`, but the metadata also get the `parameter_order`, which `decent report
    --audit` needs.
    """
    with digests.updating_digest(path):
        order = parameter_order(model, learnable_parameters(model).values())
        save_model(path, model, {**order, **(metadata or {})}, without)


def parameter_order(model: nn.Module, parameters: Iterable[nn.Parameter]) -> dict[str, str]:
    """Return metadata with the names of `parameters`, which are in the order of the flat vector."""
    names = {
        id(each): without_wrapper_prefix(model, name) for name, each in model.named_parameters()
    }
    return {ORDER: json.dumps([names[id(each)] for each in parameters if id(each) in names])}


def check_savable(model: nn.Module) -> dict[str, Tensor]:
    """Check that `model` can be saved as safetensors, and return the tensors to write, by name.

    Raises ModelError if the file could not restore the model unchanged: state that is not a tensor,
    tensors that safetensors cannot store, tensors that partly share memory, missing parameters.
    Frozen parameters that are offloaded, or quantised by a subclass of Tensor, are left out.
    """
    state: dict[str, Tensor] = {}
    elsewhere = {
        without_wrapper_prefix(model, name)
        for name, each in model.named_parameters(remove_duplicate=False)
        if not each.requires_grad and not is_lazy(each) and not has_storage(local_shard(each))
    }
    for name, value in model.state_dict().items():
        if is_name_under(without_wrapper_prefix(model, name), elsewhere):
            continue
        own = local_shard(value) if isinstance(value, Tensor) else value
        _check_storable(name, own)
        state[without_wrapper_prefix(model, name)] = own
    for a, b in overlapping_pairs(state):
        if memory_view(state[a]) != memory_view(state[b]):
            raise ModelError(
                f"tensors {a} and {b} share memory, but are different views of it",
                remedy=f"register only one of them, or register {b}.clone()",
            )
    views = {memory_view(tensor) for tensor in state.values()}
    for name, parameter in model.named_parameters():  # a model's own state_dict() may omit some
        plain = without_wrapper_prefix(model, name)
        if plain not in state and plain not in elsewhere and memory_view(parameter) not in views:
            raise ModelError(
                f"the model's state_dict() leaves out parameter {name}",
                remedy="do not override state_dict(); remove tensors from the saved file instead",
            )
    return state


def _check_storable(name: str, value: object) -> None:
    """Raise ModelError if safetensors cannot store the `value` of a state_dict."""
    if not isinstance(value, Tensor):
        remedy = "store it as a tensor"
        if name.endswith("_extra_state"):
            remedy = "return a tensor from get_extra_state(), or register the data as buffers"
        raise ModelError(
            f"{name} is a {type(value).__name__}, but a model file can only hold tensors",
            remedy=remedy,
        )
    if is_lazy(value):
        raise ModelError(
            f"tensor {name} has no shape yet", remedy="run one batch through the model first"
        )
    if reason := _why_not_storable(value):
        raise ModelError(
            f"tensor {name} is {reason}, which a safetensors file cannot hold",
            remedy="convert it to a dense tensor of a supported dtype, or register it with "
            "persistent=False",
        )
    if overlaps_itself(value):
        raise ModelError(
            f"several values of tensor {name} share memory (strides {value.stride()})",
            remedy="register it after .clone()",
        )


def _why_not_storable(tensor: Tensor) -> str:
    """Return why safetensors cannot store `tensor`; "" if it can."""
    if tensor.is_nested:
        return "nested"
    if tensor.layout is not torch.strided:
        return str(tensor.layout).removeprefix("torch.")
    if tensor.dtype not in DTYPES:
        return str(tensor.dtype).removeprefix("torch.")
    if tensor.device.type == "meta":
        return "on the meta device, without values"
    return "" if has_storage(tensor) else f"a {type(tensor).__name__} without memory of its own"


def load_state(path: Path) -> dict[str, Tensor]:
    """Load a safetensors file as a state dict, with tied tensors under all of their names."""
    with open_model(path) as file:
        state: dict[str, Tensor] = {name: file.get_tensor(name) for name in [*file.keys()]}
        aliases = read_aliases(path, file.metadata() or {}, state)
    return state | {alias: state[name] for alias, name in aliases.items()}


def load_into(model: nn.Module, path: Path) -> None:
    """Load a file into `model`, whose frozen parameters it may lack.

    Raises ModelError, and leaves the model as it is, if the two do not fit.
    """
    state = load_state(path)
    own = model.state_dict(keep_vars=True)
    wrong = [name for name in state if name not in own or own[name].shape != state[name].shape]
    wrong += [name for name in learnable_parameters(model) if name not in state]
    if wrong:
        message = f"{path} does not fit this model: they differ in {wrong[0]}"
        raise ModelError(message, remedy="build the model as it was trained")
    model.load_state_dict(state, strict=False)


def load_metadata(path: Path) -> dict[str, str]:
    with open_model(path) as file:
        return dict(file.metadata() or {})


def read_aliases(path: Path, metadata: Mapping[str, str], names: Container[str]) -> dict[str, str]:
    """Return the aliases of tied tensors: alias → the name under which the file stores the tensor.

    `names` are those of the tensors in the file. Raises ModelError if an alias refers to another.
    """
    with ModelError.about(f"{path}: invalid metadata {ALIASES}", remedy="save the model again"):
        aliases = msgspec.json.decode(metadata.get(ALIASES, "{}"), type=dict[str, str])
        for name in aliases.values():
            if name not in names:
                raise ValueError(f"the file has no tensor {name}")
    return {alias: name for alias, name in aliases.items() if alias not in names}


@contextmanager
def open_model(path: Path) -> Iterator[Any]:
    """Open a safetensors file, and yield safetensors' handle.

    Raises ModelError if it is another kind of file; Damaged if it does not match its digest;
    NewerFormat if a newer decent has written it.
    """
    digests.check_digest(path)
    try:
        file = safe_open(path, framework="pt")
    except (SafetensorError, OSError) as error:
        problem, remedy = _why_not_readable(path, str(error))
        raise ModelError(f"{path} {problem}", remedy=remedy) from None
    with file as handle:
        compat.check_format_number((handle.metadata() or {}).get(compat.TEXT, 1), path)
        yield handle


CONVERT = "load its tensors, and save them with safetensors.torch.save_file"
OTHER_FILES = {
    b"version https://git-lfs": ("is a Git LFS pointer, not the model itself", "run git lfs pull"),
    b"PK": ("was written by torch.save, not by safetensors", CONVERT),
    b"\x80": ("is a pickle, not a safetensors file", CONVERT),
    b"<": ("is a web page, not a model", "download the file itself"),
    b"{": (
        "is JSON, not a safetensors file",
        "if it is an index of shards, name it NAME.json; otherwise give the model file",
    ),
    b"GGUF": ("is a GGUF file", "give the safetensors file from which it was made"),
    b"\x89HDF": ("is an HDF5 file, not a safetensors file", CONVERT),
}
"""files that users often give instead of a model, by their first bytes, and what to do"""


def _why_not_readable(path: Path, error: str) -> tuple[str, str]:
    """Return why safetensors cannot open `path`, as the end of a sentence, and a remedy.

    `error` is what safetensors says.
    """
    if path.is_dir():
        inside = [*sorted(path.glob("*.index.json")), *sorted(path.glob("*.safetensors"))]
        return "is a folder, not a model", f"give {inside[0] if inside else 'the model file in it'}"
    try:
        with path.open("rb") as file:
            start = file.read(24)
    except FileNotFoundError:
        return "does not exist", "check the path"
    except OSError as reason:
        return f"cannot be read: {reason.strerror}", "check the path and its permissions"
    if not start:
        return "is empty", "download or copy it again"
    for first_bytes, explanation in OTHER_FILES.items():
        if start.startswith(first_bytes):
            return explanation
    return (
        f"is not a complete safetensors file ({error})",
        "it may be truncated: download or copy it again",
    )
