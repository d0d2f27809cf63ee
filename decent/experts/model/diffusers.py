"""A model of diffusers as an expert: a transformer such as `DiTTransformer2DModel`,
`PixArtTransformer2DModel` and `SD3Transformer2DModel`, or a `UNet2DModel` or
`UNet2DConditionModel`.

    model(image [N, C, H, W], timestep [N], conditions by name) → velocity [N, C, H, W]

As in `FlowMatchEulerDiscreteScheduler`, timestep = 1000·t with t = 1 at the noise, and the output
is ε − x₀. This is the convention of decent, so neither sign nor time changes. Pretrained models
that predict something else have a `schedule`, see `conversion`. If the output has more than C
channels, the first C are used.

Models with class labels get the labels unchanged, and one more label for "no condition". Models
with text get captions: their tokens, with a mask if the model takes one, and the pooled vector.
Without captions, they get one learned token and one learned pooled vector for each label.

    build("diffusers", (4, 32, 32), classes=10, model="DiTTransformer2DModel", config={…})
"""

import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from decent.errors import ModelError
from decent.experts.model.captions import Text
from decent.experts.model.conversion import Conversion
from decent.extras import import_extra

PIXELS = 8
"""pixels that a latent stands for in each direction, for models that are told an image's size"""
TOKEN_SIZES = ("caption_channels", "encoder_hid_dim", "joint_attention_dim", "cross_attention_dim")
"""keys of a configuration that may have the size of a token; the first one that is set counts"""
ADAPTED = ("to_q", "to_k", "to_v", "to_out.0", "add_q_proj", "add_k_proj", "add_v_proj")
"""names of layers that get adapters"""


