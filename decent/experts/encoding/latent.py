"""The latent space that the experts work in, and the features that k-means clusters.

The latent is the data itself, or its principal components, with a single scale:

    z = Vᵀ(x − m) / s          x ≈ m + s·V z

m is the mean and V [D, Z] has the leading eigenvectors of the covariance. s is one number, so that
z has a mean square of 1 over the data. With one scale for each direction, the loss would weigh
noise like content; with one for each expert, their flows would live in different spaces. "none"
keeps x, divided by s.

Statistics are computed in float64, batch by batch, over a random part of large data
(`Data.statistics_indices`). Up to `EXACT` dimensions the covariance is decomposed exactly, above
that by randomised subspace iteration (Halko et al., arXiv 0909.4061). The largest entry of each
eigenvector is positive, so that signs are reproducible. "diffusers:PATH" is the space of a
pretrained autoencoder: see `autoencoder`.

Features [n, d] depend on the sample alone, so that new samples can be assigned to clusters later:

    "pca:SIZE"              principal components of the data, fitted once and saved
    "latent"                the latents that the experts are trained on
    "pixels"                the samples themselves, flat
    "transformers:MODEL"    such as transformers:facebook/dinov2-small, at 224×224, norm 1
    "package.module:function" or "path/to/file.py:function"     float32 [m, *S] → [m, d]
"""

import math
import re
from collections.abc import Callable
from functools import reduce
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from decent.errors import ConfigError, ModelError, TaskError
from decent.experts.data.sources import Data, convert_to_data
from decent.extras import import_extra
from decent.inputs import finder, trust
from decent.model.devices import best_device
from decent.schedule import stream

EXACT = 1024
MEASURED = 2000
"""samples on which the loss of a latent space is measured"""
OVERSAMPLING = 10
ITERATIONS = 6
NAMES = '"pca:SIZE", "pixels", "latent", "transformers:MODEL", or package.module:function'
MEAN, DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)  # ImageNet's, red, green, blue
SIDE = 224  # pixels
Matrix = NDArray[np.float64]
Features = Callable[[Tensor], NDArray[np.float32]]
"""x [m, *S] → [m, d]"""


class Latent(nn.Module):
    """Maps samples of `shape` to a latent space and back, by PCA or as the identity.

    It has buffers but no parameters, and is stored by name like any other network.
    """

    network: ClassVar[str] = "latent"
    mean: Tensor
    basis: Tensor
    scale: Tensor

    def __init__(
        self,
        shape: tuple[int, ...],
        classes: int = 0,
        outputs: int | None = None,
        size: int | None = None,
    ) -> None:
        """Create an unfitted PCA with `size` components, or the identity if `size` is None."""
        super().__init__()
        self.data_shape = shape
        self.size = size
        self.shape = shape if size is None else (size,)
        """shape of one latent"""
        sizes = (0, 0) if size is None else (math.prod(shape), size)
        self.register_buffer("mean", torch.zeros(sizes[0]))
        self.register_buffer("basis", torch.zeros(sizes))
        self.register_buffer("scale", torch.ones(()))

    @property
    def kind(self) -> str:
        """The name of this space: "none" or "pca:SIZE"."""
        return "none" if self.size is None else f"pca:{self.size}"

    @property
    def options(self) -> dict[str, Any]:
        """The constructor options that `networks.build_network` needs to rebuild this encoder."""
        return {"size": self.size}

    def encode(self, x: Tensor) -> Tensor:
        """Return the latents [N, *Z] of x [N, *S]. Raises ModelError for another shape."""
        check_row_shape(x, self.data_shape, "samples")
        if self.size is None:
            return x / self.scale.to(x.dtype)
        return (x.flatten(1) - self.mean.to(x.dtype)) @ (self.basis / self.scale).to(x.dtype)

    def decode(self, z: Tensor) -> Tensor:
        """Return the samples [N, *S] of z [N, *Z]. Raises ModelError for another shape."""
        check_row_shape(z, self.shape, "latents")
        if self.size is None:
            return z * self.scale.to(z.dtype)
        flat = z @ (self.basis * self.scale).to(z.dtype).T + self.mean.to(z.dtype)
        return flat.reshape(-1, *self.data_shape)


