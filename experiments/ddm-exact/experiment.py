"""Check the identities of decentralized flow matching on data whose flows are known, in float64.

    u_t(x) = Σ_k p(k | x, t) u_t^k(x)

The data are a mixture of 12 Gaussians in the plane, with component j in cluster j mod 4 and class j
mod 3, so that clusters and classes overlap; and images, each of which is a point mass. An error is
the largest absolute difference of two fields over the states; for a control it is the mean length
of the difference.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import plots
import torch
from exact import Empirical, Exact, GaussianMixture
from torch import Tensor

from decent.errors import InputError
from decent.experts.data import sources
from decent.experts.model.ensemble import Ensemble, Guided
from decent.experts.model.flow import COSINE, LINEAR, AsVelocity, Model, Prediction, add_noise
from decent.experts.model.flow import Path as NoisePath
from decent.experts.model.sampling import sample
from decent.observe import style
from experiments.tools.reproduce import Progress

Figures = dict[str, Any]
Check = tuple[str, str, float, bool]
"""the key, a description, the error, and whether it is a control"""
CLUSTERS = 4
CLASSES = 3
COMPONENTS = 12
COLOURS = (style.BLUE, style.VERMILION, style.GREEN, style.PURPLE)
SHOWN = (0, 1)  # experts whose fields are drawn
SPAN = 5.0  # half the width of the drawn part of the plane
CELLS = 160  # pixels of the background, in each direction
ARROWS = 19  # in each direction


def measure(settings: dict[str, Any], progress: Progress) -> Figures:
    progress("a mixture in the plane", 0.0)
    checks = [*_marginal(settings), *_weights(settings), *_partial(settings)]
    progress("conditions and guidance", 0.2)
    checks += [*_conditional(settings), *_sampled(settings)]
    progress("images", 0.4)
    checks += _images(settings)
    return {
        "checks": {key: error for key, _, error, _ in checks},
        "table": [
            {"check": says, "control": control, "difference": f"{error:.1e}"}
            for _, says, error, control in checks
        ],
        "order": [[key, says, control] for key, says, _, control in checks],
        "fields": _fields(settings["field"]),
    }


def make_mixture(path: NoisePath = LINEAR) -> GaussianMixture:
    """Return the mixture of 12 Gaussians."""
    draw = torch.Generator().manual_seed(1)
    spread = 0.3 * torch.randn(COMPONENTS, 2, 2, generator=draw, dtype=torch.float64)
    covariances = spread @ spread.mT + 0.02 * torch.eye(2, dtype=torch.float64)
    means = 3 * torch.randn(COMPONENTS, 2, generator=draw, dtype=torch.float64)
    weights = torch.rand(COMPONENTS, generator=draw, dtype=torch.float64) + 0.1
    j = torch.arange(COMPONENTS)
    return GaussianMixture(weights, means, covariances, j % CLUSTERS, j % CLASSES, path)


def make_states(count: int) -> tuple[Tensor, Tensor]:
    """Return random x [N, 2], and t [N] from 0.01 to 0.99."""
    draw = torch.Generator().manual_seed(2)
    x = 2 * torch.randn(count, 2, generator=draw, dtype=torch.float64)
    return x, 0.01 + 0.98 * torch.rand(count, generator=draw, dtype=torch.float64)


def make_ensemble(data: Exact, strategy: str = "full") -> Ensemble:
    """Return an ensemble of perfect experts and the exact router."""
    return Ensemble(data.experts, data.router, data.pi, strategy)


def largest_difference(a: Tensor, b: Tensor) -> float:
    return float((a - b).abs().max())


def mean_difference(a: Tensor, b: Tensor) -> float:
    return float((a - b).norm(dim=1).mean())


def _marginal(settings: dict[str, Any]) -> Iterator[Check]:
    """Compare the ensemble with the flow of all data, on both paths."""
    x, t = make_states(settings["points"])
    for path in (LINEAR, COSINE):
        data, says = make_mixture(path), f"mixture, {path.name} path"
        mixed = make_ensemble(data)(x, t)
        yield (
            path.name,
            f"{says}: ensemble, global flow",
            largest_difference(mixed, data.velocity(x, t)),
            False,
        )
        yield f"{path.name}_score", f"{says}: ensemble, flow by the score", largest_difference(
            mixed, data.velocity_from_score(x, t)
        ), False  # fmt: skip


def _weights(settings: dict[str, Any]) -> Iterator[Check]:
    """Compare ensembles with wrong weights, and with a router that is corrected."""
    data, (x, t) = make_mixture(), make_states(settings["points"])
    u, log_pi = data.velocity(x, t), torch.tensor(data.pi, dtype=torch.float64).log()

    def combine(router: Model) -> Tensor:
        return Ensemble(data.experts, router, strategy="full")(x, t)

    uniform = combine(lambda x, t, c: x.new_zeros(len(x), CLUSTERS))
    yield "uniform", "uniform weights", mean_difference(uniform, u), True
    yield (
        "top_1",
        "the likeliest expert alone",
        mean_difference(make_ensemble(data, "top_k:1")(x, t), u),
        True,
    )
    balanced = combine(lambda x, t, c: data.router(x, t, c) - log_pi)
    yield "balanced", "router of balanced batches", mean_difference(balanced, u), True
    corrected = combine(lambda x, t, c: (data.router(x, t, c) - log_pi) + log_pi)
    yield "corrected", "the same with log π added", largest_difference(corrected, u), False


def _partial(settings: dict[str, Any]) -> Iterator[Check]:
    """Compare an ensemble without one expert, and one with different parameterisations."""
    data, (x, t) = make_mixture(), make_states(settings["points"])
    rest = make_ensemble(data)
    rest.lost[2], rest.floor = "left out", 0.0
    alone = data.only([0, 1, 3]).velocity(x, t)
    yield (
        "dropped",
        "an expert dropped, flow of the rest",
        largest_difference(rest(x, t), alone),
        False,
    )
    u = data.velocity(x, t)
    yield "dropped_all", "an expert dropped, flow of all", mean_difference(rest(x, t), u), True
    t = 0.02 + 0.96 * t  # outside, denominators are limited
    mixed = Ensemble(_kinds(data), data.router, strategy="full")(x, t)
    says = "velocity, noise, data and v over two paths"
    yield "kinds", says, largest_difference(mixed, data.velocity(x, t)), False


def _kinds(data: GaussianMixture) -> list[Model]:
    """Return experts with different parameterisations, every second one on the cosine path."""
    cosine = make_mixture(COSINE)
    kinds = ("velocity", "noise", "data", "v")
    return [
        AsVelocity((cosine if k % 2 else data).expert(k, kind), Prediction(kind, path))
        for k, (kind, path) in enumerate(zip(kinds, ("linear", "cosine") * 2, strict=True))
    ]


def _conditional(settings: dict[str, Any]) -> Iterator[Check]:
    """Compare conditional and guided ensembles, with a router that is given the class or not."""
    data, (x, t) = make_mixture(), make_states(settings["points"])
    c, scale = torch.arange(len(x)) % CLASSES, settings["guidance"]
    own, free = data.velocity(x, t, c), data.velocity(x, t)
    guided = free + scale * (own - free)

    def blind(x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        return data.router(x, t)

    each = [Guided(expert, scale) for expert in data.experts]
    unaware = Ensemble(data.experts, blind, strategy="full")
    apart = Ensemble(each, blind, strategy="full")
    yield (
        "class",
        "router told the class",
        largest_difference(make_ensemble(data)(x, t, c), own),
        False,
    )
    yield "blind", "router not told", mean_difference(unaware(x, t, c), own), True
    combined = Guided(make_ensemble(data), scale)(x, t, c)
    yield "guided", "combined, then guided", largest_difference(combined, guided), False
    says = "each expert guided, router not told"
    yield "guided_each", says, mean_difference(apart(x, t, c), guided), True


def _sampled(settings: dict[str, Any]) -> Iterator[Check]:
    """Compare samples of the ensemble and of the flow of all data, from the same noise."""
    draw = torch.Generator().manual_seed(3)
    data = make_mixture()
    noise = torch.randn(settings["trajectories"], 2, generator=draw, dtype=torch.float64)
    dense, mixed = (
        sample(model, noise, settings["steps"]).x for model in (data.velocity, make_ensemble(data))
    )
    yield "sampled", f"{settings['steps']} steps of Euler from the same noise", largest_difference(
        dense, mixed
    ), False  # fmt: skip


def _images(settings: dict[str, Any]) -> list[Check]:
    """Compare the flows of images, relative to the largest velocity."""
    checks = list(_empirical("digits", settings))
    try:
        return checks + list(_empirical("fashion-mnist", settings))
    except InputError:  # it is not installed
        return checks


def _empirical(name: str, settings: dict[str, Any]) -> Iterator[Check]:
    source, draw = sources.load(name), torch.Generator().manual_seed(4)
    x0 = source.rows(torch.arange(min(settings["images"], len(source)))).flatten(1).double()
    data = Empirical(x0, torch.arange(len(x0)) % settings["shards"])
    rows = torch.randint(len(x0), (settings["states"],), generator=draw)
    t = 0.05 + 0.94 * torch.rand(len(rows), generator=draw, dtype=torch.float64)
    x = add_noise(LINEAR, x0[rows], torch.randn(x0[rows].shape, generator=draw).double(), t)
    u, whole = data.velocity(x, t), make_ensemble(data)
    scale, key = float(u.abs().max()), name.replace("-", "_")
    says = f"{len(x0):,} images of {name}"
    yield key, f"{says}: ensemble, global flow", largest_difference(whole(x, t), u) / scale, False
    whole.lost[0], whole.floor = "left out", 0.0
    rest = data.only(range(1, settings["shards"])).velocity(x, t)
    says = f"{says}: a shard dropped, flow of the rest"
    yield f"{key}_dropped", says, largest_difference(whole(x, t), rest) / scale, False


def _fields(time: float) -> Figures:
    """Return the most probabilities cluster at each point, and the flows of two experts and of the
    ensemble."""
    data, line = make_mixture(), torch.linspace(-SPAN, SPAN, CELLS, dtype=torch.float64)
    cells = torch.cartesian_prod(line, line)
    probabilities = data.router(cells, torch.full((len(cells),), time)).softmax(-1)
    sparse = torch.linspace(-SPAN, SPAN, ARROWS, dtype=torch.float64)
    positions = torch.cartesian_prod(sparse, sparse)
    t = torch.full((len(positions),), time, dtype=torch.float64)
    models: list[Callable[..., Tensor]] = [*(data.experts[k] for k in SHOWN), make_ensemble(data)]
    return {
        "time": time,
        "region": probabilities.argmax(-1).reshape(CELLS, CELLS).T.tolist(),
        "sure": [[round(p, 3) for p in row] for row in
                 probabilities.amax(-1).reshape(CELLS, CELLS).T.tolist()],
        "places": positions.tolist(),
        "flows": [_rounded(-model(positions, t)) for model in models],
        "means": (data.means * (1 - time)).tolist(),
    }  # fmt: skip


def _rounded(x: Tensor) -> list[list[float]]:
    return [[round(value, 4) for value in row] for row in x.tolist()]


def plot(figures: Figures, folder: Path) -> None:
    _draw_fields(figures["fields"], folder / "fields.svg")
    _draw_errors(figures, folder / "errors.svg")


def _draw_fields(fields: Figures, path: Path) -> None:
    figure, panels = style.panels(3, width=3.6, height=3.6)
    titles = [*(f"expert {k}" for k in SHOWN), "ensemble, and the router's regions"]
    for axes, flow, title in zip(panels, fields["flows"], titles, strict=True):
        _draw_flow(axes, fields, flow)
        axes.set_title(title, loc="left")
        axes.grid(visible=False)
    _draw_regions(panels[2], fields)
    style.save(figure, path)


def _draw_flow(axes: Any, fields: Figures, flow: list[list[float]]) -> None:
    (x, y), (u, v) = zip(*fields["places"], strict=True), zip(*flow, strict=True)
    axes.quiver(x, y, u, v, color=style.BLACK, width=0.004, scale=130, zorder=3)
    for j, (a, b) in enumerate(fields["means"]):
        axes.plot(a, b, "o", color=COLOURS[j % CLUSTERS], markeredgecolor="white", zorder=4)
    axes.set(xlim=(-SPAN, SPAN), ylim=(-SPAN, SPAN), aspect="equal")


def _draw_regions(axes: Any, fields: Figures) -> None:
    """Draw the most likely cluster at each point, stronger where the router is more certain."""
    from matplotlib.colors import to_rgb

    colours = torch.tensor([to_rgb(each) for each in COLOURS], dtype=torch.float64)
    region, sure = torch.tensor(fields["region"]), torch.tensor(fields["sure"]).double()
    depth = 0.6 * (sure - 1 / CLUSTERS).clamp(min=0)[..., None]
    page = 1 - depth * (1 - colours[region])
    edges = (-SPAN, SPAN, -SPAN, SPAN)
    axes.imshow(page.numpy(), origin="lower", extent=edges, interpolation="nearest", zorder=1)


def _draw_errors(figures: Figures, path: Path) -> None:
    figure, axes = style.panels(1, width=8.4, height=4.6)
    for y, (key, _, control) in enumerate(figures["order"]):
        value = max(figures["checks"][key], 1e-17)
        axes.plot(value, y, "s" if control else "o", color=COLOURS[bool(control)])
    axes.axvline(1e-9, color=style.GREY, linestyle="--", linewidth=1.3)
    axes.set_yticks(range(len(figures["order"])), [says for _, says, _ in figures["order"]])
    axes.invert_yaxis()
    plots.finish(axes, x="difference (squares: controls)", y="", log="x", legend=False)
    style.save(figure, path)
