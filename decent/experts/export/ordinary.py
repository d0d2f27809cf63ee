"""Writes the student or the dense model of an ensemble as an ordinary model of diffusers.

OUT/README.md                with the code that draws images
    model/  scheduler/       for `from_pretrained`
    vae/                     if the latent space is that of an autoencoder
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decent.experts.encoding.autoencoder import Autoencoder
from decent.experts.export.card import ORIGINS, describe_labels
from decent.experts.folder.store import Pipeline
from decent.experts.model.conversion import VELOCITY_STEPS
from decent.experts.model.diffusers import Diffusers
from decent.experts.model.records import NetworkRecord
from decent.extras import import_extra
from decent.files.writing import write_atomic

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


def write_ordinary_model(
    pipeline: Pipeline, name: str, module: Diffusers, record: NetworkRecord, out: Path
) -> None:
    """Write the model `name` with its scheduler, and the autoencoder if there is one.

    Its conditions, if it has any, must be class labels that the model itself takes.
    """
    latent = pipeline.latent
    model: Any = module.model  # the scheduler that follows says what it predicts
    model.save_pretrained(out / "model")
    library = import_extra("diffusers", "the export")
    if record.options.get("schedule"):
        trained_by = library.DDPMScheduler(**record.options["schedule"])
        scheduler = library.DDIMScheduler.from_config(
            trained_by.config, timestep_spacing="trailing"
        )
    else:
        scheduler = library.FlowMatchEulerDiscreteScheduler(
            num_train_timesteps=int(VELOCITY_STEPS), shift=pipeline.settings.sampling.shift
        )
    scheduler.save_pretrained(out / "scheduler")
    if isinstance(latent, Autoencoder):
        latent.model.save_pretrained(out / "vae")
    card = _model_card(out.absolute().name, name, pipeline, module)
    write_atomic(out / "README.md", card.encode())


def _model_card(name: str, kind: str, pipeline: Pipeline, module: Diffusers) -> str:
    """Return the README of the folder `name`, which has the student or the dense model (`kind`)."""
    latent = pipeline.latent
    model = type(module.model).__name__
    is_flow = module.conversion.kind == "velocity"
    imports = ["FlowMatchEulerDiscreteScheduler" if is_flow else "DDIMScheduler", model]
    scaled = f"x * {_numbers_as_code((latent.scale / module.conversion.scale).flatten().tolist())}"
    decode = f"images = {scaled}"
    if isinstance(latent, Autoencoder):
        imports.append("AutoencoderKL")
        if latent.mean.any():
            scaled += f" + {_numbers_as_code(latent.mean.flatten().tolist())}"
        decode = (
            f'x = {scaled}\nvae = AutoencoderKL.from_pretrained(folder, subfolder="vae")\n'
            "with torch.no_grad():\n    images = vae.decode(x).sample"
        )
    text = ""
    condition = ""
    if module.takes_labels and module.classes and (labels := pipeline.labels):
        condition = f", class_labels=torch.tensor([{next(iter(labels.values()))}] * len(x))"
        text = f"\n`class_labels` says what to draw: {describe_labels(labels)}.\n"
    steps = pipeline.settings.sampling.steps
    start = (FLOW if is_flow else DIFFUSION).format(
        name=name, model=model, imports=", ".join(sorted(imports)), steps=steps
    )
    return HEAD.format(name=name, origin=ORIGINS[kind]) + ORDINARY.format(
        model=model,
        prediction=PREDICTIONS[module.conversion.kind],
        start=start,
        shape=", ".join(map(str, latent.shape)),
        condition=condition,
        decode=decode,
        labels=text,
    )


def _numbers_as_code(values: Sequence[float]) -> str:
    """Return Python source for `values`: a scalar, or a tensor with one value per channel."""
    if len(values) == 1:
        return repr(values[0])
    return f"torch.tensor({[*values]}).view(1, -1, 1, 1)"
