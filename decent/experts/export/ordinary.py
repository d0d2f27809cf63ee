"""Writes the student or the dense model of an ensemble as an ordinary model of diffusers.

OUT/README.md                with the code that draws images
    model/  scheduler/       for `from_pretrained`
    vae/                     if the latent space is that of an autoencoder
"""

from pathlib import Path
from typing import Any

from decent.experts.encoding.autoencoder import Autoencoder
from decent.experts.export.ordinary_card import ordinary_card
from decent.experts.folder.store import Pipeline
from decent.experts.model.conversion import VELOCITY_STEPS
from decent.experts.model.diffusers import Diffusers
from decent.experts.model.records import NetworkRecord
from decent.extras import import_extra
from decent.files.writing import write_atomic


def write_ordinary_model(
    pipeline: Pipeline, name: str, module: Diffusers, record: NetworkRecord, out: Path
) -> None:
    """Write the model `name` with its scheduler, and the autoencoder if there is one.

    Its conditions, if it has any, must be class labels that the model itself takes.
    """
    latent = pipeline.latent
    conversion = module.conversion
    has_vae = isinstance(latent, Autoencoder)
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
    text = ordinary_card(
        name=out.absolute().name,
        kind=name,
        model=type(module.model).__name__,
        prediction=conversion.kind,
        shape=latent.shape,
        steps=pipeline.settings.sampling.steps,
        labels=pipeline.labels if module.takes_labels and module.classes else {},
        scale=(latent.scale / conversion.scale).flatten().tolist(),
        mean=latent.mean.flatten().tolist() if has_vae else [],
        has_vae=has_vae,
    )
    write_atomic(out / "README.md", text.encode())