def fit_latent_space(text: str, x: Data | Tensor) -> Latent:
    """Return the latent space called `text`, fitted to x [n, *S].

    Raises ConfigError for an unknown name and for more components than dimensions or samples, and
    TaskError for data without variance.
    """
    data = convert_to_data(x)
    size = parse_components(text)
    count = len(data.statistics_indices)
    most = min(math.prod(data.shape), count)
    if size is not None and size > most:
        raise ConfigError(
            f"{text} is too large for {len(data)} samples {list(data.shape)}, which have at most "
            f"{most} components",
            remedy=f"use at most pca:{most} for data.latent and partition.features",
        )
    made = Latent(data.shape, size=size)
    if size is None:
        squares = sum(float(batch.double().square().sum()) for batch in data.statistics_batches())
        mean_square = squares / (count * math.prod(data.shape))
    else:
        sums = (batch.flatten(1).double().sum(0) for batch in data.statistics_batches())
        mean: Matrix = reduce(torch.add, sums).numpy() / count
        values, vectors = _leading_eigenvectors(data, mean, size)
        made.mean.copy_(torch.from_numpy(mean))
        made.basis.copy_(torch.from_numpy(vectors))
        mean_square = float(values.sum()) / size
    if not mean_square > 0:
        raise TaskError("all samples are the same, so there is nothing to learn")
    made.scale.fill_(math.sqrt(mean_square))
    return made


def explained_variance(latent: Latent, data: Data) -> float:
    """Return the share of the variance of `data` that its latents keep, 0 to 1.

    It is measured on at most `MEASURED` samples. The rest is missing in all samples that are drawn.
    """
    which = data.statistics_indices
    rows = data.rows(which[:: math.ceil(len(which) / MEASURED)]).double()
    lost = (latent.decode(latent.encode(rows)) - rows).square().sum()
    total = (rows - rows.mean(0)).square().sum()
    return float(1 - lost / total)


def parse_components(text: str) -> int | None:
    """Return SIZE for "pca:SIZE", and None for "none". Raises ConfigError for other names."""
    if text == "none":
        return None
    found = re.fullmatch(r"pca:([1-9]\d{0,5})", text)
    if not found:
        raise ConfigError(
            f"there is no latent {text!r}",
            remedy='choose "none", "pca:64" or another size, "diffusers:PATH" or "ensemble:PATH"',
        )
    return int(found[1])


def check_row_shape(x: Tensor, shape: tuple[int, ...], what: str) -> None:
    """Raise ModelError if the rows of `x` do not have `shape`."""
    if tuple(x.shape[1:]) != shape:
        expected = ", ".join(map(str, ("N", *shape)))
        message = f"{what} of shape {list(x.shape)} do not fit: the shape must be [{expected}]"
        raise ModelError(message)


def _leading_eigenvectors(data: Data, mean: Matrix, size: int) -> tuple[Matrix, Matrix]:
    """Return the eigenvalues [Z] and eigenvectors [D, Z] of the covariance, largest first."""
    dimensions = len(mean)
    if dimensions <= EXACT:
        values, vectors = np.linalg.eigh(_covariance(data, mean))
    else:
        width = min(size + OVERSAMPLING, dimensions)
        guess = stream(0, "pca").standard_normal((dimensions, width))
        for _ in range(ITERATIONS):
            guess = _covariance(data, mean, np.linalg.qr(guess)[0])
        basis = np.linalg.qr(guess)[0]
        values, turned = np.linalg.eigh(basis.T @ _covariance(data, mean, basis))
        vectors = basis @ turned
    values = values[::-1][:size].clip(min=0)
    vectors = vectors[:, ::-1][:, :size]
    largest = np.abs(vectors).argmax(0)
    signs = np.sign(vectors[largest, np.arange(size)])
    return values, np.ascontiguousarray(vectors * signs)


