"""The parts of a batch have its gradient, or it is not divided, or the difference is named.

The right answer is torch's gradient on the whole batch.
"""

import math
from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as f
from torch.utils.checkpoint import checkpoint

from decent.user_scripts.losses import tracker
from decent.user_scripts.losses.history import COMPARISONS
from decent.user_scripts.losses.tracker import LossTracker

SIZE = 16
"""also the width of the model, so that no axis can be recognised by its length"""
PARTS = [(8, 8), (12, 4), (6, 6, 2, 2), (13, 2, 1)]


class Batch(NamedTuple):
    model: nn.Module
    x: Tensor
    y: Tensor
    """targets"""
    z: Tensor
    """the model's output"""

    @property
    def errors(self) -> Tensor:
        return self.z - self.y

    @property
    def squares(self) -> Tensor:
        return self.errors.square()

    @property
    def classes(self) -> Tensor:
        return self.y.argmax(1)

    @property
    def mask(self) -> Tensor:
        """True for between one and all of the values of each sample."""
        return torch.arange(SIZE) <= self.classes[:, None]

    @property
    def own(self) -> Tensor:
        return torch.arange(len(self.x))

    @property
    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters())

    @property
    def penalty(self) -> Tensor:
        return sum(each.square().sum() for each in self.model.parameters())


Loss = Callable[[Batch], Tensor]


def focal(b: Batch) -> Tensor:
    losses = f.cross_entropy(b.z, b.classes, reduction="none")
    return ((1 - (-losses).exp()) ** 2 * losses).mean()


def as_in_detectors(b: Batch, objects: float | Tensor = 1) -> Tensor:
    losses = torch.zeros(2)
    losses[0] = b.squares.mean() / objects
    losses[1] = f.cross_entropy(b.z, b.classes) / objects
    losses[1] *= 7.5
    return (losses * len(b.x)).sum()


def preferences(b: Batch) -> Tensor:
    chosen, rejected = b.model(torch.cat([b.x, b.y])).sum(1).chunk(2)
    return -f.logsigmoid(chosen - rejected).mean()


def mixup(b: Batch) -> Tensor:
    share = float(b.model.share)
    losses = [f.cross_entropy(b.z, y, label_smoothing=0.1) for y in (b.classes, b.y.argmin(1))]
    return share * losses[0] + (1 - share) * losses[1]


def ctc(b: Batch) -> Tensor:
    scores = b.z.view(-1, 4, 4).transpose(0, 1).log_softmax(2)
    return f.ctc_loss(scores, 1 + b.classes[:, None] % 3, [4] * len(b.x), [1] * len(b.x))


def dice(b: Batch, axes: tuple[int, ...]) -> Tensor:
    shares = b.z.sigmoid()
    return (1 - 2 * (shares * b.mask).sum(axes) / (shares + b.mask).sum(axes)).mean()


def cached_contrast(b: Batch) -> Tensor:
    leaves = torch.cat([each.detach().requires_grad_() for each in b.z.split(4)])
    scores = leaves[:4] @ leaves.T
    return (scores.logsumexp(1) - scores.diagonal()).mean()


def hardest_triplets(b: Batch) -> Tensor:
    distances = torch.cdist(b.z, b.z)
    is_same = b.classes[:, None] % 2 == b.classes % 2
    return ((distances * is_same).amax(1) - (distances + 99 * is_same).amin(1) + 1).relu().mean()


class Fused(torch.autograd.Function):
    @staticmethod
    def forward(context, errors):
        context.gradients = [2 * errors]
        return errors.square().sum()

    @staticmethod
    def backward(context, gradient):
        return gradient * context.gradients.pop()  # a second call would fail


