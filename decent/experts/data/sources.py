"""Training data by name or file: samples x [n, *S], labels [n], and a digest of the contents.

    "fashion-mnist"   60 000 + 10 000 images [1, 28, 28]; Debian's files, or option path
    "digits"          1400 + 397 images [1, 8, 8]; comes with scikit-learn
    "FILE.npy"        samples; mapped into memory, never read completely
    "FILE.npz"        an array x, and optionally labels, names, texts, test_x, test_labels;
                      mapped too, unless compressed
    "FILE.safetensors"    the same, without names and texts
    "FOLDER"          several such files, concatenated; or .npy files with one sample each
    "package.module:function" or "path/to/file.py:function"    returns Data, x, or (x, labels)

Values are floats of any size and byte order. Images are in [−1, 1], or in the range that the option
`range` says, such as [0, 1], and are converted. So are bytes, which are in [0, 255]. Labels are
whole numbers 0, 1, … of any type, and names[i] is the name of label i. Folders of images are first
converted to such an archive, by `images`.
"""

import json
import math
import re
import struct
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray
from safetensors import safe_open
from torch import Tensor

from decent import compat
from decent.errors import TaskError
from decent.inputs import finder, trust
from decent.schedule import stream
from decent.tasks.classification import DEBIAN, Digits, find_data_file, read_idx

BUILT_IN = {
    "fashion-mnist": f"{__name__}:_fashion_mnist",
    "digits": f"{__name__}:_load_digits",
}
CLASS_NAMES = {
    "fashion-mnist": (
        *("T-shirt", "trousers", "pullover", "dress", "coat"),
        *("sandal", "shirt", "sneaker", "bag", "ankle boot"),
    )
}
"""for pictures; commands take the classes of built-in data by number"""
type Rows = slice | Tensor | NDArray[np.integer[Any]]
CLASSES = 65_536
"""largest number of classes: networks have a vector for each, even if it has no samples"""
MAX_BATCH_ROWS = 4096
"""the most samples that are processed together"""
MAX_BATCH_VALUES = 2**22
"""largest number of values in a batch: 16 MB fit into the processor's cache"""
VALUES = 2**26
"""number of values that are enough to estimate statistics of the data"""
SUFFIXES = (".npy", ".npz", ".safetensors")
CHANNELS = (3, 4, 16)
"""of images and common latents"""
ONE_PER_FILE = "one_per_file"
"""the option that says whether each file of a folder is one sample"""
NUMBERED = "number the classes: numpy.unique(labels, return_inverse=True)[1]"


