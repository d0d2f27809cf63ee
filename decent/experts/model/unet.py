"""A small convolutional U-Net, with the conditioning and the linear skip of `networks`."""

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from decent.errors import ModelError
from decent.experts.model.captions import Text
from decent.experts.model.networks import (
    Conditioning,
    norm_scale_and_shift,
    skip_and_output_scale,
    with_zero_weights,
)

CONDITION_WIDTH = 64


class UNet(nn.Module):
    """(x [N, C, H, W], t [N], condition [N] or None) → velocity like x, or logits [N, outputs].

    Each of `widths` is the number of channels of a level. The first level has half the image's
    side, and each further one halves it again. A level has `depth` blocks on the way down, and as
    many on the way up. A router only goes down.
    """

    def __init__(
        self,
        shape: tuple[int, ...],
        classes: int = 0,
        outputs: int | None = None,
        widths: Sequence[int] = (32, 64, 64),
        depth: int = 1,
        text: Text | None = None,
    ) -> None:
        super().__init__()
        _check_unet_options(shape, widths, depth)

        def blocks_by_level() -> nn.ModuleList:
            return nn.ModuleList(ConvolutionBlocks(width, depth) for width in widths)

        self.outputs = outputs
        self.conditioning = Conditioning(CONDITION_WIDTH, classes, text or 0)
        self.shrink = nn.ModuleList(
            nn.Conv2d(above, below, 3, stride=2, padding=1)
            for above, below in pairwise([shape[0], *widths])
        )
        self.down = blocks_by_level()
        if outputs is None:
            self.up = blocks_by_level()
            self.lift = nn.ModuleList(
                nn.Conv2d(below, above, 1) for above, below in pairwise(widths)
            )
            self.last = with_zero_weights(nn.Linear(CONDITION_WIDTH, 2 * widths[0]))
            self.leave = with_zero_weights(nn.Linear(widths[0], 4 * shape[0]))
        else:
            self.leave = with_zero_weights(nn.Linear(widths[-1], outputs))

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        skip, inverse = skip_and_output_scale(t, x)
        known = self.conditioning(t, condition)
        h = x * inverse
        levels = []
        for shrink, blocks in zip(self.shrink, self.down, strict=True):
            h = blocks(shrink(h).contiguous(memory_format=torch.channels_last), known)
            levels.append(h)
        if self.outputs is not None:
            logits: Tensor = self.leave(h.mean((2, 3)))
            return logits
        h = self.up[-1](levels.pop(), known)
        for k, level in reversed([*enumerate(levels)]):
            h = self.up[k](level + F.interpolate(self.lift[k](h), level.shape[2:]), known)
        shift, scale = self.last(known)[:, None, None].chunk(2, dim=3)
        squares = self.leave(norm_scale_and_shift(h.movedim(1, 3), shift, scale))
        pixels = F.pixel_shuffle(squares.movedim(3, 1), 2)
        return skip * x + inverse * pixels[:, :, : x.shape[2], : x.shape[3]]


class ConvolutionBlocks(nn.Module):
    """`depth` times h ← h + g ⊙ W·silu(norm(convolution(h))·(1 + a) + s).

    The condition gives the shift s, the scale a and the gate g.
    """

    def __init__(self, width: int, depth: int) -> None:
        super().__init__()
        self.modulation = with_zero_weights(nn.Linear(CONDITION_WIDTH, 3 * depth * width))
        self.spread = nn.ModuleList(nn.Conv2d(width, width, 3, padding=1) for _ in range(depth))
        self.mix = nn.ModuleList(nn.Linear(width, width) for _ in range(depth))

    def forward(self, h: Tensor, known: Tensor) -> Tensor:
        parts = self.modulation(known)[:, None, None].chunk(3 * len(self.mix), dim=3)
        for k, (spread, mix) in enumerate(zip(self.spread, self.mix, strict=True)):
            shift, scale, gate = parts[3 * k : 3 * k + 3]
            pixels = norm_scale_and_shift(spread(h).movedim(1, 3), shift, scale)
            h = h + (gate * mix(F.silu(pixels))).movedim(3, 1)
        return h


def _check_unet_options(shape: tuple[int, ...], widths: Sequence[int], depth: int) -> None:
    if len(shape) != 3:
        raise ModelError(
            f"network 'unet' needs images [C, H, W], but samples are {list(shape)}",
            remedy="set data.latent = 'none', which keeps images, or use the network 'mlp'",
        )
    if depth < 1 or not widths or min(widths) < 2:
        raise ModelError(
            f"network 'unet': widths = {list(widths)} and depth = {depth} do not fit",
            remedy="give widths such as [32, 64], and a depth of 1 or more",
        )