EQUAL: dict[str, Loss] = {
    "mean of squares": lambda b: f.mse_loss(b.z, b.y),
    "sum of squares": lambda b: f.mse_loss(b.z, b.y, reduction="sum"),
    "half of a sum": lambda b: 0.5 * b.squares.sum(),
    "sum by the length": lambda b: b.squares.sum() / len(b.x),
    "sum by a constant": lambda b: b.squares.sum() / SIZE,
    "mean times the length": lambda b: f.huber_loss(b.z, b.y) * len(b.x),
    "mean of sums": lambda b: b.squares.sum(1).mean(),
    "sum of means": lambda b: b.squares.mean(1).sum(),
    "mean over the batch first": lambda b: b.squares.mean(0).sum(),
    "sum over the batch first": lambda b: b.squares.sum(0).mean(),
    "squared norm": lambda b: b.errors.norm() ** 2,
    "dot product": lambda b: b.errors.flatten() @ b.errors.flatten(),
    "einsum": lambda b: torch.einsum("ij,ij->", b.errors, b.errors),
    "sum in a loop": lambda b: sum(map(f.mse_loss, b.z, b.y)),
    "mean in a loop": lambda b: sum(map(f.mse_loss, b.z, b.y)) / len(b.x),
    "stacked": lambda b: torch.stack([*map(f.l1_loss, b.z, b.y)]).sum(),
    "cross entropy": lambda b: f.cross_entropy(b.z, b.classes),
    "smoothed labels": lambda b: f.cross_entropy(b.z, b.classes, label_smoothing=0.1),
    "soft labels": lambda b: f.cross_entropy(b.z, b.y.softmax(1), reduction="sum"),
    "binary": lambda b: f.binary_cross_entropy_with_logits(b.z, b.y.sigmoid()),
    "focal": focal,
    "hinge": lambda b: (1 - b.z * b.y).relu().sum(),
    "divergence": lambda b: f.kl_div(b.z.log_softmax(1), b.y.softmax(1), reduction="batchmean"),
    "likelihood": lambda b: -torch.distributions.Normal(b.z, 2).log_prob(b.y).sum(),
    "cosine": lambda b: 1 - f.cosine_similarity(b.z, b.y).mean(),
    "masked sum": lambda b: b.squares[b.mask].sum(),
    "mean and penalty": lambda b: b.squares.mean() + b.penalty,
    "sum and penalty": lambda b: b.squares.sum() + b.penalty,
    "mean and sum": lambda b: b.squares.mean() + 0.01 * b.z.exp().sum(),
    "normalised classifier": lambda b: f.cross_entropy(
        b.z @ f.normalize(b.model[0].weight).T, b.classes
    ),
    "recomputed model": lambda b: checkpoint(b.model, b.x, use_reentrant=False).square().sum(),
    "as in detectors": as_in_detectors,
    "preferences": preferences,
    "CTC": ctc,
    "Dice of each sample": lambda b: dice(b, (1,)),
    "a term that is still off": lambda b: b.squares.sum() + 0 * b.z.exp().sum(),
    "sum and a vector of weights": lambda b: b.squares.sum() + b.weights.abs().sum(),
    "sum and penalty by the length": lambda b: (b.squares.sum() + b.penalty) / len(b.x),
    "penalty times the length": lambda b: b.squares.sum() + b.penalty * len(b.x) / 100,
    "added to a vector": lambda b: torch.zeros(1) + b.squares.sum() + b.z.mean() + b.penalty,
    "stacked terms": lambda b: torch.stack([b.squares.sum(), b.z.mean(), b.penalty]).sum(),
    "mixup": mixup,
}
COUPLED: dict[str, Loss] = {
    "contrast": lambda b: f.cross_entropy(b.z @ b.model(b.y).T, b.own),
    "contrast in chunks": lambda b: f.cross_entropy(b.model(b.y[:4]) @ b.z.T, b.own[:4]),
    "contrast of cached outputs": cached_contrast,
    "contrast by einsum": lambda b: torch.einsum("id,jd->ij", b.z, b.z).exp().sum(1).log().mean(),
    "contrast by broadcasting": lambda b: f.cross_entropy(
        f.cosine_similarity(b.z[:, None], b.model(b.y), dim=2), b.own
    ),
    "a small contrastive term": lambda b: b.squares.mean() + 1e-3 * (b.z @ b.z.T).exp().mean(),
    "hardest triplets": hardest_triplets,
    "ranking of pairs": lambda b: (
        ((b.z[:, :1] - b.z[:, 0]) * (b.y[:, :1] - b.y[:, 0])).relu().mean()
    ),
    "ranking of a list": lambda b: -(b.y.softmax(0) * b.z.log_softmax(0)).sum(),
    "Cox": lambda b: (b.z[:, 0].logcumsumexp(0) - b.z[:, 0]).mean(),
    "covariance": lambda b: (b.z.T @ b.z / len(b.x) - torch.eye(SIZE)).square().sum(),
}
NAMED: dict[str, tuple[Loss, str]] = {
    "masked mean": (lambda b: (b.squares * b.mask).sum() / b.mask.sum(), "over tokens"),
    "selected values": (lambda b: f.mse_loss(b.z[b.mask], b.y[b.mask]), "over tokens"),
    "weighted classes": (lambda b: f.cross_entropy(b.z, b.classes, 1.0 + torch.arange(16)), "over"),
    "weighted mean": (lambda b: (b.squares * b.y.exp()).sum() / b.y.exp().sum(), "is a mean"),
    "root of the mean": (lambda b: b.squares.mean().sqrt(), "is a mean"),
    "Dice of each class": (lambda b: dice(b, (0,)), "is a mean"),
    "count and length": (lambda b: b.squares.sum() / (b.y > -1).sum() * len(b.x), "work.loss="),
    "detector": (lambda b: as_in_detectors(b, b.y.exp().mean()), "is a sum"),
    "fused sum": (lambda b: Fused.apply(b.errors), "work.loss="),
    "fused mean": (lambda b: Fused.apply(b.errors / len(b.x) ** 0.5), "is a mean"),
}


