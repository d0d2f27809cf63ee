"""Converts what a pretrained model predicts to a velocity on the linear path.

The state is x_t = (1 − t)·z + t·ε. The model was trained on data X = s·z, with noise levels of its
own. It gets the state x̃ = α·X + σ·ε that has the same ratio of signal to noise:

    x̃ = x_t/n,    α = (1 − t)/(s·n),    σ = t/n,    n = √((1 − t)²/s² + t²)

and the timestep with this noise level, interpolated between its discrete timesteps. The velocity is
u = ε − X/s, where X and ε follow from x̃ and the output o:

    o                        X              ε
    noise     ε              (x̃ − σ·o)/α    o
    v         α·ε − σ·X      α·x̃ − σ·o      σ·x̃ + α·o
    data      X              o              (x̃ − α·o)/σ
    velocity  ε − X          x̃ − σ·o        x̃ + α·o           with n = (1 − t)/s + t

So an Euler step is exactly a step of DDIM (Song et al., arXiv 2010.02502).

The last timestep of most schedules still has some signal, but t = 1 has none. Pipelines of
diffusers pass pure noise to the last timestep all the same. To draw the same samples, x̃ stays as it
is between t = 1 and the t of the last timestep. Only at t = 1 itself the output counts, because a
solver's first step is longer than that.

An error of the output is enlarged by the factor |∂u/∂o|, which exceeds 100 for noise near t = 1.
There the loss of a velocity would hide all other times. So the loss is divided by the square of
this factor (`loss_weight`), and is that of the output, as in the model's own training.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decent.errors import ModelError
from decent.experts.model.flow import broadcast_times
from decent.extras import import_extra

VELOCITY_STEPS = 1000.0
"""timesteps between t = 0 and t = 1 of models that predict velocities"""
PREDICTION_TYPES = {"epsilon": "noise", "v_prediction": "v", "sample": "data"}
"""what a model predicts, by the names of diffusers"""


LEAST_SIGNAL = 0.005
"""smallest α for which noise is converted: errors of the data are at most 200 times larger"""


class Coefficients(NamedTuple):
    """The coefficients of the noised input (`x`) and the model's output (`o`) in a linear sum."""

    x: Tensor
    o: Tensor


class Conversion(nn.Module):
    """Adapts a pretrained model's timesteps, scale and prediction to flow-matching velocities.

    `schedule` has options of diffusers' `DDPMScheduler`. It is empty if the model predicts
    velocities. `scale` is s: a latent of 1 is this value in the model's data.
    """

    def __init__(self, schedule: Mapping[str, Any] | None = None, scale: float = 1.0) -> None:
        super().__init__()
        self.scale = scale
        self.kind = "velocity"
        self.limit = math.inf
        """largest absolute value of X, to which predictions are clipped"""
        self.angles = torch.empty(0)
        """[timesteps] of the points (α, σ) on the unit circle, from 0 to π/2. This is no buffer,
        because it stays float32 in a model of lower precision"""
        if schedule:
            with ModelError.about("schedule", remedy="use options of diffusers' DDPMScheduler"):
                made = import_extra("diffusers", "a noise schedule").DDPMScheduler(**schedule)
                self.kind = PREDICTION_TYPES[made.config.prediction_type]
            if made.config.clip_sample:
                self.limit = made.config.clip_sample_range
            signal = made.alphas_cumprod.double()
            self.angles = torch.atan2((1 - signal).sqrt(), signal.sqrt()).float()
            self.first, self.last = self.angles[0].item(), self.angles[-1].item()
            if self.kind == "noise":
                self.last = min(self.last, math.acos(LEAST_SIGNAL))

    def forward(self, model: Callable[[Tensor, Tensor], Tensor], x: Tensor, t: Tensor) -> Tensor:
        """Call the pretrained `model` at x, t, and convert its output to a flow velocity.

        x is [N, *S] and t is [N]. `model` takes x̃ and timesteps [N].
        """
        if self.kind == "velocity" and self.scale == 1:
            return model(x, VELOCITY_STEPS * t)
        if self.kind == "velocity":
            norm = (1 - t) / self.scale + t
            timesteps = VELOCITY_STEPS * t / norm
        else:
            norm = torch.hypot((1 - t) / self.scale, t)
            timesteps = self._timesteps_at_angle(self._noise_angle(t))
        own_x = x / broadcast_times(norm, x)
        output = model(own_x, timesteps)
        data, noise = (
            broadcast_times(each.x, x) * own_x + broadcast_times(each.o, x) * output
            for each in self._data_and_noise_factors(t)
        )
        if self.limit < math.inf and not self.training:  # clipped values have no gradient
            clipped = data.clamp(-self.limit, self.limit)
            ratio = 1 / self._noise_angle(t).clamp(self.first, self.last).tan()  # α/σ
            noise = noise + broadcast_times(ratio, x) * (data - clipped)  # so that x̃ stays
            data = clipped
        velocity = noise - data / self.scale
        if self.kind == "velocity":
            return velocity
        is_unknown = (self._noise_angle(t) > self.last) & (t < 1)
        rescaling = (t - (1 - t) / self.scale**2) / norm**2  # n'/n, which keeps x/n as it is
        rescaled = broadcast_times(rescaling, x) * x
        return torch.where(broadcast_times(is_unknown, x) > 0, rescaled, velocity)

    def loss_weight(self, t: Tensor) -> Tensor:
        """Return the loss weights [N] for the velocity's squared error at the times t [N]."""
        data, noise = self._data_and_noise_factors(t)
        return (noise.o - data.o / self.scale) ** -2

    def _noise_angle(self, t: Tensor) -> Tensor:
        """Return the noise level at time t as the angle atan(noise scale σ / signal scale α)."""
        return torch.atan2(t, (1 - t) / self.scale)

    def _timesteps_at_angle(self, angle: Tensor) -> Tensor:
        """Interpolate the scheduler's timesteps [N] for noise levels given as atan(σ/α)."""
        self.angles = angles = self.angles.to(angle.device)
        angle = angle.float()
        above = torch.searchsorted(angles, angle).clamp(1, len(angles) - 1)
        low, high = angles[above - 1], angles[above]
        return above - 1 + ((angle - low) / (high - low)).clamp(0, 1)

    def _data_and_noise_factors(self, t: Tensor) -> tuple[Coefficients, Coefficients]:
        """Return the coefficients that recover data and noise from the model's input and output."""
        zero, one = torch.zeros_like(t), torch.ones_like(t)
        if self.kind == "velocity":
            sigma = t / ((1 - t) / self.scale + t)
            return Coefficients(one, -sigma), Coefficients(one, 1 - sigma)
        angle = self._noise_angle(t).clamp(max=self.last)
        if self.kind == "data":
            angle = angle.clamp(min=self.first)
        alpha, sigma = angle.cos(), angle.sin()
        if self.kind == "noise":
            return Coefficients(1 / alpha, -sigma / alpha), Coefficients(zero, one)
        if self.kind == "v":
            return Coefficients(alpha, -sigma), Coefficients(sigma, alpha)
        return Coefficients(zero, one), Coefficients(1 / sigma, -alpha / sigma)
