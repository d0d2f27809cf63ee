"""Find the tensors in the pieces of a model, and divide it so that wide matrices stay whole."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

WIDE = 128
"""the fewest rows and columns of a matrix for which factors pay"""

Shapes = Sequence[tuple[int, ...]]


class Block(NamedTuple):
    """Values from `start` on that form a matrix. A vector is one row, and a kernel is a row too."""

    start: int
    rows: int
    columns: int

    @property
    def size(self) -> int:
        return self.rows * self.columns


class Tensors:
    """The tensors with these `shapes`, one after the other in a vector."""

    def __init__(self, shapes: Shapes = ()) -> None:
        sizes = [*map(math.prod, shapes)]
        self.blocks = []
        for start, size, shape in zip(accumulate([0, *sizes]), sizes, shapes, strict=False):
            longer = [each for each in shape if each > 1]
            rows = longer[0] if len(longer) > 1 else 1
            if len(longer) == 3 and min(longer[1:]) >= WIDE:  # a stack of matrices, as of experts
                rows *= longer[1]
            if size:
                self.blocks.append(Block(start, rows, size // rows))
        self._starts = [each.start for each in self.blocks]
        self._wide = [each for each in self.blocks if min(each.rows, each.columns) >= WIDE]
        self.are_mostly_wide = 2 * sum(each.size for each in self._wide) > sum(sizes)

    def blocks_in(self, span: slice) -> list[Block]:
        """Return the blocks in a `span` of the vector, with positions that count from its start.

        A row that the span cuts is a block of its own.
        """
        first = max(0, bisect_right(self._starts, span.start) - 1)
        found = []
        for tensor in self.blocks[first : bisect_left(self._starts, span.stop)]:
            at = max(span.start, tensor.start)
            stop = min(span.stop, tensor.start + tensor.size)
            while at < stop:
                columns = min(stop - at, tensor.columns - (at - tensor.start) % tensor.columns)
                rows = (stop - at) // columns if columns == tensor.columns else 1
                found.append(Block(at - span.start, rows, columns))
                at += rows * columns
        return found

    def pieces(self, chunk: int, chunks: int, usual: int, most: int) -> Iterator[range]:
        """Yield the chunks of each piece: the `usual` number, or at `most` so many for a matrix."""
        wide = [(round(b.start / chunk), round((b.start + b.size) / chunk)) for b in self._wide]
        start = 0
        while start < chunks:
            stop = min(chunks, start + usual)
            first, last = next(((a, b) for a, b in wide if a < stop < b), (stop, stop))
            if last - start <= most:
                stop = last
            elif first > start:
                stop = first
            else:
                stop = start + math.ceil((last - start) / math.ceil((last - start) / most))
            yield range(start, stop)
            start = stop