@dataclass(frozen=True)
class Data:
    """Samples and their labels, and test samples if there are any."""

    x: NDArray[Any]
    """[n, *S], floats or bytes; may be mapped from a file"""
    labels: Tensor | None = None
    """int64 [n]"""
    name: str = "array"
    names: tuple[str, ...] = ()
    """names of the labels, if they have names"""
    texts: NDArray[Any] | None = None
    """[n] captions, as str or bytes"""
    test: Data | None = field(default=None, repr=False)
    span: tuple[float, float] = (-1.0, 1.0)
    """values that stand for the darkest and the brightest point; bytes have their own"""
    stamp: str = ""
    """path, size and modification time of the file that the data come from"""
    digest_as_given: str = ""
    """digest of floats before they were converted to float32; partitions of the first release have
    it"""

    def __post_init__(self) -> None:
        _check_samples_and_labels(self)

    def __len__(self) -> int:
        return len(self.x)

    @property
    def shape(self) -> tuple[int, ...]:
        """S, the shape of one sample."""
        return tuple(self.x.shape[1:])

    @property
    def classes(self) -> int:
        """The number of classes, which is the largest label plus 1; 0 without labels."""
        return 0 if self.labels is None else int(self.labels.max()) + 1

    def rows(self, indices: Rows) -> Tensor:
        """Return the samples `indices` as float32 [m, *S]. Raises TaskError unless all finite."""
        where = indices.numpy() if isinstance(indices, Tensor) else indices
        with np.errstate(over="ignore"):
            rows = torch.from_numpy(np.array(self.x[where], np.float32))
        if not (rows.sum().isfinite() or rows.isfinite().all()):  # the sum is faster
            raise TaskError(f"{self.name} contains NaN or infinity", remedy="remove such samples")
        if self.x.dtype == np.uint8:
            return rows / 127.5 - 1
        if self.span == (-1.0, 1.0):
            return rows
        low, high = self.span
        return (rows - low) * (2 / (high - low)) - 1

    @property
    def batch_size(self) -> int:
        """The number of samples that are processed together."""
        return min(MAX_BATCH_ROWS, max(MAX_BATCH_VALUES // math.prod(self.shape), 1))

    @cached_property
    def statistics_indices(self) -> NDArray[np.int64]:
        """Indices of the samples that statistics are computed from, in ascending order.

        These are all samples, or a random choice that has `VALUES` values.
        """
        count = max(VALUES // math.prod(self.shape), MAX_BATCH_ROWS)
        if count >= len(self):
            return np.arange(len(self))
        return np.sort(stream(0, "some").choice(len(self), count, replace=False))

    def statistics_batches(self) -> Iterator[Tensor]:
        """Yield the samples that statistics are computed from, in float32 batches [m, *S]."""
        for start in range(0, len(self.statistics_indices), self.batch_size):
            yield self.rows(self.statistics_indices[start : start + self.batch_size])

    @cached_property
    def digest(self) -> str:
        """A hexadecimal xxh3-128 hash of the samples, labels and captions, read in batches."""
        state = xxhash.xxh3_128()
        for array in (self.x, self.labels, self.texts):
            if array is None:
                continue
            state.update(f"{array.dtype} {tuple(array.shape)}".replace("torch.", "").encode())
            for start in range(0, len(array), MAX_BATCH_ROWS):
                part = np.ascontiguousarray(array[start : start + MAX_BATCH_ROWS])
                state.update(part.view(np.uint8).data)
        return state.hexdigest()


def load(source: str, **options: Any) -> Data:
    """Load the data called `source`.

    The option `range` says which values stand for black and white in images of floats. Raises
    TaskError if there are no data, or if they are not samples with one label each.
    """
    span = options.pop("range", None)
    data = _load_source(source, options)
    if span is None:
        return data
    is_pair = isinstance(span, list | tuple) and len(span) == 2
    if not (is_pair and all(isinstance(each, int | float) for each in span) and span[0] < span[1]):
        raise TaskError(
            f"data.options.range = {span!r} is not a range",
            remedy="write the values for black and white, such as [0, 1]",
        )
    low, high = map(float, span)
    test = replace(data.test, span=(low, high)) if data.test else None
    return replace(data, span=(low, high), test=test)


def _load_source(source: str, options: dict[str, Any]) -> Data:
    path = Path(source).expanduser()
    is_path = path.exists() or path.suffix or path.name != source
    if is_path and source not in BUILT_IN and not trust.is_import_path(source):
        if not path.exists():
            raise TaskError(f"there is no file or folder {source}", remedy="check the path")
        if not (files := find_array_files(path)):
            raise TaskError(
                f"{source}: this kind of data cannot be read",
                remedy="make a .npz file: numpy.savez('data.npz', x=images, labels=labels)",
            )
        one_per_file = options.pop(ONE_PER_FILE, None)
        if options:
            raise TaskError(f"{source} is a file, which takes no option {', '.join(options)}")
        if one_per_file or (one_per_file is None and _is_one_sample_per_file(files)):
            return _load_sample_files(files, path.name)
        return _concatenate_data([_read_array_file(file) for file in files], path.name)
    made = finder.make_by_name("data", source, BUILT_IN, options, TaskError)
    return convert_to_data(made, source)


def find_array_files(path: Path) -> list[Path]:
    """Return the array files in the folder `path`, sorted by name, or the file `path` itself."""
    inside = sorted(path.iterdir()) if path.is_dir() else [path]
    return [
        each for each in inside if each.suffix.lower() in SUFFIXES and not each.name.startswith(".")
    ]


def convert_to_data(value: Any, name: str = "array") -> Data:
    """Convert `value` to Data: it may be Data already, samples, or a pair of samples and labels."""
    if isinstance(value, Data):
        return value
    x, labels = value if isinstance(value, tuple) and len(value) == 2 else (value, None)
    if isinstance(x, Tensor):
        x = (x.float() if x.dtype == torch.bfloat16 else x).numpy(force=True)
    if not isinstance(x, np.ndarray):
        raise TaskError(
            f"{name} returned a {type(x).__name__}",
            remedy="return an array of samples, or a pair of samples and labels",
        )
    data = Data(x, None if labels is None else _integer_labels(np.asarray(labels), name), name)
    if isinstance(x, np.memmap) or x.dtype.kind != "f" or x.dtype == np.float32:
        return data
    return replace(data, x=x.astype(np.float32), digest_as_given=data.digest)


def _integer_labels(values: NDArray[Any], name: str) -> Tensor:
    """Convert labels to int64. Raises TaskError if they are not whole numbers."""
    if values.dtype.kind not in "biuf":
        raise TaskError(f"{name}: labels of type {values.dtype} are not numbers", remedy=NUMBERED)
    with np.errstate(invalid="ignore"):
        labels = values.astype(np.int64)
    if (wrong := values[labels != values]).size:
        raise TaskError(f"{name}: the label {wrong[0]} is not a whole number", remedy=NUMBERED)
    return torch.from_numpy(labels)


def _check_samples_and_labels(data: Data) -> None:
    if data.x.ndim < 2 or 0 in data.x.shape:
        raise TaskError(
            f"{data.name} has the shape {list(data.x.shape)}, which holds no samples",
            remedy="give samples [n, …] with n ≥ 1",
        )
    if data.x.ndim == 4 and data.x.shape[3] in (1, 3, 4) and min(data.x.shape[1:3]) >= 8:
        raise TaskError(
            f"{data.name}: samples of shape {list(data.x.shape)} look like images [n, H, W, C], "
            "but images must be [n, C, H, W]",
            remedy="transpose them: x.transpose(0, 3, 1, 2)",
        )
    if data.x.dtype.kind != "f" and data.x.dtype != np.uint8:
        raise TaskError(
            f"{data.name}: samples of type {data.x.dtype} are neither floats nor bytes (uint8)",
            remedy="use x.astype('uint8') for images with values from 0 to 255, and "
            "x.astype('float32') for other samples",
        )
    if data.names and len(data.names) != data.classes:
        raise TaskError(f"{data.name} has {len(data.names)} names for {data.classes} labels")
    texts = data.texts
    if texts is not None and (texts.shape != data.x.shape[:1] or texts.dtype.kind not in "SU"):
        raise TaskError(
            f"{data.name}: texts {texts.dtype}{list(texts.shape)} are not one caption for each of "
            f"{len(data.x)} samples"
        )
    if data.labels is None:
        return
    if data.labels.dtype != torch.int64 or data.labels.shape != data.x.shape[:1]:
        raise TaskError(
            f"{data.name}: labels {str(data.labels.dtype)[6:]}{list(data.labels.shape)} are not "
            f"one whole number for each of {len(data.x)} samples"
        )
    for label in (int(data.labels.min()), int(data.labels.max())):
        if not 0 <= label < CLASSES:
            raise TaskError(
                f"{data.name}: the label {label} is not between 0 and {CLASSES - 1}",
                remedy=NUMBERED,
            )


def _load_digits() -> Data:
    task = Digits()
    test, train = (
        (part.X.reshape(-1, 1, 8, 8).numpy(), part.y, "digits")
        for part in (task.test, task.samples)
    )
    return Data(*train, test=Data(*test))


def _fashion_mnist(path: str = "") -> Data:
    folder = Path(path) if path else DEBIAN
    parts = []
    for part in ("train", "t10k"):
        images = read_idx(find_data_file(folder, f"{part}-images-idx3-ubyte"), (28, 28))
        labels = read_idx(find_data_file(folder, f"{part}-labels-idx1-ubyte"), ())
        x = images[:, None].astype(np.float32) / np.float32(127.5) - 1
        parts.append((x, torch.from_numpy(labels).long(), "fashion-mnist"))
    return Data(*parts[0], test=Data(*parts[1]))


class ConcatenatedArrays:
    """Several arrays [n, *S] that are read like one; each stays in its file."""

    def __init__(self, parts: Sequence[NDArray[Any]]) -> None:
        self._parts = parts
        self._starts = np.cumsum([0, *map(len, parts)])
        self.shape = (int(self._starts[-1]), *parts[0].shape[1:])
        self.dtype = parts[0].dtype
        self.ndim = len(self.shape)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: slice | NDArray[np.integer[Any]]) -> NDArray[Any]:
        which = np.arange(*rows.indices(len(self))) if isinstance(rows, slice) else rows
        part = np.searchsorted(self._starts, which, "right") - 1
        found = np.empty((len(which), *self.shape[1:]), self.dtype)
        for k in np.unique(part):
            found[part == k] = self._parts[k][which[part == k] - self._starts[k]]
        return found


class SampleFiles:
    """Files with one array [*S] each, which are read like one array [n, *S]."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._files = files
        first = np.load(files[0])
        self.shape = (len(files), *first.shape)
        self.dtype = first.dtype
        self.ndim = len(self.shape)

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, rows: slice | NDArray[np.integer[Any]]) -> NDArray[Any]:
        numbers = range(len(self))[rows] if isinstance(rows, slice) else rows
        found = np.empty((len(numbers), *self.shape[1:]), self.dtype)
        for place, number in enumerate(numbers):
            file = self._files[number]
            with TaskError.about(file, remedy="use files of the same kind"):
                sample = np.load(file)
                if sample.shape != self.shape[1:]:
                    raise ValueError(f"its shape is {[*sample.shape]}, not {[*self.shape[1:]]}")
            found[place] = sample
        return found


def _is_one_sample_per_file(files: Sequence[Path]) -> bool:
    """Return whether each file looks like one sample: a vector, or an image or latent [C, H, W]."""
    if len(files) < 2 or any(file.suffix.lower() != ".npy" for file in files):
        return False
    try:
        [shape] = {np.load(file, mmap_mode="r").shape for file in (*files[:10], files[-1])}
    except OSError, ValueError, EOFError:  # they differ, or reading them will explain the error
        return False
    return len(shape) == 1 or (len(shape) == 3 and shape[0] in CHANNELS and min(shape[1:]) >= 8)


def _load_sample_files(files: Sequence[Path], name: str) -> Data:
    stats = [(str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    with TaskError.about(files[0], remedy="give .npy files of numbers"):
        x: Any = SampleFiles(files)
    return Data(x, name=name, stamp=xxhash.xxh3_128_hexdigest(repr(stats).encode()))


def _concatenate_data(parts: list[Data], name: str) -> Data:
    """Concatenate `parts`. Raises TaskError if they have different types, shapes or fields."""
    first = parts[0]
    if len(parts) == 1:
        return first
    for each in parts:
        if each.test:
            raise TaskError(
                f"{name}/{each.name} has test samples, which only a single file may have"
            )
        if (kind := _describe_data(each)) != _describe_data(first):
            raise TaskError(
                f"{name}/{each.name} has {kind}, but {first.name} has {_describe_data(first)}",
                remedy="use files of the same kind",
            )
    x: Any = ConcatenatedArrays([each.x for each in parts])
    labels = [each.labels for each in parts if each.labels is not None]
    texts = [each.texts for each in parts if each.texts is not None]
    return Data(
        x,
        torch.cat(labels) if labels else None,
        name,
        first.names,
        np.concatenate(texts) if texts else None,
        stamp=xxhash.xxh3_128_hexdigest("\n".join(each.stamp for each in parts).encode()),
    )


def _describe_data(data: Data) -> str:
    others = {"labels": data.labels, "texts": data.texts, f"the names {data.names}": data.names}
    found = [name for name, there in others.items() if there is not None and len(there)]
    return ", ".join([f"samples {data.x.dtype}{list(data.shape)}", *found])


def _read_array_file(path: Path) -> Data:
    with TaskError.about(path, remedy="give a .npy or .npz file of numbers"):
        stat = path.stat()
        stamp = f"{path.resolve()}, {stat.st_size} bytes, {stat.st_mtime_ns} ns"
        if path.suffix.lower() == ".npy":
            return Data(np.load(path, mmap_mode="r"), name=path.name, stamp=stamp)
        found = _map_safetensors(path) if path.suffix.lower() == ".safetensors" else _read_npz(path)
        return replace(_data_from_arrays(found, path.name), stamp=stamp)


def _data_from_arrays(arrays: dict[str, NDArray[Any]], name: str) -> Data:
    known = {"x", "labels", "names", "texts", "test_x", "test_labels"}
    if "x" not in arrays or not arrays.keys() <= known:
        raise TaskError(
            f"{name} contains {', '.join(arrays) or 'nothing'}",
            remedy="store an array x, and optionally labels, names, texts, test_x and test_labels",
        )
    test = None
    if "test_x" in arrays:
        test = convert_to_data((arrays["test_x"], arrays.get("test_labels")), name)
    names = tuple(map(str, arrays.get("names", ())))
    data = convert_to_data((arrays["x"], arrays.get("labels")), name)
    return replace(data, names=names, texts=arrays.get("texts"), test=test)


def _map_safetensors(path: Path) -> dict[str, NDArray[Any]]:
    with safe_open(path, "np") as whole, path.open("rb") as file:  # safe_open checks the header
        names, metadata = whole.keys(), whole.metadata() or {}
        (length,) = struct.unpack("<Q", file.read(8))
        header = json.loads(file.read(length))
    found: dict[str, NDArray[Any]] = {}
    for name in names:
        kind, shape, (start, _) = (header[name][key] for key in ("dtype", "shape", "data_offsets"))
        if not (size := re.fullmatch(r"([FIU])(\d+)", kind)):
            raise ValueError(f"{name} is of type {kind}; expected integers or floats")
        dtype = f"<{size[1].lower()}{int(size[2]) // 8}"
        found[name] = np.memmap(path, dtype, "r", 8 + length + start, tuple(shape))
    return compat.upgrade_tensors("samples", found, metadata, path)


def _read_npz(path: Path) -> dict[str, NDArray[Any]]:
    with zipfile.ZipFile(path) as archive:
        arrays: dict[str, Any] = {
            info.filename.removesuffix(".npy"): _read_npz_array(path, archive, info)
            for info in archive.infolist()
        }
    if compat.KEY in arrays:
        arrays[compat.KEY] = arrays[compat.KEY].item()
    found: dict[str, NDArray[Any]] = compat.upgrade_data("images", arrays, path)
    return found


def _read_npz_array(path: Path, archive: zipfile.ZipFile, info: zipfile.ZipInfo) -> NDArray[Any]:
    """Return one array of an archive: mapped into memory, unless it is compressed."""
    if info.compress_type != zipfile.ZIP_STORED:
        with archive.open(info) as packed:
            return np.lib.format.read_array(packed, allow_pickle=False)
    with path.open("rb") as file:
        file.seek(info.header_offset + 26)  # lengths of the name and of the extra field, to skip
        file.seek(sum(struct.unpack("<HH", file.read(4))), 1)
        old = np.lib.format.read_magic(file) == (1, 0)
        read = np.lib.format.read_array_header_1_0 if old else np.lib.format.read_array_header_2_0
        shape, fortran, dtype = read(file)
        if dtype.hasobject:
            raise ValueError(f"{info.filename} contains Python objects")
        return np.memmap(path, dtype, "r", file.tell(), shape, "F" if fortran else "C")
