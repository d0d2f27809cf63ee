"""Finds the latent space that `data.latent` names.

"none", "pca:SIZE"    fitted to the data: see `latent`
"diffusers:PATH"      a pretrained autoencoder: see `autoencoder`
"ensemble:PATH"       that of another ensemble, in whose networks training can start
"""

import warnings
from pathlib import Path

from decent.errors import ConfigError, InputWarning
from decent.experts.encoding.autoencoder import PRETRAINED, load_autoencoder
from decent.experts.encoding.latent import Latent, parse_components
from decent.experts.folder import store
from decent.experts.model.records import CONFIG, LATENT, read_record

ENSEMBLE = "ensemble:"


def needs_fitting(name: str) -> bool:
    """Return whether the latent space `name` has to be fitted to the data, rather than loaded."""
    return not name.startswith((PRETRAINED, ENSEMBLE))


def open_latent_space(name: str, shape: tuple[int, ...], device: str | None = None) -> Latent:
    """Return the latent space called `name` for samples of `shape`, before it is fitted to them.

    Raises ConfigError if no space has this name, or if it was made for samples of another shape.
    """
    if name.startswith(PRETRAINED):
        return load_autoencoder(name.removeprefix(PRETRAINED), shape, device)
    if needs_fitting(name):
        return Latent(shape, size=parse_components(name))
    folder = Path(name.removeprefix(ENSEMBLE)) / LATENT
    if not (folder / CONFIG).is_file():
        raise ConfigError(
            f"data.latent = {name!r}, but there is no ensemble at that path",
            remedy="give an ensemble's folder",
        )
    found = store.load_latent(folder)
    if found.data_shape != shape:
        raise ConfigError(
            f"data.latent = {name!r} is for samples {list(found.data_shape)}, not {list(shape)}",
            remedy="scale images to the same size with data.options.size",
        )
    return found


def warn_of_other_latent_space(start: str, digest: str) -> None:
    """Warn if the initial weights in `start` were trained in a different latent space.

    `digest` is the hash of the current latent encoder.
    """
    ensemble = Path(start).resolve().parent
    space = ensemble / LATENT
    if (space / CONFIG).is_file() and read_record(space).digest != digest:
        warnings.warn(
            f"start = {start!r} was trained in another latent space, so its weights are of little "
            f'use. Set data.latent = "{ENSEMBLE}{ensemble}"',
            InputWarning,
            stacklevel=2,
        )