class Diffusers(nn.Module):
    """Wraps a diffusers model as an expert: (x [N, C, H, W], t [N], condition) → velocity.

    The condition is labels int64 [N] if there are `classes`. With `text`, it is captions [N, 1 + T,
    W]: row 0 is the pooled vector, rows 1 … T are the tokens, and each is padded with zeros to the
    width W. `text` has the true sizes: `tokens` T, `width` of a token, and `pooled`, which is 0 if
    row 0 is the mean of the tokens. A token of −1 is padding, and a caption of −1 is missing. If
    `text` is one number E, captions are vectors [N, E].

    `schedule` and `scale` are those of `Conversion`. `lora` is the rank of adapters in the
    attention layers, and 0 for none. With `empty_caption`, the buffer `no_caption` [1 + T, W]
    stands for a missing caption, and not a learned token.

    Raises MissingExtra if diffusers is not installed, and ModelError for an unusable class or
    configuration.
    """

    def __init__(
        self,
        shape: tuple[int, ...],
        classes: int = 0,
        outputs: int | None = None,
        model: str = "DiTTransformer2DModel",
        config: dict[str, Any] | None = None,
        text: Text | None = None,
        schedule: dict[str, Any] | None = None,
        scale: float = 1.0,
        lora: int = 0,
        empty_caption: bool = False,
    ) -> None:
        if outputs is not None or len(shape) != 3:
            raise ModelError(
                f"network 'diffusers' needs samples [C, H, W] and cannot be a router, but shape "
                f"= {list(shape)} and outputs = {outputs}",
                remedy="use the network 'dit' as router",
            )
        kind = model_class(model)
        sizes = {"in_channels": shape[0], "out_channels": shape[0], "sample_size": shape[1]}
        complete = sizes | label_sizes(kind, classes) | (config or {})
        if text and "encoder_hidden_states" in inspect.signature(kind.forward).parameters:
            complete |= text_sizes(kind, complete, caption_sizes(text))
        with ModelError.about(model, remedy="use a configuration that diffusers accepts"):
            made = kind(**complete)
        super().__init__()
        self.model = made
        self._add_condition_layers(made, classes, text)
        self.conversion = Conversion(schedule, scale)
        if empty_caption and self.text:
            width = max(self.text["width"], self.text["pooled"])
            self.register_buffer("no_caption", torch.zeros(1 + self.text["tokens"], width))
        if lora:
            add_adapters(made, lora)

    def _add_condition_layers(self, model: nn.Module, classes: int, text: Text | None) -> None:
        self.classes = classes
        self.text = caption_sizes(text) if text else None
        config: Any = model.config
        taken = inspect.signature(model.forward).parameters
        self.image_name = "sample" if "sample" in taken else "hidden_states"
        self.takes_tokens = "encoder_hidden_states" in taken
        self.takes_mask = "encoder_attention_mask" in taken
        self.takes_labels = "class_labels" in taken
        if getattr(model, "class_embedding", model) is None:  # a UNet without classes
            self.takes_labels = False
        self.takes_text_and_size = config.get("addition_embed_type") == "text_time"  # SDXL
        self.takes_size = getattr(model, "use_additional_conditions", False)
        self.pooled_size = pooled_size(config)
        module: Any
        for module in model.modules():
            if type(module).__name__ == "LabelEmbedding":
                module.dropout_prob = 0.0  # labels are dropped before, and to another row
        if (self.text or classes) and not (self.takes_tokens or self.takes_labels):
            raise ModelError(
                f"this {type(model).__name__} takes no condition",
                remedy="leave out data.conditional and data.text, or use a model with conditions",
            )
        if self.text and not self.takes_tokens:
            raise ModelError(
                f"{type(model).__name__} takes no captions",
                remedy="use a model such as SD3Transformer2DModel, or remove data.text",
            )
        if self.text:
            self.no_token = nn.Parameter(torch.zeros(self.text["width"]))
            if self.pooled_size:
                self.no_pooled = nn.Parameter(torch.zeros(self.pooled_size))
        elif self.takes_tokens:
            self.token = nn.Embedding(classes + 1, config[token_size_key(config)])
            if self.pooled_size:
                self.pooled = nn.Embedding(classes + 1, self.pooled_size)

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the velocity [N, C, H, W]."""
        make_inputs = self._caption_inputs if self.text else self._label_inputs
        given = make_inputs(t, condition)
        sides = t.new_tensor([PIXELS * side for side in x.shape[2:]]).expand(len(x), 2)
        pooled = given.pop("pooled", None)
        if self.takes_text_and_size:
            ids = torch.cat([sides, torch.zeros_like(sides), sides], dim=1)  # original, corner, now
            given["added_cond_kwargs"] = {"text_embeds": pooled, "time_ids": ids}
        elif pooled is not None:
            given["pooled_projections"] = pooled
        if self.takes_size:
            ratio = sides[:, :1] / sides[:, 1:]
            given["added_cond_kwargs"] = {"resolution": sides, "aspect_ratio": ratio}

        def call_model(own_x: Tensor, timestep: Tensor) -> Tensor:
            inputs = {self.image_name: own_x, "timestep": timestep, **given}
            answer: Tensor = self.model(return_dict=False, **inputs)[0]
            return answer[:, : x.shape[1]]

        velocity: Tensor = self.conversion(call_model, x, t)
        return velocity

    def loss_weight(self, t: Tensor) -> Tensor:
        """Return the loss weights [N] for the velocity's squared error at the times t [N]."""
        return self.conversion.loss_weight(t)

    def _label_inputs(self, t: Tensor, condition: Tensor | None) -> dict[str, Any]:
        """Return the model's inputs for class labels [N]; −1 and None mean "no class"."""
        labels = torch.full_like(t, -1, dtype=torch.int64) if condition is None else condition
        labels = labels.masked_fill(labels < 0, self.classes)
        given: dict[str, Any] = {"class_labels": labels} if self.takes_labels else {}
        if self.takes_tokens:
            given["encoder_hidden_states"] = self.token(labels)[:, None]
            if self.pooled_size:
                given["pooled"] = self.pooled(labels)
        return given

    def _caption_inputs(self, t: Tensor, condition: Tensor | None) -> dict[str, Any]:
        """Return the model's inputs for captions [N, 1 + T, W]; −1 and None become the learned
        embedding of "no caption"."""
        assert self.text is not None
        width = self.text["width"]
        if condition is None:
            size = max(width, self.pooled_size)
            condition = t.new_full((len(t), 1 + self.text["tokens"], size), -1)
        if condition.dim() == 2:  # vectors: the only token is also the pooled vector
            condition = condition[:, None].expand(-1, 2, -1)
        if hasattr(self, "no_caption"):
            is_missing = (condition == -1).flatten(1).all(1)[:, None, None]
            condition = torch.where(is_missing, self.get_buffer("no_caption"), condition)
        is_padding = (condition == -1).all(2)
        is_missing = is_padding.all(1)
        tokens = condition[:, 1:, :width].masked_fill(is_padding[:, 1:, None], 0)
        tokens = torch.where(is_missing[:, None, None], self.no_token, tokens.to(t.dtype))
        given: dict[str, Any] = {"encoder_hidden_states": tokens}
        if self.takes_mask:
            given["encoder_attention_mask"] = ~is_padding[:, 1:] | is_missing[:, None]
        if self.pooled_size:
            pooled = condition[:, 0, : self.pooled_size].to(t.dtype)
            given["pooled"] = torch.where(is_missing[:, None], self.no_pooled, pooled)
        return given


