"""Writes owners' LoRA experts with their base model, as a pipeline that needs no decent.

    OUT/README.md  model_index.json  expert_owners_pipeline_D.py
        unet/  vae/  scheduler/ …    the base model, as diffusers saves it
        mixture/config.json  router.safetensors  expert_0.safetensors …

The pipeline's class extends that of the base model by `owners_pipeline.RoutedPipeline`.
"""

import json
import shutil
from pathlib import Path

from decent import compat
from decent.experts.export import NUMBER
from decent.experts.export.owners_pipeline import MIXTURE_FOLDER, RoutedPipeline
from decent.experts.export.source import write_code
from decent.experts.owners import adapters, ensemble
from decent.experts.owners.base import BasePipeline
from decent.experts.owners.mixture import adapter_name
from decent.files.writing import write_atomic, write_json

CLASS = """

import diffusers


class {kind}(RoutedPipeline, diffusers.{kind}):
    _optional_components = [*diffusers.{kind}._optional_components, *{absent}]
"""
"""diffusers loads a pipeline without one of its parts only if that part is optional"""
README = """\
---
library_name: diffusers
---

# {name}

LoRA experts of the model `{base}`, which is included and keeps its licence. A router chooses \
among them ([arXiv:2501.05450](https://arxiv.org/abs/2501.05450)).

```python
from diffusers import DiffusionPipeline

pipeline = DiffusionPipeline.from_pretrained("{name}", trust_remote_code=True)
pipeline({prompt}).images[0].save("image.png")
```

This runs the code in this folder, which needs torch, diffusers, peft and transformers. Load it \
from a copy of the whole folder on your disk. The pipeline takes the arguments of a `{kind}`, and \
`strategy`: `steady`, the default, uses one expert at a time, and `full` all of them.

| expert | share of the pictures |
|---|--:|
{experts}
"""


def export_mixture(folder: Path, base: BasePipeline, out: Path) -> None:
    """Write `base`, and the ensemble or single expert in `folder`, to the empty folder `out`."""
    base.pipeline.save_pretrained(out)  # before the adapters become a part of it
    mixture = ensemble.open_mixture(folder, base)
    home = out / MIXTURE_FOLDER
    home.mkdir()
    experts = [*ensemble.find_experts(folder).values()]
    for number, path in enumerate(experts):
        shutil.copyfile(adapters.find_weights(path), home / f"{adapter_name(number)}.safetensors")
    if mixture.router is not None:
        shutil.copyfile(folder / ensemble.ROUTER, home / ensemble.ROUTER)
    shares = dict(zip(mixture.names, mixture.shares.tolist(), strict=True))
    config = {NUMBER: compat.FORMAT, "experts": [*shares], "shares": [*shares.values()]}
    write_json(home / "config.json", config)

    kind = type(base.pipeline).__name__
    absent = [name for name, part in base.pipeline.components.items() if part is None]
    code = write_code(out, RoutedPipeline.__module__, end=CLASS.format(kind=kind, absent=absent))
    index = json.loads((out / "model_index.json").read_bytes())
    index.pop("_name_or_path", None)
    index |= {"_class_name": [code, kind], NUMBER: compat.FORMAT}
    write_json(out / "model_index.json", index)
    readme = README.format(
        name=out.absolute().name,
        base=Path(base.name).name,
        kind=kind,
        prompt='"a photo"' if base.has_text else "num_inference_steps=50",
        experts="\n".join(f"| `{name}` | {share:.1%} |" for name, share in shares.items()),
    )
    write_atomic(out / "README.md", readme.encode())
