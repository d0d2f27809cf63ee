"""Write what shows the progress of `decent experts learn` to the expert's folder.

previews/00000250.png    what the adapter draws after 250 steps, always from the same noise
steps/NAME-250/          the expert as it was then
"""

from pathlib import Path

import torch

from decent.errors import describe_exception
from decent.experts.data.decoding import Tell
from decent.experts.folder import preview_page
from decent.experts.output.picture_grid import grid_as_png
from decent.experts.owners.base import BasePipeline, PictureSize
from decent.experts.owners.ensemble import batch_size
from decent.experts.owners.unfinished import UNFINISHED

STEPS = "steps"
PICTURES = 4
"""the most pictures in a preview"""
DRAWING_STEPS = 20


def is_unfinished(folder: Path) -> bool:
    """Return whether `folder` is that of an interrupted training, perhaps without a checkpoint."""
    names = {each.name for each in folder.glob("*")}
    return UNFINISHED in names or names <= {preview_page.FOLDER, STEPS}


def folder_of_step(out: Path, step: int) -> Path:
    """Return the folder of an intermediate expert. Its name differs from those of other owners."""
    return out / STEPS / f"{out.resolve().name}-{step}"


class ExpertPreviews:
    """Draws `caption` with the adapter in training, and changes nothing in that training.

    Create it before the text encoders of `base` are freed. Afterwards, `base` draws no other text.
    """

    def __init__(self, base: BasePipeline, out: Path, caption: str, side: int) -> None:
        self._base = base
        self._out = out
        self._size = PictureSize(side, side)
        self._count = min(PICTURES, batch_size(self._size))
        self._works = True
        base.fix_caption(caption, self._count, self._size)

    def draw(self, step: int, tell: Tell) -> None:
        """Write the preview of `step`. After a failure, no more previews are drawn."""
        if not self._works:
            return
        tell(f"step {step}: drawing a preview")
        try:
            pictures = self._base.draw(
                self._base.denoise,
                self._count,
                size=self._size,
                steps=DRAWING_STEPS,
                ddim=not self._base.has_text,
                generator=torch.Generator().manual_seed(0),
            )
            preview_page.save_preview(self._out, "", step, grid_as_png(pictures))
        except Exception as error:  # the training must continue, also if the GPU's memory is full
            self._works = False
            tell(f"no more previews: {describe_exception(error)}", lasting=True)