class Workers:
    """Workers that have seen one whole batch, and then get `parts` of each."""

    def __init__(self, loss: Loss, parts: tuple[int, ...], stated: str = "auto") -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(SIZE, SIZE), nn.Tanh(), nn.Linear(SIZE, SIZE))
        self.model.share = 0.5
        self.loss = loss
        self._parts = parts
        first = LossTracker(stated)
        self.gradient(*torch.randn(2, SIZE, SIZE), first)
        self.trackers = [deepcopy(first) for _ in parts]

    def gradient(self, x: Tensor, y: Tensor, tracker: LossTracker | None = None) -> Tensor:
        for each in self.model.parameters():
            each.grad = torch.zeros_like(each)
        self.latest = self.loss(Batch(self.model, x, y, self.model(x)))
        if tracker is not None:
            tracker.before_backward(self.latest, 0, len(x), SIZE)
        self.latest.backward()
        return torch.cat([each.grad.flatten() for each in self.model.parameters()])

    def step(self) -> tuple[Tensor, Tensor]:
        """Return the weighted mean of the workers' gradients, and that of the whole batch."""
        x, y = torch.randn(2, SIZE, SIZE)
        self.model.share = x[0, 0].sigmoid()
        whole = self.gradient(x, y)
        parts = zip(x.split(self._parts), y.split(self._parts), self.trackers, strict=True)
        return sum(len(each[0]) / SIZE * self.gradient(*each) for each in parts), whole


@pytest.mark.parametrize("parts", PARTS, ids=str)
@pytest.mark.parametrize("name", EQUAL)
def test_parts_have_the_gradient_of_the_whole_batch(name: str, parts: tuple[int, ...]) -> None:
    workers = Workers(EQUAL[name], parts)
    for _ in range(COMPARISONS + 1):
        torch.testing.assert_close(*workers.step(), rtol=1e-4, atol=1e-4)
    for each in workers.trackers:
        assert not each.couples_samples
        assert not each.is_unclear
        assert each.differences == []


@pytest.mark.parametrize("name", COUPLED)
def test_a_loss_that_compares_samples_is_found_on_the_first_batch(name: str) -> None:
    assert Workers(COUPLED[name], (8, 8)).trackers[0].couples_samples


def test_a_comparison_with_fixed_keys_is_found_on_the_first_part() -> None:
    workers = Workers(lambda b: f.cross_entropy(b.z @ b.y.T, b.own), (12, 4))
    workers.step()
    assert all(each.couples_samples for each in workers.trackers)


@pytest.mark.parametrize("parts", PARTS[:3], ids=str)
@pytest.mark.parametrize("name", NAMED)
def test_other_differences_are_named(name: str, parts: tuple[int, ...]) -> None:
    loss, words = NAMED[name]
    workers = Workers(loss, parts)
    for _ in range(COMPARISONS + 1):
        together, whole = workers.step()
    assert together.norm() < 1.3 * whole.norm()
    for each in workers.trackers:
        assert not each.couples_samples
        assert not each.is_unclear
        [said] = each.differences
        assert words in said


