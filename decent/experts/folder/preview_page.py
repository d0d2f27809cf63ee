"""The previews in an ensemble's folder: pictures of what the networks draw while they are trained,
and a page that shows them all.

    DIR/previews/index.html
        expert_0/00001000.png …     a grid of images after 1000 steps, from the same noise each time
        ensemble.png                a grid from the experts that have drawn something so far

As long as there is no router, an ensemble draws each sample with one expert, which is chosen by the
experts' shares of the data (the strategy "ancestral"). So images of the experts' own grids, in
these proportions, are samples of the ensemble, and nothing more has to be drawn.
"""

import math
from collections.abc import Sequence
from html import escape
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from decent.experts.folder import manifest
from decent.experts.model.records import ROUTER, SINGLE_MODELS, expert_name, is_trained
from decent.experts.output.picture_grid import GAP, SEEN, grid_as_png
from decent.files.writing import folder_lock, write_atomic

FOLDER = "previews"
PAGE = "index.html"
ENSEMBLE = "ensemble.png"
IMAGES = 16
"""images in a grid"""
SHOWN = 12
"""the most previews of one network that the page shows"""
REFRESH_S = 10
"""time after which an open page loads itself again, until all experts are trained"""

STYLE = """
:root { color-scheme: light dark; }
body { font: 16px/1.5 system-ui, sans-serif; margin: 1rem; }
h1 { font-size: 1.3rem; } h2 { font-size: 1rem; margin: 1.2rem 0 .3rem; }
div { display: flex; gap: 1rem; overflow-x: auto; }
figure { margin: 0; } figcaption { font-size: .85rem; }
img { max-width: 90vw; height: 16rem; image-rendering: pixelated; }
"""


def page_file(folder: Path) -> Path:
    """Return the page with the previews of the ensemble in `folder`."""
    return folder / FOLDER / PAGE


def save_preview(folder: Path, name: str, step: int, png: bytes) -> None:
    """Store a grid of images that the network `name` draws after `step` steps."""
    home = folder / FOLDER / name
    home.mkdir(parents=True, exist_ok=True)
    write_atomic(home / f"{step:08d}.png", png)


def remove_previews(folder: Path, name: str) -> None:
    """Delete the preview images that retraining the network `name` makes stale."""
    home = folder / FOLDER
    outdated = _previews(home, name)
    if outdated and name not in SINGLE_MODELS:
        outdated.append(home / ENSEMBLE)
    for file in outdated:
        file.unlink(missing_ok=True)


def update_page(folder: Path, ensemble: bytes | None = None) -> None:
    """Regenerate the HTML page of training previews, and the ensemble's image grid.

    `ensemble` is a grid that the experts and the router have drawn together. Without it, the grid
    is assembled from those of the experts, unless there is one by a complete ensemble.
    """
    divided = manifest.read(folder)
    names = [*map(expert_name, range(divided.experts))]
    home = folder / FOLDER
    home.mkdir(exist_ok=True)
    with folder_lock(home, wait=True):  # several networks may be trained at the same time
        trained = [is_trained(folder, name) for name in (*names, ROUTER)]
        if ensemble is None and not (all(trained) and (home / ENSEMBLE).is_file()):
            newest = [next(iter(_previews(home, name)), None) for name in names]
            ensemble = _combine_grids(newest, divided.pi, divided.shape)
        if ensemble is not None:
            write_atomic(home / ENSEMBLE, ensemble)
        shares = dict(zip(names, divided.pi, strict=True))
        sections = [
            _network_section(home, name, shares.get(name)) for name in (*names, *SINGLE_MODELS)
        ]
        write_atomic(home / PAGE, _render_page(folder, sections, all(trained[:-1])).encode())


def _previews(home: Path, name: str) -> list[Path]:
    """Return the previews of a network, the newest first."""
    return sorted((home / name).glob("*.png"), reverse=True)


def _combine_grids(
    grids: Sequence[Path | None], pi: Sequence[float], shape: Sequence[int]
) -> bytes | None:
    """Combine the experts' preview grids into one, in proportion to their data fractions `pi`."""
    shares = [0.0 if grid is None else share for grid, share in zip(grids, pi, strict=True)]
    if not any(shares):
        return None
    counts = divide_by_shares(IMAGES, shares)
    images: list[Tensor] = []
    for grid, count in zip(grids, counts, strict=True):
        if grid is not None and count:
            images += _images_in_grid(grid, shape)[:count]
    return grid_as_png(torch.stack(images))


def divide_by_shares(count: int, shares: Sequence[float]) -> list[int]:
    """Divide `count` in proportion to `shares`, by largest remainders."""
    exact = [count * share / sum(shares) for share in shares]
    parts = [math.floor(each) for each in exact]
    by_remainder = sorted(range(len(shares)), key=lambda k: parts[k] - exact[k])
    for k in by_remainder[: count - sum(parts)]:
        parts[k] += 1
    return parts


def _images_in_grid(grid: Path, shape: Sequence[int]) -> list[Tensor]:
    """Cut a preview grid back into its images in [−1, 1]. `shape` is the shape of one sample."""
    height, width = shape[-2:]
    scale = math.ceil(SEEN / height)
    with Image.open(grid) as picture:
        pixels = np.atleast_3d(np.array(picture))[::scale, ::scale]
    page = torch.from_numpy(pixels).permute(2, 0, 1) / 127.5 - 1
    return [
        page[:, top : top + height, left : left + width]
        for top in range(0, page.shape[1], height + GAP)
        for left in range(0, page.shape[2], width + GAP)
    ]


def _network_section(home: Path, name: str, share: float | None) -> str:
    """Return the part of the page about one network; empty if it has no previews."""
    previews = _previews(home, name)[:SHOWN]
    if not previews:
        return ""
    title = name.replace("_", " ")
    if share is not None:
        title += f", {share:.0%} of the data"
    figures = [
        f'<figure><img alt="" src="{name}/{file.name}"><figcaption>step {int(file.stem):,}'
        "</figcaption></figure>\n"
        for file in previews
    ]
    return f"<h2>{title}</h2>\n<div>\n{''.join(figures)}</div>\n"


def _render_page(folder: Path, sections: Sequence[str], finished: bool) -> str:
    title = f"Samples of {escape(folder.resolve().name)}"
    refresh = "" if finished else f'<meta http-equiv="refresh" content="{REFRESH_S}">\n'
    body = "".join(sections)
    if not body:
        body = "<p>There are no samples yet. This page loads itself again.</p>\n"
    elif (folder / FOLDER / ENSEMBLE).is_file():
        version = (folder / FOLDER / ENSEMBLE).stat().st_mtime_ns  # a new one is loaded again
        body = (
            "<h2>the ensemble so far</h2>\n"
            f'<div><img alt="" src="{ENSEMBLE}?{version}"></div>\n{body}'
        )
    return (
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">\n'
        f'<meta name="viewport" content="width=device-width, initial-scale=1">\n{refresh}'
        f"<title>{title}</title>\n<style>{STYLE}</style>\n<h1>{title}</h1>\n{body}</html>\n"
    )
