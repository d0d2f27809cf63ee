"""Pretrained models draw the samples that diffusers draws, and can be trained further."""

from itertools import pairwise
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent.errors import ModelError
from decent.experts.model.conversion import Conversion
from decent.experts.model.flow import LINEAR, add_noise, velocity
from decent.experts.model.sampling import sample

SCHEDULES: list[dict[str, Any]] = [
    {"clip_sample": False},
    {"clip_sample": True, "clip_sample_range": 1.5},
    {
        "clip_sample": False,
        "beta_schedule": "scaled_linear",
        "beta_start": 0.00085,
        "beta_end": 0.012,
    },
    {"clip_sample": False, "prediction_type": "v_prediction"},
    {"clip_sample": False, "prediction_type": "v_prediction", "rescale_betas_zero_snr": True},
    {"clip_sample": False, "prediction_type": "sample"},
]


def denoiser(scheduler: Any) -> Any:
    """Return a smooth function of state and timesteps that predicts what the scheduler expects."""
    signals = scheduler.alphas_cumprod.double()
    kind = scheduler.config.prediction_type

    def answer(x: Tensor, timesteps: Tensor) -> Tensor:
        low = timesteps.double().floor().long().clamp(max=len(signals) - 2)
        signal = torch.lerp(signals[low], signals[low + 1], timesteps.double() - low)
        alpha, sigma = (each.sqrt().to(x).reshape(-1, 1, 1, 1) for each in (signal, 1 - signal))
        data = alpha * x + sigma * torch.sin(x.roll(1, -1) + sigma)
        noise = sigma * x - alpha * torch.sin(x.roll(1, -1) + sigma)  # α·data + σ·noise = x
        return {"epsilon": noise, "sample": data, "v_prediction": alpha * noise - sigma * data}[
            kind
        ]

    return answer


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_an_euler_step_is_a_step_of_ddim(schedule: dict[str, Any]) -> None:
    """From any timestep to any earlier one, between states that are rescaled."""
    diffusers = pytest.importorskip("diffusers")
    torch.manual_seed(0)
    theirs = diffusers.DDIMScheduler(**schedule, timestep_spacing="trailing")
    theirs.set_timesteps(10)
    some_model = denoiser(theirs)
    convert = Conversion(schedule).eval()
    x = torch.randn(3, 2, 4, 4)
    signals = [*theirs.alphas_cumprod[theirs.timesteps], torch.tensor(1.0)]
    for step, (before, after) in zip(theirs.timesteps, pairwise(signals), strict=True):
        answer = theirs.step(some_model(x, step), step, x, use_clipped_model_output=True)
        expected = answer.prev_sample
        sizes = [each.sqrt() + (1 - each).sqrt() for each in (before, after)]
        times = [
            (1 - each).sqrt() / size for each, size in zip((before, after), sizes, strict=True)
        ]
        state = x / sizes[0]
        u = convert(some_model, state, times[0].expand(3))
        own = sizes[1] * (state + (times[1] - times[0]) * u)
        torch.testing.assert_close(own, expected, atol=2e-3, rtol=1e-3)
        x = expected


@pytest.mark.long(unless=["schedule5"])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_samples_from_the_same_noise_are_those_of_diffusers(schedule: dict[str, Any]) -> None:
    """Up to the solver's error, which falls with the number of steps."""
    diffusers = pytest.importorskip("diffusers")
    torch.manual_seed(0)
    noise = torch.randn(3, 2, 4, 4)
    theirs = diffusers.DDIMScheduler(**schedule, timestep_spacing="trailing")
    theirs.set_timesteps(250)
    some_model = denoiser(theirs)
    expected = noise
    for step in theirs.timesteps:
        output = some_model(expected, step)
        answer = theirs.step(output, step, expected, use_clipped_model_output=True)
        expected = answer.prev_sample
    convert = Conversion(schedule).eval()

    def field(x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        return convert(some_model, x, t)

    errors = [
        ((sample(field, noise, steps=steps).x - expected).norm() / expected.norm()).item()
        for steps in (25, 250)
    ]
    assert errors[1] < 0.02, errors
    assert errors[1] < 0.5 * errors[0] or errors[0] < 0.02, errors


@pytest.mark.parametrize("schedule", SCHEDULES[:4])
def test_all_times_count_alike_in_training(schedule: dict[str, Any]) -> None:
    """The squared error of a velocity near t = 1 would be thousands of times larger."""
    pytest.importorskip("diffusers")
    torch.manual_seed(0)
    convert = Conversion(schedule)
    layer = nn.Conv2d(2, 2, 3, padding=1)
    x0, noise = torch.randn(2, 256, 2, 4, 4)
    norms, plain = [], []
    for time in (0.02, 0.3, 0.6, 0.9, 0.99):
        t = torch.full((256,), time)
        x = add_noise(LINEAR, x0, noise, t)
        answer = convert(lambda own, _: layer(own), x, t)
        errors = (answer - velocity(LINEAR, x0, noise, t)).square().flatten(1).mean(1)
        for weights, found in ((convert.loss_weight(t), norms), (torch.ones(256), plain)):
            loss = (weights * errors).mean()
            gradient = torch.autograd.grad(loss, layer.weight, retain_graph=True)[0]
            found.append(gradient.norm().item())
    known = [norm for norm in norms if norm > 0]  # none where the state is only rescaled
    assert len(known) >= 4
    assert max(known) < 10 * min(known), (norms, plain)


@pytest.mark.parametrize("schedule", [{}, *SCHEDULES[2:]])
def test_data_of_another_scale_are_the_same_flow(schedule: dict[str, Any]) -> None:
    """A model that knows data X = s·z and noise gives the velocity ε − z of the latents z."""
    pytest.importorskip("diffusers")
    torch.manual_seed(0)
    scale = 0.4
    convert = Conversion(schedule, scale).eval()
    z, noise = torch.randn(2, 5, 2, 4, 4)
    t = torch.linspace(0.05, 0.8, 5)
    angle = torch.atan(scale * t / (1 - t)).reshape(-1, 1, 1, 1)
    outputs = {
        "velocity": noise - scale * z,
        "noise": noise,
        "data": scale * z,
        "v": angle.cos() * noise - angle.sin() * scale * z,
    }

    def exact(x: Tensor, timesteps: Tensor) -> Tensor:
        if convert.kind != "velocity":
            torch.testing.assert_close(x, angle.cos() * scale * z + angle.sin() * noise)
        return outputs[convert.kind]

    u = convert(exact, add_noise(LINEAR, z, noise, t), t)
    torch.testing.assert_close(u, noise - z, atol=1e-4, rtol=1e-3)


def test_an_unknown_schedule_is_refused() -> None:
    pytest.importorskip("diffusers")
    for schedule in ({"beta_schedule": "nonsense"}, {"prediction_type": "nonsense"}, {"x": 1}):
        with pytest.raises(ModelError, match="DDPMScheduler"):
            Conversion(schedule)