@pytest.mark.parametrize("stated", ["mean", "sum"])
def test_the_user_can_state_what_a_compiled_loss_is(stated: str) -> None:
    compiled = torch.compile(lambda z, y: f.mse_loss(z, y, reduction=stated), backend="aot_eager")
    workers = Workers(lambda b: compiled(b.z, b.y), (12, 4), stated)
    for _ in range(COMPARISONS + 1):
        torch.testing.assert_close(*workers.step())
    assert workers.trackers[0].differences == []


def test_a_loss_that_changes_asks_for_a_whole_batch() -> None:
    workers = Workers(EQUAL["mean of squares"], (8, 8))
    workers.step()
    assert not workers.trackers[0].needs_other_size
    workers.loss = EQUAL["sum of squares"]
    workers.step()
    for each in workers.trackers:
        assert each.needs_other_size
        workers.gradient(*torch.randn(2, SIZE, SIZE), each)
    torch.testing.assert_close(*workers.step())


UNCLEAR: dict[str, Loss] = {
    "Dice of the batch": lambda b: dice(b, (0, 1)),
    "sum and Dice": lambda b: b.squares.sum() + dice(b, (0, 1)),
    "mean and norm": lambda b: b.squares.mean() + b.z.norm(),
    "mean and a mean by the length": lambda b: b.squares.mean() + b.z.abs().mean() / len(b.x),
    "mean and sum in one": lambda b: (b.squares / len(b.x) + b.z.exp()).sum(),
    "mean and fused sum": lambda b: b.z.abs().mean() + Fused.apply(b.errors),
}


@pytest.mark.parametrize("name", UNCLEAR)
def test_an_unclear_term_among_others_needs_whole_batches(name: str) -> None:
    workers = Workers(UNCLEAR[name], (12, 4))
    workers.step()
    assert all(each.is_unclear for each in workers.trackers)


def test_a_stated_sum_leaves_penalties_as_they_are() -> None:
    workers = Workers(EQUAL["sum and a vector of weights"], (12, 4), "sum")
    torch.testing.assert_close(*workers.step(), rtol=1e-4, atol=1e-4)


def test_a_divisor_that_changes_is_measured_again() -> None:
    workers = Workers(EQUAL["sum by the length"], (8, 8))
    for _ in range(COMPARISONS):
        workers.step()
    workers.loss = EQUAL["sum by a constant"]
    workers.step()
    for each in workers.trackers:
        assert each.needs_other_size
        workers.gradient(*torch.randn(2, SIZE, SIZE), each)
    torch.testing.assert_close(*workers.step())


def test_a_rare_term_that_no_whole_batch_has_shown_needs_whole_batches() -> None:
    workers = Workers(EQUAL["mean of sums"], (8, 8))
    first = workers.trackers[0]
    for is_repeated in (False, True):
        workers.loss = lambda b: b.squares.sum(1).mean() + b.z.abs().sum()
        workers.step()
        assert first.is_unclear == is_repeated
        workers.loss = EQUAL["mean of sums"]
        for _ in range(tracker.PATIENCE):
            assert first.needs_other_size != is_repeated
            workers.gradient(*torch.randn(2, SIZE, SIZE), first)


