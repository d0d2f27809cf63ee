"""The layout of caption embeddings: a pooled vector and T tokens, batched as [N, 1 + T, W].

    row 0          the pooled vector, or the mean of the tokens if the encoder pools nothing
    rows 1 … T     the tokens
    W              the larger width of the two; the rest of a row is 0

A token that pads the caption is a row of −1. A caption that was left out, which guidance needs, is
−1 everywhere, like a label of −1. A network gets the true widths as its option `text`
(`EmbeddingSizes`). Networks of earlier releases have an integer E there, and their captions are
vectors [N, E].
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

LARGEST = 65504.0
"""largest number in half precision"""
Text = int | Mapping[str, int]
"""a network's option `text`: `EmbeddingSizes` as a table, or the size E of one vector"""


class EmbeddingSizes(NamedTuple):
    """The dimensions of caption embeddings: token count, token width and pooled width."""

    tokens: int
    """T, the number of tokens"""
    width: int
    """number of values of a token"""
    pooled: int
    """number of values of the pooled vector; 0 if there is none"""

    @property
    def row(self) -> int:
        """The padded embedding width W: the larger of the token width and the pooled width."""
        return max(self.width, self.pooled)


class EncodedCaptions(NamedTuple):
    """A text encoder's output for some captions: token embeddings, and pooled vectors if any."""

    tokens: Sequence[Tensor]
    """[t, width] for each caption, without padding"""
    pooled: Tensor | None
    """[n, pooled], or None"""

    def sizes(self) -> EmbeddingSizes:
        """Return the sizes of these captions."""
        most = max(1, *map(len, self.tokens))
        pooled = 0 if self.pooled is None else self.pooled.shape[1]
        return EmbeddingSizes(most, self.tokens[0].shape[1], pooled)

    def rows(self) -> list[Tensor]:
        """Return each caption's pooled vector and tokens as one float16 CPU tensor [1 + t, W]."""
        width = self.sizes().row
        found = []
        for number, tokens in enumerate(self.tokens):
            mean = tokens.sum(0) / max(len(tokens), 1)
            first = mean if self.pooled is None else self.pooled[number]
            parts = [
                pad(part.float(), (0, width - part.shape[1])) for part in (first[None], tokens)
            ]
            found.append(torch.cat(parts).clamp(-LARGEST, LARGEST).half().cpu())
        return found


def join_captions(captions: Sequence[Tensor], sizes: EmbeddingSizes) -> Tensor:
    """Return captions [1 + t, W] as one batch [N, 1 + T, W] of float32.

    Longer ones are cut. One without any rows is a caption that was left out.
    """
    batch = torch.full((len(captions), 1 + sizes.tokens, sizes.row), -1.0)
    for row, caption in zip(batch, captions, strict=True):
        row[: len(caption)] = caption[: 1 + sizes.tokens]
    return batch


def caption_shape(text: Text) -> tuple[int, ...]:
    """Return the shape of one caption, given a network's option `text`."""
    if isinstance(text, int):
        return (text,)
    sizes = EmbeddingSizes(**text)
    return 1 + sizes.tokens, sizes.row


def vector_size(text: Text) -> int:
    """Return the width of a caption's pooled embedding, or else the width of its tokens."""
    if isinstance(text, int):
        return text
    return text["pooled"] or text["width"]
