"""Small pipelines of diffusers with random weights, one of each kind that owners may use."""

from typing import Any

import diffusers
import torch
import transformers

LETTERS = "abcdefghijklmnopqrstuvwxyz"
WORDS = ["<|startoftext|>", "<|endoftext|>", *LETTERS, *(f"{each}</w>" for each in LETTERS)]


def _text_parts(suffix: str = "", projects: bool = False) -> dict[str, Any]:
    config = transformers.CLIPTextConfig(
        vocab_size=len(WORDS), hidden_size=8, intermediate_size=8, num_hidden_layers=2,
        num_attention_heads=2, projection_dim=8, bos_token_id=0, eos_token_id=1,
    )  # fmt: skip
    kind = transformers.CLIPTextModelWithProjection if projects else transformers.CLIPTextModel
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    tokenizer = transformers.CLIPTokenizer(vocab=vocabulary, merges=[], model_max_length=12)
    return {f"text_encoder{suffix}": kind(config), f"tokenizer{suffix}": tokenizer}


def _vae(**options: Any) -> Any:
    return diffusers.AutoencoderKL(
        block_out_channels=(8, 8), norm_num_groups=2, down_block_types=["DownEncoderBlock2D"] * 2,
        up_block_types=["UpDecoderBlock2D"] * 2, scaling_factor=0.7, **options,
    )  # fmt: skip


def _unet(**options: Any) -> Any:
    return diffusers.UNet2DConditionModel(
        sample_size=8, block_out_channels=(8, 8), norm_num_groups=2, layers_per_block=1,
        down_block_types=("DownBlock2D", "CrossAttnDownBlock2D"), attention_head_dim=2,
        up_block_types=("CrossAttnUpBlock2D", "UpBlock2D"), **options,
    )  # fmt: skip


def ddpm() -> Any:
    unet = diffusers.UNet2DModel(
        sample_size=16, block_out_channels=(8, 8), norm_num_groups=2, layers_per_block=1,
        down_block_types=("DownBlock2D", "AttnDownBlock2D"), attention_head_dim=4,
        up_block_types=("AttnUpBlock2D", "UpBlock2D"),
    )  # fmt: skip
    return diffusers.DDPMPipeline(unet, diffusers.DDPMScheduler())


def ddim() -> Any:
    return diffusers.DDIMPipeline(ddpm().unet, diffusers.DDIMScheduler())


def stable_diffusion() -> Any:
    scheduler = diffusers.DDIMScheduler(
        prediction_type="v_prediction", clip_sample=False, steps_offset=1
    )
    return diffusers.StableDiffusionPipeline(
        vae=_vae(), unet=_unet(cross_attention_dim=8), scheduler=scheduler, **_text_parts(),
        safety_checker=None, feature_extractor=None, requires_safety_checker=False,
    )  # fmt: skip


def xl() -> Any:
    unet = _unet(
        cross_attention_dim=16, addition_embed_type="text_time", addition_time_embed_dim=2,
        projection_class_embeddings_input_dim=20,
    )  # fmt: skip
    scheduler = diffusers.EulerDiscreteScheduler(timestep_spacing="leading", steps_offset=1)
    texts = _text_parts() | _text_parts("_2", projects=True)
    return diffusers.StableDiffusionXLPipeline(vae=_vae(), unet=unet, scheduler=scheduler, **texts)


def sd3() -> Any:
    transformer = diffusers.SD3Transformer2DModel(
        sample_size=8, in_channels=4, out_channels=4, num_layers=2, attention_head_dim=4,
        num_attention_heads=2, joint_attention_dim=16, caption_projection_dim=8,
        pooled_projection_dim=16, pos_embed_max_size=16,
    )  # fmt: skip
    return diffusers.StableDiffusion3Pipeline(
        transformer, diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0), _vae(shift_factor=0.1),
        **_text_parts(projects=True), **_text_parts("_2", projects=True),
        text_encoder_3=None, tokenizer_3=None,
    )  # fmt: skip


def sd3_with_t5() -> Any:
    pipeline = sd3()
    t5 = transformers.T5Config(vocab_size=len(WORDS), d_model=16, d_kv=4, d_ff=8, num_layers=1)
    third = {"text_encoder_3": transformers.T5EncoderModel(t5), "tokenizer_3": pipeline.tokenizer}
    return type(pipeline)(**pipeline.components | third)


def flux() -> Any:
    transformer = diffusers.FluxTransformer2DModel(
        in_channels=16, num_layers=1, num_single_layers=1, attention_head_dim=8,
        num_attention_heads=2, joint_attention_dim=8, pooled_projection_dim=8,
        axes_dims_rope=(2, 2, 4), guidance_embeds=True,
    )  # fmt: skip
    t5 = transformers.T5Config(vocab_size=len(WORDS), d_model=8, d_kv=4, d_ff=8, num_layers=1)
    parts = _text_parts()
    return diffusers.FluxPipeline(
        scheduler=diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0, use_dynamic_shifting=True),
        vae=_vae(shift_factor=0.1), transformer=transformer, **parts,
        text_encoder_2=transformers.T5EncoderModel(t5), tokenizer_2=parts["tokenizer"],
    )  # fmt: skip


MAKERS = {
    each.__name__: each for each in (ddpm, ddim, stable_diffusion, xl, sd3, sd3_with_t5, flux)
}


def make(kind: str, seed: int = 0) -> Any:
    """Return a pipeline of this kind."""
    torch.manual_seed(seed)
    pipeline = MAKERS[kind]()
    for part in pipeline.components.values():
        if isinstance(part, torch.nn.Module):
            part.eval()
    return pipeline
