"""Images that networks draw while they are trained, without any effect on the training."""

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image
from torch import Tensor, nn

from decent.experts import task
from decent.experts.folder import preview_page, store
from decent.experts.folder.partition import partition
from decent.experts.model import settings
from decent.experts.model.records import read_record
from decent.experts.output import picture_grid
from decent.experts.training import previews
from decent.learning import Trainer
from decent.observe.report.previews import render_previews

Partitioned = Callable[..., Path]


class Careless(nn.Module):
    """A network with everything that drawing could disturb: dropout, running statistics, counters,
    and random numbers in every call."""

    calls: Tensor

    def __init__(self, shape: tuple[int, ...], classes: int, outputs: int | None) -> None:
        super().__init__()
        size = int(np.prod(shape))
        self.layers = nn.Sequential(
            nn.Flatten(), nn.Linear(size, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, size)
        )
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        self.calls += 1
        noise = torch.rand(()) + self.calls / 1000
        return self.layers(x + noise).view_as(x)


class Broken(Careless):
    """A network that cannot draw."""

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        if not self.training and len(x) > 1:
            raise ValueError("not now")
        return super().forward(x, t, condition)


@pytest.fixture
def partitioned(tmp_path: Path) -> Partitioned:
    def make(name: str, *overrides: str) -> Path:
        chosen = settings.load(None, [
            "data.source=digits", "data.latent=none", "partition.features=latent",
            "partition.experts=2", "partition.fine=4", "expert.steps=30", "expert.batch_size=8",
            "sampling.preview_every=10", "sampling.steps=4", "common.steps=0", "router.steps=5",
            *overrides,
        ])  # fmt: skip
        partition(chosen, tmp_path / name)
        return tmp_path / name

    return make


def train(folder: Path, name: str = "expert_1") -> str:
    """Train a network in this process, and return the digest of its weights."""
    config = task.training_config(folder, name)
    trainer = Trainer.of(config, 0, 1)
    for _ in range(config.steps):
        trainer.step()
    trainer.keep()
    return read_record(folder / name).digest


@pytest.mark.parametrize("ema", [0, 0.9])
@pytest.mark.parametrize("network", ["mlp", f"{__name__}:Careless"])
def test_previews_do_not_change_the_training(
    partitioned: Partitioned, monkeypatch: pytest.MonkeyPatch, network: str, ema: float
) -> None:
    monkeypatch.setattr(previews, "SHARE", 1e9)  # there is always time
    chosen = [f"expert.network={network}", f"expert.ema={ema}", "data.conditional=true"]
    drawn = partitioned("drawn", *chosen)
    plain = partitioned("plain", *chosen, "sampling.preview_every=0")
    assert train(drawn) == train(plain)
    names = sorted(path.name for path in (drawn / "previews" / "expert_1").iterdir())
    assert names == ["00000010.png", "00000020.png", "00000030.png"]
    assert not (plain / "previews").exists()


def test_a_network_that_cannot_draw_is_trained(
    partitioned: Partitioned, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = partitioned("broken", f"expert.network={__name__}:Broken")
    assert train(folder)
    assert capsys.readouterr().out.count("no previews of expert_1") == 1


def test_other_data_and_routers_have_no_previews(partitioned: Partitioned, tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.random.default_rng(0).normal(size=(90, 4)).astype("f4"))
    folder = partitioned("points", f"data.source={tmp_path / 'x.npy'}")
    train(folder)
    assert not (folder / "previews").exists()
    assert task.Expert(str(partitioned("digits")), "router")._previews is None


@pytest.mark.parametrize(
    ("call_s", "trained_s", "last", "images"),
    [
        (0.01, 100, False, 16),  # 3 s are free, and 4 steps need 0.04 s
        (1.0, 100, False, 16),  # two steps
        (2.0, 100, False, 16),  # one step
        (5.0, 100, False, 9),
        (11.0, 100, False, 4),
        (20.0, 100, False, None),  # later
        (20.0, 100, True, 4),
        (0.2, 0, True, 16),
    ],
)
def test_previews_fit_into_a_part_of_the_training_time(
    partitioned: Partitioned,
    monkeypatch: pytest.MonkeyPatch,
    call_s: float,
    trained_s: float,
    last: bool,
    images: int | None,
) -> None:
    folder = partitioned("digits")
    expert = task.Expert(str(folder), 0)
    drawing = expert._previews
    assert drawing is not None
    monkeypatch.setattr(drawing, "_costs", (call_s, 0.0))
    drawing.draw(expert.model(), 10, trained_s, last)
    written = [*folder.glob("previews/expert_0/*.png")]
    if images is None:
        assert written == []
        return
    side = round(images**0.5)
    with Image.open(written[0]) as grid:
        assert grid.size == (7 * (9 * side - 1), 7 * (9 * side - 1))


def test_the_page_shows_every_network_and_the_ensemble(partitioned: Partitioned) -> None:
    """The ensemble's images are those of its experts, as many as their part of the data."""
    folder = partitioned("digits", "partition.balance=inf")
    preview_page.update_page(folder)
    page = preview_page.page_file(folder)
    assert "There are no samples yet" in page.read_text()
    for k, grey in enumerate((-1.0, 1.0)):
        for step in (100, 200):
            png = picture_grid.grid_as_png(torch.full((16, 1, 8, 8), grey))
            preview_page.save_preview(folder, f"expert_{k}", step, png)
    preview_page.update_page(folder)
    shown = re.findall(r'src="(expert_\d/\d+\.png)"', page.read_text())
    assert shown == [f"expert_{k}/{step:08d}.png" for k in (0, 1) for step in (200, 100)]
    with Image.open(folder / "previews" / "ensemble.png") as grid:
        pixels = np.asarray(grid)[28::63, 28::63]
    section = render_previews(f'[task]\nname = "decent.experts.task:Expert"\nfolder = "{folder}"')
    assert section.count("data:image/png") == 3
    assert "expert 1, step 200" in section
    assert render_previews('task = "digits"') == ""
    pi = store.manifest.read(folder).pi
    assert pixels.shape == (4, 4)
    assert [(pixels == 0).sum(), (pixels == 255).sum()] == preview_page.divide_by_shares(16, pi)


@given(st.integers(1, 50), st.lists(st.floats(0.001, 1), min_size=1, max_size=9))
def test_counts_are_divided_by_shares(count: int, shares: list[float]) -> None:
    parts = preview_page.divide_by_shares(count, shares)
    assert sum(parts) == count
    for part, share in zip(parts, shares, strict=True):
        assert abs(part - count * share / sum(shares)) < 1


def test_a_complete_ensemble_draws_with_its_router(partitioned: Partitioned) -> None:
    folder = partitioned("digits", "data.conditional=true", "router.steps=5", "expert.steps=5")
    for name in ("expert_0", "expert_1"):
        train(folder, name)
    before = (folder / "previews" / "ensemble.png").read_bytes()
    previews.draw_ensemble(folder, "cpu")
    assert (folder / "previews" / "ensemble.png").read_bytes() == before  # it has no router
    train(folder, "router")
    previews.draw_ensemble(folder, "cpu")
    after = (folder / "previews" / "ensemble.png").read_bytes()
    assert after != before
    train(folder, "dense")
    assert (folder / "previews" / "ensemble.png").read_bytes() == after
    assert "dense" in preview_page.page_file(folder).read_text()
    preview_page.remove_previews(folder, "expert_0")  # it is trained again
    assert not (folder / "previews" / "ensemble.png").exists()
    preview_page.update_page(folder)
    assert (folder / "previews" / "ensemble.png").exists()
