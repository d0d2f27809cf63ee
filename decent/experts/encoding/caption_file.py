"""The encoded captions of a data set, in the ensemble's folder.

    captions.npy           float16 [R, W]   the rows of all captions, one caption after another
    captions.safetensors   starts int64 [D + 1]    caption k has the rows starts[k] … starts[k + 1]
                           numbers int32 [M]       the captions of all samples, one after another
                           samples int64 [n + 1]   sample i has numbers[samples[i] … samples[i + 1]]
    captions.json          `CaptionsRecord`: of which data, by which encoder, and how many

Equal captions are stored once, and none is padded. A text with several lines has a caption in each;
training draws one of them every time. The rows are mapped into memory, never read completely, and
interrupted encoding continues.
"""

import os
from array import array
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgspec
import numpy as np
import safetensors.numpy
import torch
import xxhash
from numpy.typing import NDArray
from safetensors import safe_open
from torch import Tensor

from decent import compat
from decent.config import Strict
from decent.errors import DecentError, TaskError
from decent.experts.data.cache import Indices, process_rows
from decent.experts.data.decoding import Tell
from decent.experts.encoding.prompts import Encode, as_text, encode_rows
from decent.experts.model.captions import EmbeddingSizes, join_captions
from decent.files.writing import read_stored, write_atomic, write_stored
from decent.inputs.numbers import Whole

ROWS, INDEX, RECORD = "captions.npy", "captions.safetensors", "captions.json"
REMEDY = "copy captions.* from where the data were partitioned"
BATCH = 32
"""captions that are encoded together"""
Arrays = dict[str, NDArray[Any]]


class CaptionsRecord(Strict, frozen=True):
    """The content of captions.json."""

    data: str
    """digest of the samples"""
    encoder: str
    """digest of the text encoder"""
    captions: Whole = 0
    """number of captions that are encoded"""
    complete: bool = False
    """whether these are all"""
    tokens: Whole = 0
    """number of tokens of the longest caption"""
    width: Whole = 0
    """number of values of a token"""
    pooled: Whole = 0
    """number of values of the pooled vector; 0 if there is none"""

    @property
    def sizes(self) -> EmbeddingSizes:
        """The token count, token width and pooled width of the caption embeddings."""
        return EmbeddingSizes(self.tokens, self.width, self.pooled)


class CaptionEmbeddings:
    """Reads the cached caption embeddings in `folder`. Raises TaskError if incomplete or stale."""

    def __init__(self, folder: Path, encoder: str) -> None:
        with TaskError.about(folder / RECORD, remedy=REMEDY):
            record: CaptionsRecord = read_stored(folder / RECORD, "rows", CaptionsRecord)
            if not record.complete:
                raise ValueError("encoding the captions was interrupted")
            if record.encoder != encoder:
                raise ValueError(f"the captions were encoded by {record.encoder}, not {encoder}")
        self.sizes = record.sizes
        with TaskError.about(folder / ROWS, remedy=REMEDY):
            self._rows = np.load(folder / ROWS, "r")
            self._arrays = _read_index(folder / INDEX)

    def lengths(self) -> Indices:
        """Return the number of tokens of each different caption."""
        lengths: Indices = np.diff(self._arrays["starts"]) - 1
        return lengths.clip(min=0)

    def read(self, indices: Indices, draw: bool = False) -> Tensor:
        """Return the padded caption embeddings [m, 1 + T, W] of the samples `indices` [m].

        Of several captions it is the first one, or with `draw` one that torch's global generator
        chooses.
        """
        first, end = (self._arrays["samples"][indices + more] for more in (0, 1))
        if draw and (end - first > 1).any():
            first = first + (torch.rand(len(first)).numpy() * (end - first)).astype(np.int64)
        numbers = self._arrays["numbers"][first]
        starts = self._arrays["starts"]
        rows = [
            torch.from_numpy(np.array(self._rows[starts[number] : starts[number + 1]]))
            for number in numbers
        ]
        return join_captions(rows, self.sizes)


def read_sizes(folder: Path) -> EmbeddingSizes | None:
    """Return the dimensions of the caption embeddings cached in `folder`; None without a cache."""
    if not (folder / RECORD).exists():
        return None
    record: CaptionsRecord = read_stored(folder / RECORD, "rows", CaptionsRecord)
    return record.sizes


