"""Wrap a pretrained diffusers pipeline: encode pictures, add noise, denoise and sample."""

import gc
import inspect
import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent.errors import InputWarning
from decent.experts.model.loading import import_diffusers, load_pipeline, quantise
from decent.model.devices import find_device, inference_dtype

SHARED_INPUTS = ("img_ids", "txt_ids")
"""inputs of a denoiser that have no row for each picture"""
LUMINANCE = 0.299, 0.587, 0.114
"""weights of red, green and blue in a grey value, as in Pillow"""
INSTRUCTIONS = {
    "bfloat16": ("avx512_bf16", "amx_bf16", "bf16"),
    "float16": ("avx512_fp16", "amx_fp16", "fp16_arith"),
}
"""features of x86 and ARM processors, one of which a precision needs to be fast"""
FINGERPRINT = 256
"""the most weights that are sampled to identify a model"""
Inputs = dict[str, Any]
"""the arguments of a denoiser by name, except the noised latents and the timestep"""
Denoise = Callable[[Tensor, Tensor, Inputs], Tensor]
"""(noised latents [N, C, H, W], timesteps [N] from 0 to 1000, inputs) → prediction [N, C, H, W]"""


class PictureSize(NamedTuple):
    """The width and height of a picture in pixels."""

    width: int
    height: int


class NoisedLatents(NamedTuple):
    """Latents with noise, their `timesteps`, and what a denoiser should predict for them."""

    x: Tensor
    timesteps: Tensor
    target: Tensor


class _InputsCaptured(Exception):
    """Raised to stop a pipeline at its first denoiser call. It carries that call's inputs."""


