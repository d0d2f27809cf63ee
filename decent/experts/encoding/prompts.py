"""Encodes texts with models of transformers, or with the encoders of a pipeline of diffusers.

Exported ensembles contain this code, so it needs nothing else of decent.
"""

import inspect
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from decent.experts.model.captions import EmbeddingSizes, EncodedCaptions, join_captions

LONGEST = 512
"""most tokens of a caption, for models without a limit of their own"""
VARIABLE = inspect.Parameter.VAR_KEYWORD
Encode = Callable[[list[str]], EncodedCaptions]


def encode_prompts(encode: Encode, texts: Iterable[Any], sizes: EmbeddingSizes) -> Tensor:
    """Return the padded embeddings [n, 1 + T, W] of `texts`, which are str or bytes.

    Equal texts are encoded once. An empty text is a caption that was left out.
    """
    plain = [as_text(text) for text in texts]
    distinct = list(dict.fromkeys(plain))
    rows = dict(zip(distinct, encode_rows(encode, distinct, sizes.row), strict=True))
    return join_captions([rows[text] for text in plain], sizes)


def encode_vectors(encode: Encode, texts: Iterable[Any]) -> Tensor:
    """Return a vector [n, E] for each of `texts`, for networks that get no tokens.

    e = √E · p/|p|, where p [E] is the pooled vector, or the mean of the tokens if there is none.
    """
    found = encode([as_text(text) for text in texts])
    pooled = found.pooled
    if pooled is None:
        pooled = torch.stack([tokens.mean(0) for tokens in found.tokens])
    return math.sqrt(pooled.shape[1]) * normalize(pooled.float(), dim=1).cpu()


def encode_rows(encode: Encode, texts: Sequence[str], width: int) -> list[Tensor]:
    """Embed each text as [1 + t, W]: a pooled vector and t tokens. An empty text has no rows."""
    known = [text for text in texts if text]
    rows = iter(encode(known).rows() if known else ())
    return [next(rows) if text else torch.empty(0, width) for text in texts]


def as_text(text: Any) -> str:
    """Return a text, which may be bytes, without spaces around it."""
    return (text.decode() if isinstance(text, bytes) else str(text)).strip()


def max_sequence_length(model: Any, tokenizer: Any) -> int:
    """Return the maximum sequence length of a transformers model, in tokens."""
    places = getattr(model.config, "max_position_embeddings", None) or LONGEST
    return min(places, tokenizer.model_max_length)


@torch.no_grad()
def encode_with_model(model: Any, tokenizer: Any, texts: Sequence[str]) -> EncodedCaptions:
    """Encode `texts` with a transformers model, and drop the padding tokens."""
    longest = max_sequence_length(model, tokenizer)
    asked = tokenizer(
        list(texts), padding=True, truncation=True, max_length=longest, return_tensors="pt"
    ).to(model.device)
    answer = model(input_ids=asked.input_ids, attention_mask=asked.attention_mask)
    is_token = asked.attention_mask.bool()
    tokens = [own[mask] for own, mask in zip(answer.last_hidden_state, is_token, strict=True)]
    return EncodedCaptions(tokens, getattr(answer, "pooler_output", None))


@torch.no_grad()
def encode_with_pipeline(pipeline: Any, texts: Sequence[str]) -> EncodedCaptions:
    """Encode `texts` with the method `encode_prompt` of a pipeline, without guidance.

    Pipelines return the tokens [n, t, width] first. Where there are a pooled vector [n, pooled] or
    a mask [n, t] of the tokens that the model may see, these follow.
    """
    given = {
        "prompt": list(texts),
        "device": pipeline._execution_device,
        "num_images_per_prompt": 1,
        "do_classifier_free_guidance": False,
    }
    accepted = {
        name: given.get(name)
        for name, parameter in inspect.signature(pipeline.encode_prompt).parameters.items()
        if name in given or (parameter.default is parameter.empty and parameter.kind != VARIABLE)
    }
    answer = pipeline.encode_prompt(**accepted)
    first, *others = answer if isinstance(answer, tuple) else (answer,)
    tokens = list(first)
    pooled = None
    for each in others:
        if not isinstance(each, Tensor) or each.dim() != 2 or len(each) != len(tokens):
            continue
        if each.shape[1] == len(tokens[0]) and ((each == 0) | (each == 1)).all():
            tokens = [own[mask.bool()] for own, mask in zip(tokens, each, strict=True)]
        elif pooled is None and each.is_floating_point():
            pooled = each
    return EncodedCaptions(tokens, pooled)


def make_text_pipeline(
    kind: type[Any], parts: Mapping[str, Any], configs: Mapping[str, Any]
) -> Any:
    """Return a pipeline of the class `kind` that has only `parts`, to encode texts.

    `configs` has the configurations of models that are left out: a pipeline without one of its
    encoders replaces its tokens by zeros, whose number is in the configuration of the transformer.
    """
    needed = [
        name
        for name, parameter in inspect.signature(kind).parameters.items()
        if parameter.default is parameter.empty
    ]
    made = kind(**{**dict.fromkeys(needed), **parts})
    for name, config in configs.items():
        setattr(made, name, SimpleNamespace(config=SimpleNamespace(**config)))
    return made
