"""The latent space of a pretrained autoencoder of diffusers, an `AutoencoderKL`.

    z = (E(x) − m)·s          x ≈ D(z/s + m)

E is the mean of the encoder's distribution. Scale s and shift m come from the autoencoder's
configuration, for each channel if it has them for each channel. A copy is stored in the ensemble's
folder, so that samples can be decoded wherever the folder is.
"""

from typing import Any, ClassVar

import torch
from torch import Tensor

from decent.errors import ConfigError, ModelError
from decent.experts.encoding.latent import Latent, check_row_shape
from decent.experts.extras import check_model_path
from decent.experts.model.diffusers import model_class
from decent.model.devices import best_device

PRETRAINED = "diffusers:"
BATCH = 16
"""images that are encoded together: at 512 × 512 each takes a gigabyte"""


class Autoencoder(Latent):
    """Encodes and decodes images of `shape`.

    Raises MissingExtra if diffusers is not installed, and ModelError for an invalid configuration
    or one that does not fit such images.
    """

    network: ClassVar[str] = "autoencoder"

    def __init__(
        self,
        shape: tuple[int, ...],
        classes: int = 0,
        outputs: int | None = None,
        config: dict[str, Any] | None = None,
    ) -> None:
        super().__init__(shape)
        with ModelError.about("AutoencoderKL", remedy="use a configuration that diffusers accepts"):
            self.model: Any = model_class("AutoencoderKL")(**(config or {}))
        found = self.model.config
        channels = found.in_channels
        factor = 2 ** (len(found.block_out_channels) - 1)
        if len(shape) != 3 or shape[0] != channels or any(side % factor for side in shape[1:]):
            raise ModelError(
                f"the autoencoder needs images [{channels}, H, W] with H and W multiples of "
                f"{factor}, but samples are {list(shape)}",
                remedy="choose another data.options.size for images in a folder",
            )
        self.shape = (found.latent_channels, shape[1] // factor, shape[2] // factor)
        mean = torch.tensor(found.latents_mean or [found.shift_factor or 0.0])
        deviation = torch.tensor(found.latents_std or [1.0])
        self.mean = mean[:, None, None]
        self.scale = deviation[:, None, None] / found.scaling_factor

    @property
    def options(self) -> dict[str, Any]:
        own = {name: x for name, x in self.model.config.items() if not name.startswith("_")}
        return {"config": own}

    @torch.no_grad()
    def encode(self, x: Tensor) -> Tensor:
        """Return the latents [N, *Z] of x [N, *S], on the device of x."""
        check_row_shape(x, self.data_shape, "samples")
        parts = [
            (self.model.encode(part.to(self.mean)).latent_dist.mode() - self.mean) / self.scale
            for part in torch.split(x, BATCH)
        ]
        return torch.cat(parts).to(x)

    @torch.no_grad()
    def decode(self, z: Tensor) -> Tensor:
        """Return the samples [N, *S] of z [N, *Z], on the device of z."""
        check_row_shape(z, self.shape, "latents")
        parts = [
            self.model.decode(part.to(self.mean) * self.scale + self.mean).sample
            for part in torch.split(z, BATCH)
        ]
        return torch.cat(parts).to(z)


def load_autoencoder(path: str, shape: tuple[int, ...], device: str | None = None) -> Autoencoder:
    """Load the autoencoder at `path` for images of `shape`, by default on the best device."""
    kind = model_class("AutoencoderKL")
    remedy = "give an AutoencoderKL of diffusers, such as the folder vae of a pipeline"
    with ConfigError.about(f"data.latent = {PRETRAINED}{path}", remedy=remedy):
        check_model_path(path)
        if (found := kind.load_config(path)["_class_name"]) != kind.__name__:
            raise ValueError(f"it is a {found}, not an AutoencoderKL")  # weights would be random
        model = kind.from_pretrained(path)
    made = Autoencoder(shape, config=dict(model.config))
    made.model = model
    return made.eval().to(device or best_device())