def write_captions(
    folder: Path, texts: NDArray[Any], encode: Encode, record: CaptionsRecord, tell: Tell
) -> None:
    """Encode the captions in `texts` [n], one text for each sample, and write them to `folder`.

    `record` says of which data they are, by which encoder, and how wide the encoder's rows are.
    """
    found = _find_captions(texts)
    if (found.samples[1:] - found.samples[:-1] > 1).any():
        tell("some images have captions in several lines: each time, one is drawn", lasting=True)
    starts = _read_progress(folder, record)
    if starts is None:  # complete, and maybe linked to by another ensemble
        return
    count = len(found.places)
    width = record.sizes.row

    def save(done: int, complete: bool = False) -> None:
        """Save the header, index and progress of the embedding cache after `done` captions."""
        _write_header(file, starts[-1], width)
        os.fsync(file.fileno())
        arrays = {"starts": np.array(starts)}
        if complete:
            arrays |= {"samples": found.samples, "numbers": found.numbers}
        write_atomic(folder / INDEX, safetensors.numpy.save(arrays, compat.METADATA))
        longest = int(np.diff(arrays["starts"]).max(initial=2)) - 1
        now = {"captions": done, "complete": complete, "tokens": longest}
        write_stored(folder / RECORD, msgspec.to_builtins(record) | now)

    with (folder / ROWS).open("r+b" if len(starts) > 1 else "w+b") as file:
        header = _write_header(file, starts[-1], width)
        file.truncate(header + 2 * width * starts[-1])
        file.seek(0, os.SEEK_END)
        for part in process_rows(len(starts) - 1, count, BATCH, "encoding captions", tell, save):
            wanted = [found.read(texts, number) for number in range(part.start, part.stop)]
            for rows in encode_rows(encode, wanted, width):
                file.write(rows.numpy().tobytes())
                starts.append(starts[-1] + len(rows))
        save(count, complete=True)


def warn_of_long_captions(lengths: Indices, longest: float, tell: Tell) -> None:
    """Say how many captions are truncated, as the encoder reads at most `longest` tokens, and
    whether a few long ones slow down training."""
    if truncated := int((lengths >= longest).sum()):
        tell(f"{truncated:,} captions are truncated to {longest} tokens", lasting=True)
    usual = int(np.quantile(lengths, 0.99))
    if len(lengths) >= 100 and lengths.max() > 2 * usual:
        tell(
            f"99% of the captions have at most {usual} tokens, but the longest has "
            f"{lengths.max()}, and all are padded to that: without it, training may be faster",
            lasting=True,
        )


class _DistinctCaptions(NamedTuple):
    """The distinct captions in the texts of all samples."""

    samples: Indices
    numbers: NDArray[np.int32]
    places: Indices
    """[D] where each caption is first, among the lines of all texts"""

    def read(self, texts: NDArray[Any], number: int) -> str:
        """Return the text of the distinct caption with the index `number`."""
        place = self.places[number]
        sample = int(np.searchsorted(self.samples, place, "right")) - 1
        captions = split_captions(texts[sample])
        return captions[int(place - self.samples[sample])]


def split_captions(text: Any) -> list[str]:
    """Return the captions in a text, one for each line; at least one, which may be empty."""
    lines = [line.strip() for line in as_text(text).splitlines()]
    return [line for line in lines if line] or [""]


def _find_captions(texts: NDArray[Any]) -> _DistinctCaptions:
    """Find equal captions by their digests, because all texts may not fit into memory."""
    counts = array("q", [0])
    found = bytearray()
    for text in texts:
        captions = split_captions(text)
        counts.append(len(captions))
        for caption in captions:
            found += xxhash.xxh3_128_digest(caption.encode())
    _, first, inverse = np.unique(
        np.frombuffer(found, "S16"), return_index=True, return_inverse=True
    )
    order = np.argsort(first)
    numbers = np.empty(len(order), np.int32)
    numbers[order] = np.arange(len(order))
    return _DistinctCaptions(np.cumsum(counts), numbers[inverse], first[order])


def _read_progress(folder: Path, expected: CaptionsRecord) -> array[int] | None:
    """Return the row offsets of the captions encoded so far, or None if encoding is complete."""
    with suppress(OSError, DecentError):
        record: CaptionsRecord = read_stored(folder / RECORD, "rows", CaptionsRecord)
        if (record.data, record.encoder) == (expected.data, expected.encoder):
            starts = _read_index(folder / INDEX)["starts"]
            if (folder / ROWS).is_file() and len(starts) > record.captions:
                return None if record.complete else array("q", starts[: record.captions + 1])
    for name in (RECORD, INDEX, ROWS):  # never overwritten: another ensemble may link to them
        (folder / name).unlink(missing_ok=True)
    return array("q", [0])


def _read_index(path: Path) -> Arrays:
    """Return the arrays of captions.safetensors."""
    with safe_open(path, "np") as file:
        arrays = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        return compat.upgrade_tensors("rows", arrays, file.metadata() or {}, path)


def _write_header(file: BinaryIO, rows: int, width: int) -> int:
    """Write the header of an .npy file, go to the end of the file, and return the header's length,
    which is the same for every number of `rows`."""
    file.seek(0)
    header = {"descr": "<f2", "fortran_order": False, "shape": (rows, width)}
    np.lib.format.write_array_header_1_0(file, header)
    length = file.tell()
    file.seek(0, os.SEEK_END)
    return length
