"""The networks for experts and routers, by name.

    build("mlp", (64,))                          an expert: (x, t, condition) → velocity [N, 64]
    build("mlp", (64,), outputs=8, width=48)     a router: → logits [N, 8]
    build("package.module:Class", (4, 32, 32), classes=10, depth=12)

A user's own network is a class or function that takes `shape`, `classes`, `outputs` and its options
by name, and returns a module with that signature. If `classes` > 0, the condition is an int64 label
for each row, and −1 stands for no label. If the data have captions, there is an option `text`, and
the condition is a caption for each row (see `captions`). The built-in networks use only its pooled
vector.

The built-in networks are modulated by time and class ("adaLN-zero", Peebles & Xie, arXiv
2212.09748, §3.2), and add a linear skip connection. With data and noise of mean square 1, the best
linear prediction of the velocity u = ε − x₀ from x_t = (1 − t)·x₀ + t·ε is c·x_t, and the rest has
standard deviation 1/s:

    s² = (1 − t)² + t²,    c = (2t − 1)/s²,    u ≈ c·x_t + (1/s)·F(x_t/s, t, condition)

so that the network F has inputs and targets of mean square 1 at every t. This is the
preconditioning of Karras et al. (arXiv 2206.00364, §5) with σ_data = 1, written for the velocity.
Modulation and last layer start at 0: an untrained expert is the best linear one for white data.
"""

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from decent.errors import ModelError
from decent.experts.model.captions import Text, caption_shape, vector_size
from decent.inputs import finder

BUILT_IN = {
    "mlp": f"{__name__}:MLP",
    "dit": f"{__name__}:DiT",
    "unet": "decent.experts.model.unet:UNet",
    "diffusers": "decent.experts.model.diffusers:Diffusers",
    "latent": "decent.experts.encoding.latent:Latent",
    "autoencoder": "decent.experts.encoding.autoencoder:Autoencoder",
}
FEATURES = 64
"""number of features that encode the time"""
SLOWEST, FASTEST = 0.25, 64.0
"""periods between t = 0 and t = 1 of the slowest and of the fastest feature"""


def build_network(
    name: str,
    shape: tuple[int, ...],
    classes: int = 0,
    outputs: int | None = None,
    **options: Any,
) -> nn.Module:
    """Return a new network for data of `shape`, initialised from torch's global generator.

    The caller seeds the generator. With `outputs`, the network returns that many logits instead of
    a velocity. For captions as condition, the option `text` has their sizes.

    Raises ModelError for an unknown name, and for options that are unknown or invalid.
    """
    if not shape or min(shape) < 1 or classes < 0 or (outputs is not None and outputs < 1):
        raise ModelError(
            f"a network cannot have the shape {shape}, {classes} classes and {outputs} outputs",
            remedy="use sizes and outputs of 1 or more, and classes of 0 or more",
        )
    given = {"shape": tuple(shape), "classes": classes, "outputs": outputs, **options}
    with ModelError.about(f"network {name!r}", remedy="check its options"):  # may be a user's code
        made = finder.make_by_name("network", name, BUILT_IN, given, ModelError)
    if not isinstance(made, nn.Module):
        raise ModelError(f"network {name!r} returned {made!r}, which is not a torch.nn.Module")
    return made


