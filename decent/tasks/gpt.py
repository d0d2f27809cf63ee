"""A small GPT: predicts the next token of a text from all tokens before it.

    x ← E[tokens];   x ← x + attention(norm(x));   x ← x + mlp(norm(x));   scores = norm(x) · Eᵀ

Norms are applied before each part of a layer, not after it (Xiong et al., arXiv 2002.04745),
positions are encoded by rotation (RoPE: Su et al., arXiv 2104.09864), and the embedding table E is
also the output layer (Press & Wolf, arXiv 1608.05859).
"""

import torch
from torch import Tensor, nn
from torch.nn.functional import gelu, linear, scaled_dot_product_attention

BASE = 10_000.0
"""base of the frequencies of the rotations"""


class GPT(nn.Module):
    """A language model with a vocabulary of `tokens`; `width` must be a multiple of 2·`heads`.

    For a text [batch, length] of token numbers it returns scores [batch, length, tokens] for the
    token that follows each position.
    """

    def __init__(self, tokens: int, width: int, layers: int, heads: int) -> None:
        super().__init__()
        self.table = nn.Embedding(tokens, width)
        self.blocks = nn.ModuleList(TransformerLayer(width, heads) for _ in range(layers))
        self.norm = nn.LayerNorm(width, bias=False)
        nn.init.normal_(self.table.weight, std=0.02)
        for name, weight in self.blocks.named_parameters():
            if weight.ndim == 2:
                # all layers add to x: scale their outputs so that the sum is as large as one
                is_output = name.endswith(("out.weight", "down.weight"))
                nn.init.normal_(weight, std=0.02 / (2 * layers if is_output else 1) ** 0.5)

    def forward(self, text: Tensor) -> Tensor:
        x = self.table(text)
        for block in self.blocks:
            x = block(x)
        return linear(self.norm(x), self.table.weight)


class TransformerLayer(nn.Module):
    """One layer: causal attention, then an MLP at each position."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.first = nn.LayerNorm(width, bias=False)  # before attention
        self.second = nn.LayerNorm(width, bias=False)  # before the MLP
        self.ask = nn.Linear(width, 3 * width, bias=False)  # queries, keys and values
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        batch, length, width = x.shape
        split = self.ask(self.first(x)).view(batch, length, 3, self.heads, width // self.heads)
        q, k, v = split.permute(2, 0, 3, 1, 4).unbind(0)  # each [batch, heads, length, size]
        attended = scaled_dot_product_attention(
            rotate_by_position(q), rotate_by_position(k), v, is_causal=True
        )
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        output = self.down(gelu(self.up(self.second(x))))
        return torch.add(x, output)


def rotate_by_position(x: Tensor) -> Tensor:
    """Rotate vectors [..., length, size] in size/2 planes, by angles proportional to the position.

    So the inner product of a query and a key depends on the distance between their positions.
    """
    length, half = x.shape[-2], x.shape[-1] // 2
    positions = torch.arange(length, device=x.device, dtype=torch.float32)
    frequencies = BASE ** (-torch.arange(half, device=x.device, dtype=torch.float32) / half)
    angles = positions[:, None] * frequencies
    cos, sin = angles.cos().to(x.dtype), angles.sin().to(x.dtype)
    a, b = x[..., :half], x[..., half:]
    return torch.cat([a * cos - b * sin, a * sin + b * cos], dim=-1)
