"""The README of an exported pipeline: what it is, how to load it, and how it was trained."""

from pathlib import Path

from decent.experts.folder.store import Pipeline
from decent.experts.model.records import COMMON, DENSE, ROUTER, STUDENT, expert_name

HEAD = """\
---
library_name: diffusers
---

# {name}

{origin}

```python
from diffusers import DiffusionPipeline

pipeline = DiffusionPipeline.from_pretrained("{name}", trust_remote_code=True)
{draw}
```

This runs the code in this folder, which needs {packages}.{strategy}{conditions}

## How it was trained

`decent experts` trained it on {count:,} samples of shape {shape} of `{source}`, {held_out:,} of \
them held out.{division} The latent space is `{latent}`.

| | share of the data | network | steps | loss |
|---|---|---|---|---|
{modules}
"""
ENSEMBLE = """\
{experts} diffusion experts and a router, as one model. Each expert has specialised in its \
own part of the data. Weighted by the router, their flows are the flow of all data \
([arXiv:2501.05450](https://arxiv.org/abs/2501.05450))."""
ORIGINS = {
    STUDENT: "A diffusion model that was distilled from an ensemble of experts "
    "([arXiv:2501.05450](https://arxiv.org/abs/2501.05450)).",
    DENSE: "A diffusion model that was trained on all data.",
}
STRATEGY = """ An expert is loaded when a sample first needs it. `strategy` chooses the experts \
for a sample: `{0}` by default, or `full` for all of them."""
DIVISION = " They were divided by the method `{0}`."
LABELS = """ `class_labels` says what to draw, one label for all samples or one for each: {0}. \
`guidance_scale=2` makes it clearer."""
TEXTS = """ `prompt` says what to draw, one text for all samples or one for each. \
`guidance_scale=3` makes it clearer."""
IMAGES = 'pipeline({prompt}).images[0].save("image.png")'
OTHERS = 'samples = pipeline(batch_size=4, output_type="pt").images'


def ensemble_model_card(name: str, pipeline: Pipeline, single: str = "") -> str:
    """Return the Markdown model card for an exported ensemble, or for its model `single`.

    `name` is the name of the exported folder.
    """
    made = pipeline.manifest
    labels = pipeline.labels
    image = len(made.shape) == 3 and made.shape[0] in (1, 3)
    shares = {single: "all"}
    if not single:
        shares = {expert_name(k): f"{share:.1%}" for k, share in enumerate(pipeline.pi)}
        shares[ROUTER] = "all"
        if COMMON in pipeline.records and any(each.common for each in pipeline.records.values()):
            shares = {COMMON: "all; the experts started from it", **shares}
    rows = []
    for part, share in shares.items():
        found = pipeline.records[part]
        loss = "" if found.loss is None else f"{found.loss:.3f}"
        rows.append(f"| `{part}` | {share} | {found.network} | {found.steps:,} | {loss} |")
    changed = " Experts were added or removed later." if made.members else ""
    packages = "torch and diffusers"
    conditions = ""
    prompt = ""
    if made.text:
        packages = "torch, diffusers and transformers"
        conditions = TEXTS
        prompt = '"a red shoe"'
    if labels:
        conditions = LABELS.format(describe_labels(labels))
    return HEAD.format(
        name=name,
        origin=ORIGINS[single] if single else ENSEMBLE.format(experts=made.experts),
        draw=IMAGES.format(prompt=prompt) if image else OTHERS,
        strategy="" if single else STRATEGY.format(pipeline.settings.sampling.strategy),
        packages=packages,
        conditions=conditions,
        count=made.count,
        shape="×".join(map(str, made.shape)),
        source=Path(made.source).name,
        held_out=made.held_out,
        division="" if single else DIVISION.format(made.method) + changed,
        latent=made.latent,
        modules="\n".join(rows),
    )


def describe_labels(labels: dict[str, int]) -> str:
    """Return the numbers of the classes, with their names if they have any."""
    numbers = [*labels.values()]
    if [*labels] == [*map(str, numbers)]:
        return f"{numbers[0]} to {numbers[-1]}"
    return ", ".join(f"{number} is {name}" for name, number in labels.items())
