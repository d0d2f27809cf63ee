"""A pipeline of diffusers that draws images from a mixture of diffusion experts.

If the experts were trained with captions, the pipeline has the encoders of their texts, as parts
with the names that they have in other pipelines.
"""

import inspect
import shutil
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Any

import diffusers
import torch
from diffusers import DiffusionPipeline, ImagePipelineOutput, ModelMixin
from diffusers.image_processor import VaeImageProcessor
from diffusers.utils.torch_utils import randn_tensor
from torch import Tensor

from decent.experts.encoding.prompts import (
    encode_prompts,
    encode_vectors,
    encode_with_model,
    encode_with_pipeline,
    make_text_pipeline,
)
from decent.experts.model.captions import EmbeddingSizes

ENCODERS = ["text_encoder", "text_encoder_2", "text_encoder_3", "text_encoder_4"]
TOKENIZERS = ["tokenizer", "tokenizer_2", "tokenizer_3", "tokenizer_4"]


class ExpertPipeline(DiffusionPipeline):
    """A diffusers pipeline that samples from `mixture`: a router, experts and a latent space.

    `text_pipeline` is the class of the pipeline that the text encoders belong to, if it is not a
    single encoder, and `text_configs` are the configurations of its other parts. The remaining
    arguments are defaults for calls.
    """

    model_cpu_offload_seq = "->".join([*ENCODERS, "mixture"])
    _optional_components = ENCODERS + TOKENIZERS

    def __init__(
        self,
        mixture: ModelMixin,
        text_encoder: Any = None,
        text_encoder_2: Any = None,
        text_encoder_3: Any = None,
        text_encoder_4: Any = None,
        tokenizer: Any = None,
        tokenizer_2: Any = None,
        tokenizer_3: Any = None,
        tokenizer_4: Any = None,
        text_pipeline: str | None = None,
        text_configs: dict[str, Any] | None = None,
        strategy: str = "nucleus:0.9",
        num_inference_steps: int = 40,
        method: str = "euler",
        guidance_scale: float = 1.0,
        shift: float = 1.0,
    ) -> None:
        super().__init__()
        self.register_modules(
            mixture=mixture,
            text_encoder=text_encoder,
            text_encoder_2=text_encoder_2,
            text_encoder_3=text_encoder_3,
            text_encoder_4=text_encoder_4,
            tokenizer=tokenizer,
            tokenizer_2=tokenizer_2,
            tokenizer_3=tokenizer_3,
            tokenizer_4=tokenizer_4,
        )
        self.register_to_config(
            text_pipeline=text_pipeline,
            text_configs=text_configs,
            strategy=strategy,
            num_inference_steps=num_inference_steps,
            method=method,
            guidance_scale=guidance_scale,
            shift=shift,
        )

    @classmethod
    def _get_signature_types(cls) -> dict[str, Any]:
        """Work around diffusers 0.35, which cannot load a class with postponed annotations."""
        return defaultdict(lambda: (inspect.Signature.empty,), super()._get_signature_types())

    @torch.no_grad()
    def __call__(
        self,
        prompt: str | list[str] | int | None = None,
        batch_size: int = 1,
        num_inference_steps: int | None = None,
        generator: torch.Generator | list[torch.Generator] | None = None,
        class_labels: int | list[int] | None = None,
        guidance_scale: float | None = None,
        strategy: str | None = None,
        method: str | None = None,
        latents: Tensor | None = None,
        output_type: str = "pil",
        return_dict: bool = True,
        negative_prompt: str | list[str] | None = None,
        shift: float | None = None,
    ) -> ImagePipelineOutput | tuple[Any]:
        """Draw images.

        prompt: what to draw, if the experts were trained with captions: one text for all images or
            one for each. A number is the `batch_size`.
        class_labels: one for all images or one for each, if the experts were trained with labels.
        strategy: which experts are asked: full, top_k:n, nucleus:q, threshold:p, sample:n, travel:n
            or ancestral; or depending on time, as in full@0.7, top_k:1.
        method: euler, heun or adaptive:tolerance.
        latents: the noise to start from; by default it is drawn with `generator`.
        output_type: pil; np or pt: images from 0 to 1, other data unchanged; latent: not decoded.
        negative_prompt: what guidance leads away from; by default from images without a text.
        shift: timestep shift; above 1, there are more steps at high noise levels.
        """
        model = self.mixture
        config = self.config
        device = self._execution_device
        if output_type == "pil" and not self._has_images:
            shape = list(model.latent.data_shape)
            raise ValueError(f"samples of shape {shape} are not images. Use output_type='pt'")
        if isinstance(prompt, int):
            batch_size = prompt
            prompt = None
        condition = (
            self._label_tensor(class_labels) if prompt is None else self._encode_prompts(prompt)
        )
        negative = None if negative_prompt is None else self._encode_prompts(negative_prompt)
        if latents is None:
            given = 0 if condition is None else len(condition)
            size = max(batch_size, given), *model.latent.shape
            latents = randn_tensor(size, generator, device, model.dtype)
        first = generator[0] if isinstance(generator, list) else generator
        place = None if first is None else first.device
        seed = int(torch.randint(2**31, (), generator=first, device=place))
        steps = num_inference_steps or config.num_inference_steps
        latents = latents.to(device, model.dtype)
        away = None if negative is None else _condition_for_batch(negative, latents)
        with self.progress_bar(total=steps) as bar:
            latents = model(
                latents,
                None if condition is None else _condition_for_batch(condition, latents),
                config.guidance_scale if guidance_scale is None else guidance_scale,
                strategy or config.strategy,
                steps,
                method or config.method,
                seed,
                lambda done, _: bar.update(done - bar.n),
                away,
                config.shift if shift is None else shift,
            )
        images = latents if output_type == "latent" else self._decode_output(latents, output_type)
        self.maybe_free_model_hooks()
        return ImagePipelineOutput(images) if return_dict else (images,)

    @property
    def _has_images(self) -> bool:
        shape = self.mixture.latent.data_shape
        return len(shape) == 3 and shape[0] in (1, 3)

    def _label_tensor(self, class_labels: int | list[int] | None) -> Tensor | None:
        """Return the labels as a tensor [1] or [N]. Raises ValueError for unknown classes."""
        if class_labels is None:
            return None
        labels = torch.as_tensor(class_labels).reshape(-1)
        known = self.mixture.config.classes
        if not known:
            raise ValueError(
                f"class_labels = {class_labels}, but the experts were trained without labels"
            )
        if not set(labels.tolist()) <= set(known):
            raise ValueError(f"class_labels = {class_labels}, but the classes are {known}")
        return labels

    def _encode_prompts(self, texts: str | list[str]) -> Tensor:
        """Embed `texts`. Raises ValueError if the experts were trained without captions."""
        options = [part["options"] for part in self.mixture.config.parts.values()]
        sizes = next((each["text"] for each in options if each.get("text")), None)
        if sizes is None:
            raise ValueError(f"prompt = {texts!r}, but the experts were trained without captions")
        parts = {
            name: part
            for name in ENCODERS + TOKENIZERS
            if (part := getattr(self, name)) is not None
        }
        encode = partial(encode_with_model, self.text_encoder, self.tokenizer)
        if self.config.text_pipeline:
            kind = getattr(diffusers, self.config.text_pipeline)
            made = make_text_pipeline(kind, parts, self.config.text_configs)
            encode = partial(encode_with_pipeline, made)
        given = [texts] if isinstance(texts, str) else texts
        if isinstance(sizes, int):
            return encode_vectors(encode, given)
        return encode_prompts(encode, given, EmbeddingSizes(**sizes))

    def _decode_output(self, latents: Tensor, output_type: str) -> Any:
        samples = self.mixture.latent.decode(latents)
        if self._has_images:
            return VaeImageProcessor().postprocess(samples, output_type)
        return samples.float().cpu().numpy() if output_type == "np" else samples

    def save_pretrained(self, save_directory: str | Path, **_: Any) -> None:
        """Copy the folder that this was loaded from, including the experts and the code."""
        shutil.copytree(self.mixture.folder.parent, save_directory, dirs_exist_ok=True)


def _condition_for_batch(condition: Tensor, latents: Tensor) -> Tensor:
    """Return a condition [1, …] or [N, …] for each of `latents` [N, *Z], on their device."""
    return condition.to(latents.device).expand(len(latents), *condition.shape[1:])
