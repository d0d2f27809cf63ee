"""Pack texts of any length into windows of equal length.

Texts in one window do not see each other: the positions of each begin at 0, from which transformers
derives the attention mask. The first token of a text is not counted, since nothing predicts it. A
text longer than a window is cut into several; of a conversation only the first window is used,
because the rest of an answer makes no sense without the question.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from decent.tasks.finetune.tokens import Tokens


class Windows(NamedTuple):
    """The windows, all [windows, context]. Free places at the end have token 0, position 0, and are
    not counted."""

    tokens: NDArray[np.int32]
    counted: NDArray[np.bool_]
    positions: NDArray[np.int32]
    left_out: int
    """the number of tokens that are in no window"""


def pack(texts: Iterable[Tokens], context: int) -> Windows:
    """Pack `texts` into as few windows of `context` tokens as is simple: the longest pieces first,
    each into the fullest window that has room for it."""
    pieces = []
    tokens = 0
    for text in texts:
        tokens += len(text.ids)
        pieces += [piece for piece in _cut_into_pieces(text, context) if piece.counted[1:].any()]
    pieces.sort(key=lambda piece: -len(piece.ids))
    places, windows = _assign_windows([len(piece.ids) for piece in pieces], context)

    shape = (windows, context)
    packed = Windows(np.zeros(shape, np.int32), np.zeros(shape, bool), np.zeros(shape, np.int32), 0)
    for piece, (window, start) in zip(pieces, places, strict=True):
        place = slice(start, start + len(piece.ids))
        packed.tokens[window, place] = piece.ids
        packed.counted[window, place] = piece.counted
        packed.counted[window, start] = False
        packed.positions[window, place] = np.arange(len(piece.ids))
    return packed._replace(left_out=tokens - sum(len(piece.ids) for piece in pieces))


def _cut_into_pieces(text: Tokens, context: int) -> Iterator[Tokens]:
    """Yield pieces of at most `context` tokens; only the first one of a conversation."""
    is_conversation = not text.counted.all()
    end = context if is_conversation else len(text.ids)
    for start in range(0, min(end, len(text.ids)), context):
        piece = slice(start, start + context)
        yield Tokens(text.ids[piece], text.counted[piece])


def _assign_windows(lengths: Sequence[int], context: int) -> tuple[list[tuple[int, int]], int]:
    """Return a window and a start in it for pieces of these lengths, and the number of windows."""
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