def model_class(name: str) -> Any:
    """Return the model class of diffusers called `name`.

    Raises MissingExtra if diffusers is not installed, and ModelError if it has no such model.
    """
    found = getattr(import_extra("diffusers", name), name, None)
    if not (isinstance(found, type) and issubclass(found, nn.Module)):
        raise ModelError(
            f"diffusers has no model {name!r}", remedy="choose one such as DiTTransformer2DModel"
        )
    return found


def add_adapters(model: nn.Module, rank: int, names: Sequence[str] = ADAPTED) -> None:
    """Add LoRA adapters to the layers of `model` with these `names`, and freeze everything else.

    They return 0 before training. Raises MissingExtra if peft is not installed.
    """
    peft = import_extra("peft", "expert.lora", "finetune")
    layers = [
        each
        for each in names
        if any(name.endswith(f".{each}") for name, _ in model.named_modules())
    ]
    if not layers:
        raise ModelError(
            f"{type(model).__name__} has no attention layers for adapters",
            remedy="remove expert.lora to train all weights instead",
        )
    model.requires_grad_(False)
    peft.inject_adapter_in_model(
        peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=layers), model
    )


# keys of a model's configuration that depend on the data


def label_sizes(kind: Any, classes: int) -> dict[str, int]:
    """Return the keys of a configuration of the class `kind` that set the number of labels."""
    taken = inspect.signature(kind.forward).parameters
    if "class_labels" not in taken or "encoder_hidden_states" in taken:
        return {}
    if "num_embeds_ada_norm" in inspect.signature(kind.__init__).parameters:
        return {"num_embeds_ada_norm": classes + 1}
    return {"num_class_embeds": classes + 1} if classes else {}


def caption_sizes(text: Text) -> dict[str, int]:
    """Return the sizes of captions: `tokens`, `width` and `pooled`.

    Captions that are vectors have one token, which is also the pooled vector.
    """
    if isinstance(text, int):
        return {"tokens": 1, "width": text, "pooled": text}
    return dict(text)


def text_sizes(kind: Any, config: Mapping[str, Any], text: Mapping[str, int]) -> dict[str, int]:
    """Return the config entries that fit the model class `kind` to the caption embedding sizes."""
    defaults = inspect.signature(kind.__init__).parameters
    complete = {name: each.default for name, each in defaults.items()} | dict(config)
    pooled = text["pooled"] or text["width"]
    sizes = {token_size_key(complete): text["width"]}
    if "pooled_projection_dim" in complete:
        sizes["pooled_projection_dim"] = pooled
    if complete.get("addition_embed_type") == "text_time":
        times = 6 * complete["addition_time_embed_dim"]
        sizes["projection_class_embeddings_input_dim"] = pooled + times
    return sizes


def token_size_key(config: Mapping[str, Any]) -> str:
    """Return the key of `config` that has the size of a token."""
    return next((key for key in TOKEN_SIZES if config.get(key)), TOKEN_SIZES[-1])


def pooled_size(config: Mapping[str, Any]) -> int:
    """Return the size of the pooled vector that a model with this `config` takes; 0 for none."""
    if config.get("addition_embed_type") == "text_time":
        size: int = config["projection_class_embeddings_input_dim"]
        return size - 6 * int(config["addition_time_embed_dim"])
    return config.get("pooled_projection_dim") or 0
