"""Arithmetic on low-rank weight updates, such as LoRA's B·A: means, truncation and norms.

An adapter such as LoRA (Hu et al., arXiv 2106.09685) changes a weight [m, n] by a product of two
factors, B [m, r] and A [r, n], with a small rank r. The mean of several adapters is

    M = Σ_i w_i·B_i·A_i / Σ_i w_i,

which is not the product of the mean factors. The rank of M is up to the sum of all ranks; its best
approximation of a smaller rank follows from its singular values.
"""

import math
import re
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

FURTHER_FACTORS = ("lora_E", "lora_mid", "lora_diag")
SAME_PRODUCT = ("dora", "alora")
"""beginnings of the names of peft's variants of LoRA that use the product B·A as a whole"""
PARTNERS = {
    r"\blora_(embedding_)?A\b": r"lora_\1B",  # peft, loralib
    r"\blora_a\b": "lora_b",  # torchtune
    r"\blora_down\b": "lora_up",  # kohya's scripts
    r"(\b\w*lora\w*)\.down\b": r"\1.up",  # diffusers, before it used peft
    r"(\b\w*lora\w*)\.A\b": r"\1.B",  # a module of its own for both factors
}
"""part of the name of a factor A → that of its factor B"""


class LowRankUpdate(NamedTuple):
    """A low-rank weight update, stored as its factors: `b` [m, r] · `a` [r, n]."""

    b: Tensor
    a: Tensor

    @property
    def rank(self) -> int:
        """The number r of rows of `a`; the matrix may have a lower rank."""
        return len(self.a)

    def double(self) -> LowRankUpdate:
        return LowRankUpdate(self.b.cpu().double(), self.a.cpu().double())


def factor_pairs(names: Collection[str]) -> dict[str, str]:
    """Find the LoRA factors among tensor `names`, and map the name of each A to that of its B."""
    pairs = {}
    for name in names:
        for pattern, replacement in PARTNERS.items():
            partner = re.sub(pattern, replacement, name)
            if partner != name and partner in names:
                pairs[name] = partner
    return pairs


def parameters_of_other_adapters(model: nn.Module) -> Iterator[nn.Parameter]:
    """Yield the parameters of LoRA variants whose update is not simply B·A.

    AdaLoRA and LoCon have a third factor, and some layers stack the factors of several experts.
    """
    for module in model.modules():
        if not (hasattr(module, "lora_A") or hasattr(module, "lora_down")):
            continue
        variants = [type(each).__name__ for each in getattr(module, "lora_variant", {}).values()]
        is_variant = any(not name.lower().startswith(SAME_PRODUCT) for name in variants)
        has_more = any(hasattr(module, name) for name in FURTHER_FACTORS)
        if is_variant or has_more or getattr(module, "num_experts", 1) != 1:
            yield from module.parameters()


def mean_change(changes: Sequence[LowRankUpdate], weights: Sequence[float]) -> LowRankUpdate:
    """Return the exact weighted mean of low-rank updates.

    Its rank is the sum of all ranks, unless all changes have the same A: then the mean has it too.
    """
    total = sum(weights)
    first = changes[0]
    if all(torch.equal(change.a, first.a) for change in changes[1:]):
        b = torch.zeros_like(first.b, dtype=torch.float64)
        for change, weight in zip(changes, weights, strict=True):
            b.add_(change.b, alpha=weight / total)
        return LowRankUpdate(b.to(first.b.dtype), first.a)
    scaled = [change.b * (weight / total) for change, weight in zip(changes, weights, strict=True)]
    return LowRankUpdate(torch.cat(scaled, 1), torch.cat([change.a for change in changes]))


def mean_of_factors(changes: Sequence[LowRankUpdate], weights: Sequence[float]) -> LowRankUpdate:
    """Average the factors B and A separately, which only approximates the mean of the B·A."""
    shares = [weight / sum(weights) for weight in weights]
    b = sum(share * change.b for share, change in zip(shares, changes, strict=True))
    a = sum(share * change.a for share, change in zip(shares, changes, strict=True))
    return LowRankUpdate(torch.as_tensor(b), torch.as_tensor(a))


def in_shared_basis(changes: Sequence[LowRankUpdate]) -> tuple[LowRankUpdate, list[LowRankUpdate]]:
    """Express low-rank updates in one basis (b, a), each as b·s_i·a; return it and the s_i.

    The columns of b and the rows of a are orthonormal. So the small changes, with a size of the sum
    of all ranks, have the same norms, distances and singular values, and are faster to work with.
    """
    left, b = torch.linalg.qr(torch.cat([change.b for change in changes], 1))
    right, a = torch.linalg.qr(torch.cat([change.a for change in changes]).T)
    ranks = [change.rank for change in changes]
    pairs = zip(b.split(ranks, 1), a.T.split(ranks), strict=True)
    return LowRankUpdate(left, right.T), [LowRankUpdate(*pair) for pair in pairs]


def cut_to_rank(change: LowRankUpdate, rank: int) -> LowRankUpdate:
    """Return the best approximation of `change` with this rank, by a truncated SVD.

    If a lower rank is enough, the rest is as `pad_to_rank` adds it.
    """
    left, left_part = torch.linalg.qr(change.b)
    right, right_part = torch.linalg.qr(change.a.T)
    u, values, v = torch.linalg.svd(left_part @ right_part.T, full_matrices=False)
    rounding = torch.finfo(values.dtype).eps * len(values)
    kept = min(rank, int((values > rounding * values[0]).sum()))
    roots = values[:kept].sqrt()
    b = left @ (u[:, :kept] * roots)
    a = (roots[:, None] * v[:kept]) @ right.T
    return pad_to_rank(LowRankUpdate(b, a), rank)


def pad_to_rank(change: LowRankUpdate, rank: int) -> LowRankUpdate:
    """Pad the factors of `change` to at least `rank`, without changing their product.

    As where LoRA begins, the new rows of A are random and the new columns of B are 0. If both were
    0, their gradients would be too, and training could never use them.
    """
    added = max(rank - change.rank, 0)
    random = torch.Generator().manual_seed(0)
    n = change.a.shape[1]
    rows = torch.randn(added, n, generator=random, dtype=change.a.dtype) / math.sqrt(n)
    columns = change.b.new_zeros(len(change.b), added)
    return LowRankUpdate(torch.cat([change.b, columns], 1), torch.cat([change.a, rows]))


def inner_product(one: LowRankUpdate, other: LowRankUpdate) -> float:
    """Return the Frobenius inner product of two low-rank matrices, without forming them."""
    return float(((one.b.T @ other.b) * (one.a @ other.a.T)).sum())


def distance(one: LowRankUpdate, other: LowRankUpdate) -> float:
    """Return the Frobenius norm of the difference between two low-rank updates.

    Rounding limits it to about 1e-8 of their norms in double precision, and 3e-4 in single.
    """
    square = inner_product(one, one) - 2 * inner_product(one, other) + inner_product(other, other)
    return math.sqrt(max(square, 0))


def norm(change: LowRankUpdate) -> float:
    """Return the Frobenius norm of a low-rank update B·A."""
    return math.sqrt(max(inner_product(change, change), 0))