def _covariance(data: Data, mean: Matrix, basis: Matrix | None = None) -> Matrix:
    """Return the covariance C [D, D], or C·basis [D, w]."""
    image: Matrix = np.zeros((len(mean), len(mean) if basis is None else basis.shape[1]))
    for batch in data.statistics_batches():
        centred = batch.flatten(1).double().numpy() - mean
        image += centred.T @ (centred if basis is None else centred @ basis)
    return image / len(data.statistics_indices)


# features


def make_feature_model(name: str, encoder: Latent, components: Callable[[], Latent]) -> Features:
    """Return the feature model called `name`.

    `components` returns the principal components if they are not those of `encoder`. Raises
    ConfigError for an unknown name, and MissingExtra if transformers is not installed. The returned
    function raises TaskError for features that are not finite, or not one row for each sample.
    """
    model = _load_feature_model(name, encoder, components)

    @torch.no_grad()
    def checked_features(x: Tensor) -> NDArray[np.float32]:
        rows: NDArray[np.float32] = np.asarray(model(x), np.float32)
        if rows.ndim != 2 or len(rows) != len(x):
            raise TaskError(
                f"features {name!r} of {len(x)} samples have the shape {rows.shape}, instead of "
                f"({len(x)}, d)"
            )
        if not np.isfinite(rows).all():
            raise TaskError(f"features {name!r} are not finite")
        return rows

    return checked_features


def check_features(name: str, setting: str = "partition.features") -> None:
    """Raise ConfigError if `name`, the value of `setting`, is not the name of a feature model."""
    if name.startswith("pca:"):
        parse_components(name)
    elif name not in ("pixels", "latent") and not trust.is_import_path(name):
        raise ConfigError(f"{setting} = {name!r} is unknown", remedy=f"choose {NAMES}")


def _load_feature_model(
    name: str, encoder: Latent, own: Callable[[], Latent]
) -> Callable[[Tensor], Any]:
    """Return the feature model called `name`, without checks of what it returns."""
    check_features(name)
    if name == "pixels":
        return lambda x: x.flatten(1)
    if name == "latent" or name.startswith("pca:"):
        space = encoder if name in ("latent", encoder.kind) else own()
        return lambda x: space.encode(x).flatten(1)
    if name.startswith("transformers:"):
        return _vision_transformer_features(name.partition(":")[2])
    found = finder.load_object(name, ConfigError, "features")
    if not callable(found):
        raise ConfigError(f"features {name!r} is {found!r}, not a function of samples")
    model: Callable[[Tensor], Any] = found() if isinstance(found, type) else found
    return model


def _vision_transformer_features(model: str) -> Callable[[Tensor], Tensor]:
    """Return a function that computes the class token of a vision transformer, normalised to 1."""
    automatic = import_extra("transformers", f"features transformers:{model}").AutoModel
    device = best_device()
    with ConfigError.about(f"transformers:{model}", remedy="give a model of transformers"):
        net = automatic.from_pretrained(model).eval().to(device)

    def tokens(x: Tensor) -> Tensor:
        parts = [
            net(pixel_values=_prepare_vision_input(part).to(device)).last_hidden_state[:, 0]
            for part in torch.split(x, 64)
        ]
        return torch.nn.functional.normalize(torch.cat(parts).float(), dim=1).cpu()

    return tokens


def _prepare_vision_input(x: Tensor) -> Tensor:
    """Convert images [m, C, H, W] in [−1, 1], C 1 or 3, to the input of a vision transformer."""
    if x.ndim != 4 or x.shape[1] not in (1, 3):
        raise TaskError(
            f"the features need images [m, 1 or 3, H, W], but the samples are {list(x.shape)}"
        )
    mean, deviation = torch.tensor([MEAN, DEVIATION])[:, :, None, None]
    large = torch.nn.functional.interpolate(
        (x.expand(-1, 3, -1, -1) + 1) / 2, (SIDE, SIDE), mode="bicubic", antialias=True
    )
    view: Tensor = (large - mean) / deviation
    return view
