"""The README of a student or dense model that is an ordinary model of diffusers."""

from collections.abc import Sequence

from decent.experts.export.card import ORIGINS, describe_labels

HEAD = """\
---
library_name: diffusers
---

# {name}

{origin}

"""
ORDINARY = """\
`model` is an ordinary `{model}` of diffusers. It predicts {prediction}, and `scheduler` has the \
noise levels with which it was trained.

```python
{start}
x = torch.randn(4, {shape})
with torch.no_grad():
    for t in scheduler.timesteps:
        output = model(x, t.expand(len(x)){condition}, return_dict=False)[0]
        x = scheduler.step(output[:, : x.shape[1]], t, x, return_dict=False)[0]
{decode}
VaeImageProcessor().postprocess(images)[0].save("image.png")
```
{labels}"""
FLOW = """\
import numpy
import torch
from diffusers import {imports}
from diffusers.image_processor import VaeImageProcessor

folder = "{name}"
steps = {steps}
model = {model}.from_pretrained(folder, subfolder="model")
scheduler = FlowMatchEulerDiscreteScheduler.from_pretrained(folder, subfolder="scheduler")
scheduler.set_timesteps(sigmas=numpy.linspace(1, 1 / steps, steps))"""
DIFFUSION = """\
import torch
from diffusers import {imports}
from diffusers.image_processor import VaeImageProcessor

folder = "{name}"
model = {model}.from_pretrained(folder, subfolder="model")
scheduler = DDIMScheduler.from_pretrained(folder, subfolder="scheduler")
scheduler.set_timesteps({steps})"""
PREDICTIONS = {
    "velocity": "the velocity ε − x₀ of a rectified flow",
    "noise": "the noise",
    "v": "v = α·ε − σ·x₀",
    "data": "the image without noise",
}


def ordinary_card(
    name: str,
    kind: str,
    model: str,
    prediction: str,
    shape: Sequence[int],
    steps: int,
    labels: dict[str, int],
    scale: Sequence[float],
    mean: Sequence[float],
    has_vae: bool,
) -> str:
    """Return the README of a model of diffusers for latents of `shape`.

    `prediction` is what it predicts: velocity, noise, v or data. `scale` and `mean`, with one value
    or one for each channel, turn what it draws into the inputs of the decoder, or into images if
    there is no decoder.
    """
    decode = f"x = x * {_numbers_as_code(scale)}"
    if any(mean):
        decode += f" + {_numbers_as_code(mean)}"
    is_flow = prediction == "velocity"
    imports = ["FlowMatchEulerDiscreteScheduler" if is_flow else "DDIMScheduler", model]
    if has_vae:
        imports.append("AutoencoderKL")
        decode += (
            '\nvae = AutoencoderKL.from_pretrained(folder, subfolder="vae")\n'
            "with torch.no_grad():\n    images = vae.decode(x).sample"
        )
    else:
        decode = decode.replace("x =", "images =", 1)
    text = ""
    condition = ""
    if labels:
        condition = f", class_labels=torch.tensor([{next(iter(labels.values()))}] * len(x))"
        text = f"\n`class_labels` says what to draw: {describe_labels(labels)}.\n"
    start = (FLOW if is_flow else DIFFUSION).format(
        name=name, model=model, imports=", ".join(sorted(imports)), steps=steps
    )
    return HEAD.format(name=name, origin=ORIGINS[kind]) + ORDINARY.format(
        model=model,
        prediction=PREDICTIONS[prediction],
        start=start,
        shape=", ".join(map(str, shape)),
        condition=condition,
        decode=decode,
        labels=text,
    )


def _numbers_as_code(values: Sequence[float]) -> str:
    """Return Python source for `values`: a scalar, or a tensor with one value per channel."""
    if len(values) == 1:
        return repr(values[0])
    return f"torch.tensor({[*values]}).view(1, -1, 1, 1)"