def _capture_inputs(x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
    raise _InputsCaptured(map_inputs(Tensor.cpu, inputs, shared=True))


class BasePipeline:
    """The pretrained diffusers pipeline that experts adapt, from a folder, a file or the hub.

    `precision` is that of its weights: "float32", "bfloat16", "float16", or "auto" for the device's
    best. "4bit" is like "auto", with a quantised denoiser. Raises ConfigError like `load_pipeline`.
    """

    def __init__(self, name: str, device: str = "cpu", precision: str = "auto") -> None:
        self.name = str(Path(name).resolve()) if Path(name).exists() else name
        self.device = find_device(device)
        self.dtype = inference_dtype(self.device)
        if precision not in ("auto", "4bit"):
            self.dtype = getattr(torch, precision)
            _warn_if_emulated(self.device, precision)
        self._wrap(load_pipeline(self.name, self.dtype))
        self.fingerprint = _fingerprint(self.denoiser)
        if precision == "4bit":
            quantise(self.denoiser, self.device)
        if self.has_text and self.device.type != "cpu":  # each part is there while it is used
            self.pipeline.enable_model_cpu_offload(device=self.device)
        else:
            self.pipeline.to(self.device)

    def _wrap(self, pipeline: Any) -> None:
        """Find the denoiser and the conventions of `pipeline`."""
        self.pipeline = pipeline
        self.component = "unet" if hasattr(self.pipeline, "unet") else "transformer"
        self.denoiser: Any = getattr(self.pipeline, self.component).requires_grad_(False)
        self.has_text = hasattr(self.pipeline, "encode_prompt")
        self._is_packed = type(self.pipeline).__name__ == "FluxPipeline"
        self._factor = getattr(self.pipeline, "vae_scale_factor", 1)
        self._own_scheduler = self.pipeline.scheduler
        self._schedule = None  # of a model that was not trained by flow matching
        if "FlowMatch" not in type(self._own_scheduler).__name__:
            self._schedule = import_diffusers().DDPMScheduler.from_config(pipeline.scheduler.config)

    @property
    def native_side_px(self) -> int:
        """The side length in pixels of the square pictures that the model was trained on."""
        size = getattr(self.pipeline, "default_sample_size", None)
        size = size or self.denoiser.config.sample_size
        return int((size if isinstance(size, int) else size[0]) * self._factor)

    @property
    def size_multiple(self) -> int:
        """The number by which a picture's width and height must be divisible."""
        levels = len(self.denoiser.config.get("block_out_channels", ()))
        halved = 2 ** (levels - 1) if levels else 2  # by a UNet, or into patches
        return math.lcm(8 if self.has_text else 1, self._factor * halved)

    @property
    def is_flow(self) -> bool:
        """True if the model was trained by flow matching."""
        return self._schedule is None

    # latents and noise

    @torch.no_grad()
    def encode(self, pictures: Tensor) -> Tensor:
        """Return the latents of pictures [N, 3 or 1, H, W] from −1 to 1, on the CPU."""
        vae = getattr(self.pipeline, "vae", None)
        pictures = pictures.expand(-1, 3, -1, -1)
        if (self.denoiser if vae is None else vae).config.in_channels == 1:
            pictures = torch.einsum("nchw,c->nhw", pictures, torch.tensor(LUMINANCE))[:, None]
        if vae is None:
            return pictures
        if vae.dtype == torch.float16 and vae.config.get("force_upcast"):  # it would overflow
            vae.float()
        latents = vae.encode(pictures.to(self.device, vae.dtype)).latent_dist.mode().float()
        shift = vae.config.get("shift_factor") or 0
        scaled: Tensor = (latents - shift) * vae.config.scaling_factor
        return scaled.cpu()

    def random_timesteps(self, count: int) -> Tensor:
        """Sample training timesteps: uniform, or shifted logit-normal for flow matching."""
        if self._schedule is not None:
            return torch.randint(len(self._schedule), (count,)).float()
        shift = self._own_scheduler.config.get("shift") or 1.0
        t = torch.randn(count).sigmoid()
        return 1000 * float(shift) * t / (1 + (float(shift) - 1) * t)

    def add_noise(self, latents: Tensor, timesteps: Tensor, noise: Tensor) -> NoisedLatents:
        """Add `noise` to `latents` at `timesteps`. Return the result and the training target."""
        schedule = self._schedule
        if schedule is None:
            t = timesteps[:, None, None, None] / 1000
            return NoisedLatents((1 - t) * latents + t * noise, timesteps, noise - latents)
        steps = timesteps.long()
        targets = {
            "epsilon": noise,
            "v_prediction": schedule.get_velocity(latents, noise, steps),
            "sample": latents,
        }
        x = schedule.add_noise(latents, noise, steps)
        return NoisedLatents(x, timesteps, targets[schedule.config.prediction_type])

    def noise_level(self, timesteps: Tensor) -> Tensor:
        """Scale timesteps to the range from 0 (clean data) to 1 (pure noise)."""
        return timesteps / (1000 if self._schedule is None else len(self._schedule))

    # the denoiser

    def denoise(self, x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
        """Return the denoiser's prediction for the noised latents x, with the active adapters."""
        given = map_inputs(lambda each: each.to(self.device), inputs, shared=True)
        own = x.to(self.device, self.dtype)
        timesteps = timesteps.to(self.device)
        if self._is_packed:
            own = self.pipeline._pack_latents(own, *x.shape)
            timesteps = timesteps / 1000
        forward = type(self.denoiser).forward
        name = "sample" if self.component == "unet" else "hidden_states"
        [answer] = forward(
            self.denoiser, **{name: own}, timestep=timesteps, **given, return_dict=False
        )
        size = PictureSize(x.shape[3] * self._factor, x.shape[2] * self._factor)
        return self._unpack_flux_latents(answer, size)

    def _unpack_flux_latents(self, x: Tensor, size: PictureSize) -> Tensor:
        if not self._is_packed:
            return x
        unpacked: Tensor = self.pipeline._unpack_latents(x, size.height, size.width, self._factor)
        return unpacked

    @contextmanager
    def denoising_with(self, denoise: Denoise, size: PictureSize) -> Iterator[None]:
        """Let the pipeline call `denoise` in the place of its denoiser."""
        denoiser = self.denoiser
        signature = inspect.signature(type(denoiser).forward)

        def forward(*arguments: Any, **options: Any) -> Any:
            inputs = dict(signature.bind(denoiser, *arguments, **options).arguments)
            _, x = (inputs.pop(name) for name in [*inputs][:2])
            timesteps = torch.as_tensor(inputs.pop("timestep")).float().expand(len(x))
            as_tuple = not inputs.pop("return_dict", True)
            timesteps = 1000 * timesteps if self._is_packed else timesteps
            answer = denoise(self._unpack_flux_latents(x, size), timesteps, inputs).to(x)
            if self._is_packed:
                answer = self.pipeline._pack_latents(answer, *answer.shape)
            return (answer,) if as_tuple else _DenoiserOutput(answer)

        # If parts are moved to the device when they are used, that happens around `_old_forward`.
        is_moved = hasattr(denoiser, "_hf_hook") and denoise is not _capture_inputs
        name = "_old_forward" if is_moved else "forward"
        before = vars(denoiser).get(name)
        vars(denoiser)[name] = forward
        try:
            yield
        finally:
            vars(denoiser).pop(name, None)
            if before is not None:
                vars(denoiser)[name] = before

    def conditioning_inputs(self, caption: str, size: PictureSize) -> Inputs:
        """Return the denoiser's conditioning arguments, such as text embeddings, for a caption."""
        found: Inputs = {}
        if self.has_text:
            try:
                with torch.random.fork_rng([]):
                    self.draw(_capture_inputs, 1, caption, size, steps=2, guidance=1.0)
            except _InputsCaptured as called:
                [found] = called.args
        return found

    def uses_negative_prompt(self, guidance: float | None, size: PictureSize) -> bool:
        """Return whether the pipeline denoises a picture a second time, for a negative prompt."""
        if self.has_text:
            try:
                with torch.random.fork_rng([]):
                    self.draw(_capture_inputs, 1, "", size, steps=2, guidance=guidance)
            except _InputsCaptured as called:
                return len(called.args[0]["encoder_hidden_states"]) > 1
        return False

    def fix_caption(self, caption: str, count: int, size: PictureSize) -> None:
        """Let `draw` use `caption` from now on, for `count` pictures, without the text encoders."""
        if not self.has_text:
            return
        encode = self.pipeline.encode_prompt
        kept: list[Any] = []

        def encode_once(*arguments: Any, **options: Any) -> Any:
            if not kept:
                kept.append(encode(*arguments, **options))
            return kept[0]

        vars(self.pipeline)["encode_prompt"] = encode_once
        with suppress(_InputsCaptured), torch.random.fork_rng([]):
            self.draw(_capture_inputs, count, caption, size, steps=2)

    def keep_only_denoiser(self, and_autoencoder: bool = False) -> None:
        """Free the text encoders, and the autoencoder unless it is still needed to draw."""
        self.pipeline.remove_all_hooks()
        for name, part in self.pipeline.components.items():
            if name == "vae" and and_autoencoder:
                part.to(self.device, self.dtype)  # `encode` may have changed its precision
            elif isinstance(part, torch.nn.Module) and part is not self.denoiser:
                vars(self.pipeline)[name] = None
        gc.collect()
        self.denoiser.to(self.device)

    # drawing

    def draw(
        self,
        denoise: Denoise,
        count: int,
        caption: str = "",
        size: PictureSize | None = None,
        *,
        steps: int | None = None,
        guidance: float | None = None,
        negative: str | None = None,
        ddim: bool = False,
        generator: torch.Generator | None = None,
        decoded: bool = True,
    ) -> Tensor:
        """Generate pictures [count, 3, H, W] in [−1, 1], or their latents if not `decoded`.

        What is not given is the pipeline's default. `ddim` replaces its scheduler by that of DDIM.
        Guidance leads away from the prompt `negative`.
        """
        size = size or PictureSize(self.native_side_px, self.native_side_px)
        options: dict[str, Any] = {"generator": generator, "output_type": "np"}
        if steps is not None:
            options["num_inference_steps"] = steps
        if self.has_text:
            options |= {"prompt": caption, "num_images_per_prompt": count, **size._asdict()}
            options["output_type"] = "np" if decoded else "latent"
            if guidance is not None:
                options["guidance_scale"] = guidance
            if negative is not None:
                options["negative_prompt"] = negative
        else:
            options["batch_size"] = count
        pipeline = self.pipeline
        pipeline.scheduler = self._own_scheduler
        if ddim:
            config = self._own_scheduler.config
            pipeline.scheduler = import_diffusers().DDIMScheduler.from_config(config)
        if not self.has_text:  # its pipeline would compute in the precision of the weights
            pipeline = type(pipeline)(_Float32Wrapper(self.denoiser), pipeline.scheduler)
        pipeline.set_progress_bar_config(disable=True)
        with self.denoising_with(denoise, size):
            drawn = pipeline(**options).images
        if isinstance(drawn, Tensor):
            return self._unpack_flux_latents(drawn, size).float().cpu()
        pictures = torch.from_numpy(drawn).permute(0, 3, 1, 2).float() * 2 - 1
        return pictures.expand(-1, 3, -1, -1) if decoded else pictures


def _warn_if_emulated(device: torch.device, precision: str) -> None:
    """Warn if `device` is known to have no instructions for `precision`."""
    message = ""
    is_cuda = device.type == "cuda"
    if is_cuda and precision == "bfloat16" and not torch.cuda.is_bf16_supported(False):
        message = "this GPU lacks bfloat16, so it will be slow; use --precision float16"
    if device.type == "cpu" and precision in INSTRUCTIONS:
        # Older versions of torch do not tell the features.
        features: dict[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()
        if features and not any(map(features.get, INSTRUCTIONS[precision])):
            message = f"this CPU lacks {precision}, so it can be very slow; leave out --precision"
    if message:
        warnings.warn(message, InputWarning, stacklevel=3)


class _DenoiserOutput(NamedTuple):
    sample: Tensor


class _Float32Wrapper(torch.nn.Module):
    """Wraps a model and reports float32 as its dtype, so that a pipeline samples in float32."""

    dtype = torch.float32

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model
        self.config = model.config
        self.device = model.device

    def forward(self, *arguments: Any) -> Any:
        return self.model(*arguments)


def map_inputs(function: Callable[[Tensor], Any], inputs: Inputs, shared: bool = False) -> Inputs:
    """Apply `function` to the batched tensors in `inputs`; with `shared`, to unbatched ones too."""
    mapped = {}
    for name, value in inputs.items():
        if isinstance(value, dict):
            value = map_inputs(function, value, shared)
        elif isinstance(value, Tensor) and (shared or name not in SHARED_INPUTS):
            value = function(value)
        mapped[name] = value
    return mapped


def join_inputs(rows: list[Inputs]) -> Inputs:
    """Concatenate the denoiser inputs of several pictures of equal size into one batch."""
    joined = {}
    for name, value in rows[0].items():
        if isinstance(value, dict):
            value = join_inputs([each[name] for each in rows])
        elif isinstance(value, Tensor) and name not in SHARED_INPUTS:
            value = torch.cat([each[name] for each in rows])
        joined[name] = value
    return joined


def are_same_weights(one: list[float], other: list[float]) -> bool:
    """Return whether two fingerprints are of one model, perhaps in different precisions."""
    if len(one) != len(other):
        return False
    return torch.allclose(torch.tensor(one), torch.tensor(other), rtol=2**-7, atol=1e-6)


def _fingerprint(model: torch.nn.Module) -> list[float]:
    weights = [each for _, each in sorted(model.named_parameters()) if each.dim() > 1]
    chosen = weights[:: -(-len(weights) // FINGERPRINT)]
    return [float(f"{each.flatten()[each.numel() // 2].item():.5g}") for each in chosen]
