"""Pack texts of any length into windows of equal length.

Texts in one window do not see each other: the positions of each begin at 0, from which transformers
derives the attention mask. The first token of a text is not counted, since nothing predicts it. A
text longer than a window is cut into several; of a conversation only the first window is used,
because the rest of an answer makes no sense without the question.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from tempfile import TemporaryFile
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from decent.tasks.finetune.tokens import Tokens

BATCH_TOKENS = 1 << 19
"""tokens that are packed at once"""


class PackedSequences(NamedTuple):
    """Packed token sequences, loss masks and positions, each [windows, context].

    Padding has token 0 and position 0, and is masked.
    """

    tokens: NDArray[np.int32]
    counted: NDArray[np.bool_]
    positions: NDArray[np.int32]
    left_out: int
    """the number of tokens that are in no window"""


def pack(texts: Iterable[Tokens], context: int, together: bool = True) -> PackedSequences:
    """Pack `texts` into windows of `context` tokens, by best-fit decreasing bin packing.

    If `together` is false, each segment of a text has a window of its own.
    """
    segments = []
    tokens = 0
    for text in texts:
        tokens += len(text.ids)
        segments += [
            segment for segment in _cut_into_segments(text, context) if segment.counted[1:].any()
        ]
    segments.sort(key=lambda segment: -len(segment.ids))
    lengths = [len(segment.ids) if together else context for segment in segments]
    places, windows = _assign_windows(lengths, context)

    shape = (windows, context)
    packed = PackedSequences(
        np.zeros(shape, np.int32), np.zeros(shape, bool), np.zeros(shape, np.int32), 0
    )
    for segment, (window, start) in zip(segments, places, strict=True):
        place = slice(start, start + len(segment.ids))
        packed.tokens[window, place] = segment.ids
        packed.counted[window, place] = segment.counted
        packed.counted[window, start] = False
        packed.positions[window, place] = np.arange(len(segment.ids))
    return packed._replace(left_out=tokens - sum(len(segment.ids) for segment in segments))


def pack_on_disk(
    texts: Iterable[Tokens], context: int, together: bool, enough: float
) -> PackedSequences:
    """Pack `texts` into memory-mapped sequences of `context` tokens; stop at `enough` sequences."""
    count = left_out = 0
    with ExitStack() as stack:
        files = [stack.enter_context(TemporaryFile()) for _ in range(3)]
        for batch in _group_into_batches(texts, 1 if together else context):
            windows = pack(batch, context, together)
            for file, column in zip(files, windows[:3], strict=True):
                file.write(column.tobytes())
                file.flush()
            count += len(windows.tokens)
            left_out += windows.left_out
            if count >= enough:
                break
        if not count:
            return pack([], context)._replace(left_out=left_out)
        shape = (count, context)
        return PackedSequences(
            np.memmap(files[0], np.int32, "c", shape=shape),
            np.memmap(files[1], bool, "c", shape=shape),
            np.memmap(files[2], np.int32, "c", shape=shape),
            left_out,
        )


def _group_into_batches(texts: Iterable[Tokens], least: int) -> Iterator[list[Tokens]]:
    """Group texts into lists of about BATCH_TOKENS; a short text counts as `least` tokens."""
    batch = []
    places = 0
    for text in texts:
        batch.append(text)
        places += max(least, len(text.ids))
        if places >= BATCH_TOKENS:
            yield batch
            batch = []
            places = 0
    yield batch


def _cut_into_segments(text: Tokens, context: int) -> Iterator[Tokens]:
    """Split a text into segments of at most `context` tokens; a conversation is truncated."""
    is_conversation = not text.counted.all()
    end = context if is_conversation else len(text.ids)
    for start in range(0, min(end, len(text.ids)), context):
        segment = slice(start, start + context)
        yield Tokens(text.ids[segment], text.counted[segment])


def _assign_windows(lengths: Sequence[int], context: int) -> tuple[list[tuple[int, int]], int]:
    """Assign each segment a (window, offset) by best fit; also return the number of windows."""
    places = []
    free: list[tuple[int, int]] = []  # (free places, window), sorted
    windows = 0
    for length in lengths:
        found = bisect_left(free, (length, 0))
        if found < len(free):
            room, window = free.pop(found)
        else:
            room, window = context, windows
            windows += 1
        places.append((window, context - room))
        if room > length:
            insort(free, (room - length, window))
    return places, windows