@pytest.fixture
def torch_2_9(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide what torch tells about the hooks of saved tensors from 2.10 on."""
    monkeypatch.delattr(torch._C._autograd.SavedTensor, "unpack_hook", raising=False)


@pytest.mark.usefixtures("torch_2_9")
def test_older_torch_computes_no_chunk_again_for_a_measurement() -> None:
    calls = []

    def summed(z: Tensor, classes: Tensor) -> Tensor:
        calls.append(len(z))
        return f.cross_entropy(2 * z, classes, reduction="sum")

    def chunked(b: Batch) -> Tensor:
        chunks = zip(b.z.split(2), b.classes.split(2), strict=True)
        return sum(checkpoint(summed, *each, use_reentrant=False) for each in chunks) / len(b.x)

    workers = Workers(chunked, (12, 4))
    assert sum(calls) == 2 * SIZE  # once forward, and once in the backward pass
    torch.testing.assert_close(*workers.step())
    assert sum(calls) == 6 * SIZE


@pytest.mark.usefixtures("torch_2_9")
def test_older_torch_measures_other_losses_as_well() -> None:
    for loss in EQUAL.values():
        torch.testing.assert_close(*Workers(loss, (12, 4)).step(), rtol=1e-4, atol=1e-4)
    for loss in COUPLED.values():
        assert Workers(loss, (8, 8)).trackers[0].couples_samples


FEW_LABELS: dict[str, Callable[[Batch, Tensor], Tensor]] = {
    "masked": lambda b, has: (b.squares.mean(1) * has).sum() / has.sum(),
    "clamped": lambda b, has: (b.squares.mean(1) * has).sum() / has.sum().clamp(min=1),
    "by task": lambda b, has: ((b.squares * has[:, None]).sum(0) / has.sum().expand(16)).mean(),
    "selected": lambda b, has: f.mse_loss(b.z[has], b.y[has]),
    "ignored": lambda b, has: f.cross_entropy(b.z, torch.where(has, 0, -100)),
}


@pytest.mark.long(unless=["by task"])
@pytest.mark.parametrize("name", FEW_LABELS)
def test_parts_without_labels_are_left_out(name: str) -> None:
    workers = Workers(lambda b: FEW_LABELS[name](b, b.x[:, 0] > 0), (2,) * 8)
    steps = []
    for _ in range(40):
        steps.append(torch.stack(workers.step()))
        assert workers.latest.isfinite()
    together, whole = sum(steps)
    assert together @ whole / (whole @ whole) == pytest.approx(1, abs=0.12)
    assert (tracker.EMPTY in workers.trackers[0].differences) == (name != "clamped")


OVER_TOKENS: dict[str, Callable[[Batch, Tensor], Tensor]] = {
    "masked": lambda b, mask: (b.squares * mask).sum() / mask.sum(),
    "counted on the host": lambda b, mask: (b.squares * mask).sum() / int(mask.sum()) / 3,
    "divided first": lambda b, mask: (b.squares * mask / mask.sum()).sum(),
    "selected": lambda b, mask: b.squares[mask].mean(),
    "selected for torch": lambda b, mask: f.mse_loss(b.z[mask], b.y[mask]),
    "ignored": lambda b, mask: f.cross_entropy(b.z.view(-1, 2), mask[:, :8].flatten() * 100 - 100),
    "with a penalty": lambda b, mask: b.squares[mask].mean() + 1e-4 * b.penalty,
}


@pytest.mark.long(unless=["masked-(12, 4)"])
@pytest.mark.parametrize("parts", [(8, 8), (12, 4), (4, 4, 4, 4)], ids=str)
@pytest.mark.parametrize("name", OVER_TOKENS)
def test_long_and_short_samples_weigh_as_in_the_whole_batch(
    name: str, parts: tuple[int, ...]
) -> None:
    """One sample in eight is long. Long and short samples each have an offset in their outputs.

    Its gradient is the weight of those samples in the loss.
    """
    offsets = torch.zeros(2, requires_grad=True)

    def loss(b: Batch) -> Tensor:
        is_long = b.x[:, 0] > 1.15
        mask = is_long[:, None] | (torch.arange(SIZE) == 0)
        z = 0 * b.z + offsets[is_long.long(), None] * (torch.arange(SIZE) % 2 == 0)
        return OVER_TOKENS[name](b._replace(y=torch.ones_like(z), z=z + 1e-9 * b.z), mask)

    workers = Workers(loss, parts)

    def weights(x: Tensor, tracker: LossTracker | None = None) -> Tensor:
        offsets.grad = None
        workers.gradient(x, x, tracker)
        return offsets.grad * len(x) / SIZE

    together, whole, uncorrected = torch.zeros(3, 2)
    for x in torch.randn(150, SIZE, SIZE):
        whole = whole + weights(x)
        together = together + sum(map(weights, x.split(parts), workers.trackers))
        uncorrected = uncorrected + sum(map(weights, x.split(parts)))
    assert torch.dist(together, whole) < torch.dist(uncorrected, whole) / 2


def test_a_real_divergence_is_not_hidden() -> None:
    workers = Workers(NAMED["masked mean"][0], (8, 8))
    nn.init.constant_(workers.model[0].bias, math.nan)
    assert workers.step()[0].isnan().all()
    assert workers.latest.isnan()