class Conditioning(nn.Module):
    """Combines time and condition into one vector: t [N] → [N, width].

    The condition is class labels int64 [N] if there are `classes`, or captions [N, 1 + T, W] if
    there is a `text`, of which the pooled vector p is used, as √E · p/|p|. −1 or None stands for no
    condition.
    """

    turns: Tensor

    def __init__(self, width: int, classes: int = 0, text: Text = 0) -> None:
        super().__init__()
        turns = torch.logspace(math.log10(SLOWEST), math.log10(FASTEST), FEATURES // 2)
        self.register_buffer("turns", 2 * math.pi * turns, persistent=False)
        self.time = nn.Linear(FEATURES, width)
        self.classes = classes
        self.label = nn.Embedding(classes + 1, width) if classes else None
        self.text = nn.Linear(vector_size(text), width) if text else None

    def forward(self, t: Tensor, condition: Tensor | None) -> Tensor:
        angles = torch.outer(t, self.turns)
        known: Tensor = self.time(torch.cat([angles.cos(), angles.sin()], dim=1))
        if self.label is not None:
            known = known + self.label(self._embedding_rows(t, condition))
        if self.text is not None:
            known = known + self.text(_caption_vectors(t, condition, self.text.in_features))
        return F.silu(known)

    def _embedding_rows(self, t: Tensor, condition: Tensor | None) -> Tensor:
        """Return indices into the class embedding; −1 and None select the "no class" row."""
        if condition is None:
            return torch.full(t.shape, self.classes, dtype=torch.int64, device=t.device)
        return condition.masked_fill(condition < 0, self.classes)


def _caption_vectors(t: Tensor, condition: Tensor | None, size: int) -> Tensor:
    """Return each caption's pooled embedding [N, size]; zeros for a missing caption."""
    if condition is None:
        return t.new_zeros(len(t), size)
    vectors = condition
    if condition.dim() == 3:
        vectors = condition[:, 0, :size]
    is_missing = (vectors == -1).all(1, keepdim=True)
    known = vectors.to(t.dtype).masked_fill(is_missing, 0)
    if condition.dim() == 3:  # networks of earlier releases get them normalised
        known = math.sqrt(size) * F.normalize(known, dim=1)
    return known


def example_condition(classes: int, text: Text = 0) -> Tensor | None:
    """Return a condition [1, …] to try a network with; None if it takes no condition."""
    if text:
        return torch.zeros(1, *caption_shape(text))
    return torch.zeros(1, dtype=torch.int64) if classes else None


def skip_and_output_scale(t: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
    """Return the preconditioning's skip and output scales at t [N], broadcastable to x [N, …]."""
    t = t.view(-1, *[1] * (x.dim() - 1))
    inverse = torch.rsqrt((1 - t) ** 2 + t**2)
    return (2 * t - 1) * inverse**2, inverse


def with_zero_weights(linear: nn.Linear) -> nn.Linear:
    """Return the layer with weights 0, so that it returns 0 before training."""
    nn.init.zeros_(linear.weight)
    nn.init.zeros_(linear.bias)
    return linear


class MLP(nn.Module):
    """(x [N, *shape], t [N], condition [N] or None) → velocity [N, *shape] or logits [N, outputs].

        h = W_in·(x_t/s);   (shift, gate)_l = W·silu(W_t·features(t) + e_c)
        h ← h + gate_l ⊙ W₂·silu(W₁·(norm(h) + shift_l)),  l = 1 … depth;    F = W_out·norm(h)

    With 64 dimensions, width 64 and depth 2 it costs 61,440 multiply-adds; a router of width 48
    with 8 logits costs 34,176. Data that are not vectors are flattened.
    """

    def __init__(
        self,
        shape: tuple[int, ...],
        classes: int = 0,
        outputs: int | None = None,
        width: int = 64,
        depth: int = 2,
        expansion: int = 2,
        text: Text | None = None,
    ) -> None:
        super().__init__()
        if min(width, depth, expansion) < 1:
            raise ModelError(
                f"network 'mlp': width = {width}, depth = {depth} and expansion = {expansion} must "
                "be 1 or more"
            )
        size = math.prod(shape)
        self.width = width
        self.outputs = outputs
        self.conditioning = Conditioning(width, classes, text or 0)
        self.modulation = with_zero_weights(nn.Linear(width, 2 * depth * width))
        self.enter = nn.Linear(size, width)
        self.widen = nn.ModuleList(nn.Linear(width, expansion * width) for _ in range(depth))
        self.narrow = nn.ModuleList(nn.Linear(expansion * width, width) for _ in range(depth))
        self.leave = with_zero_weights(nn.Linear(width, size if outputs is None else outputs))

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        flat = x.flatten(1)
        skip, inverse = skip_and_output_scale(t, flat)
        known = self.modulation(self.conditioning(t, condition))
        shifts_and_gates = known.chunk(2 * len(self.widen), dim=1)
        h = self.enter(flat * inverse)
        for i, (widen, narrow) in enumerate(zip(self.widen, self.narrow, strict=True)):
            shift, gate = shifts_and_gates[2 * i : 2 * i + 2]
            h = h + gate * narrow(F.silu(widen(self._norm(h) + shift)))
        out: Tensor = self.leave(self._norm(h))
        return out if self.outputs is not None else (skip * flat + inverse * out).view_as(x)

    def _norm(self, h: Tensor) -> Tensor:
        return F.layer_norm(h, (self.width,))


SIZES = {"S": (12, 384, 6), "B": (12, 768, 12), "L": (24, 1024, 16), "XL": (28, 1152, 16)}
"""depth, width and heads of the transformers of Peebles & Xie"""


class DiT(nn.Module):
    """A transformer: (x [N, C, H, W], t [N], condition [N] or None) → velocity [N, C, H, W] or
    logits [N, outputs].

    The image is cut into patches of p × p. Each is a token with a two-dimensional sine-cosine
    position. L blocks of attention and MLP follow:

        (s₁, a₁, g₁, s₂, a₂, g₂) = W_l·silu(W_t·features(t) + e_c)
        h ← h + g₁ ⊙ attention(a₁ ⊕ norm(h)),   h ← h + g₂ ⊙ MLP(a₂ ⊕ norm(h))
        a ⊕ x = x·(1 + a) + s

    A router has one more token, which is learned, and computes the logits from its last state.
    """

    places: Tensor

    def __init__(
        self,
        shape: tuple[int, ...],
        classes: int = 0,
        outputs: int | None = None,
        patch: int = 4,
        width: int = 128,
        depth: int = 4,
        heads: int = 4,
        expansion: int = 4,
        size: str = "",
        text: Text | None = None,
    ) -> None:
        """Build the transformer. A `size` such as "S/2" selects a preset of the DiT paper.

        S, B, L or XL sets `width`, `depth` and `heads`, and the number sets `patch`.
        """
        super().__init__()
        if size:
            name, _, cut = size.partition("/")
            if name not in SIZES or not cut.isdecimal():
                raise ModelError(
                    f"network 'dit' has no size = {size!r}",
                    remedy="use S, B, L or XL with a patch, such as S/2",
                )
            patch = int(cut)
            depth, width, heads = SIZES[name]
        _check_dit_options(shape, patch, width, depth, heads)
        channels, height, across = shape
        self.patch = patch
        self.outputs = outputs
        self.enter = nn.Conv2d(channels, width, patch, stride=patch)
        places = position_embedding(height // patch, across // patch, width)
        self.register_buffer("places", places, persistent=False)
        self.token = None if outputs is None else nn.Parameter(0.02 * torch.randn(width))
        self.conditioning = Conditioning(width, classes, text or 0)
        self.blocks = nn.ModuleList(DiTBlock(width, heads, expansion) for _ in range(depth))
        self.last = with_zero_weights(nn.Linear(width, 2 * width))
        self.leave = with_zero_weights(nn.Linear(width, outputs or channels * patch**2))

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        skip, inverse = skip_and_output_scale(t, x)
        known = self.conditioning(t, condition)
        h = self.enter(x * inverse).flatten(2).mT + self.places
        if self.token is not None:
            h = torch.cat([self.token.expand(len(h), 1, -1), h], dim=1)
        for block in self.blocks:
            h = block(h, known)
        if self.token is not None:
            h = h[:, :1]
        shift, scale = self.last(known)[:, None].chunk(2, dim=-1)
        out: Tensor = self.leave(norm_scale_and_shift(h, shift, scale))
        if self.token is not None:
            return out[:, 0]
        images: Tensor = F.fold(out.mT, x.shape[2:], self.patch, stride=self.patch)
        return skip * x + inverse * images


class DiTBlock(nn.Module):
    """Attention and MLP over tokens [N, T, width], modulated by the condition [N, width]."""

    def __init__(self, width: int, heads: int, expansion: int) -> None:
        super().__init__()
        self.heads = heads
        self.modulation = with_zero_weights(nn.Linear(width, 6 * width))
        self.attend = nn.Linear(width, 3 * width)
        self.gather = nn.Linear(width, width)
        self.widen = nn.Linear(width, expansion * width)
        self.narrow = nn.Linear(expansion * width, width)

    def forward(self, h: Tensor, known: Tensor) -> Tensor:
        parts = self.modulation(known)[:, None].chunk(6, dim=-1)
        h = h + parts[2] * self._attention(norm_scale_and_shift(h, *parts[:2]))
        widened = F.gelu(self.widen(norm_scale_and_shift(h, *parts[3:5])))
        answer: Tensor = h + parts[5] * self.narrow(widened)
        return answer

    def _attention(self, h: Tensor) -> Tensor:
        split = self.attend(h).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(*split.unbind(0))
        gathered: Tensor = self.gather(mixed.transpose(1, 2).flatten(2))
        return gathered


def position_embedding(rows: int, columns: int, width: int) -> Tensor:
    """Return [rows · columns, width]: sines and cosines of the row in one half and of the column in
    the other, with wavelengths from 2π to 10,000·2π patches."""
    slow = torch.exp(-math.log(10_000) * torch.arange(width // 4) / (width // 4))
    y, x = torch.meshgrid(torch.arange(rows), torch.arange(columns), indexing="ij")
    angles = [torch.outer(each.flatten().float(), slow) for each in (y, x)]
    return torch.cat([wave for angle in angles for wave in (angle.sin(), angle.cos())], dim=1)


def norm_scale_and_shift(h: Tensor, shift: Tensor, scale: Tensor) -> Tensor:
    """Normalise h, then scale and shift it."""
    return F.layer_norm(h, h.shape[-1:]) * (1 + scale) + shift


def _check_dit_options(
    shape: tuple[int, ...], patch: int, width: int, depth: int, heads: int
) -> None:
    if len(shape) != 3:
        raise ModelError(
            f"network 'dit' needs images [C, H, W], but samples are {list(shape)}",
            remedy="set data.latent = 'none', which keeps images, or use the network 'mlp'",
        )
    if patch < 1 or shape[1] % patch or shape[2] % patch:
        raise ModelError(
            f"network 'dit' needs H and W that are multiples of the patch, but patch = {patch} and "
            f"samples are {list(shape)}",
            remedy="choose another patch, or another data.options.size for images in a folder",
        )
    if min(width, depth, heads) < 1 or width % 4 or width % heads:
        raise ModelError(
            f"network 'dit': width = {width}, depth = {depth} and heads = {heads} do not fit",
            remedy="use 1 or more of each, and a width that is a multiple of 4 and of the heads",
        )
