"""Write a data set of characters: 47,000 images of 28×28 pixels in ten classes.

They are drawn with the DejaVu fonts that come with matplotlib. Every seventh character, in all
fonts, is test data.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from decent.files.writing import replacing_durably

SCRIPTS = (
    "LATIN", "GREEK", "CYRILLIC", "ARABIC", "GEORGIAN", "ARMENIAN", "CANADIAN", "BRAILLE", "BOX"
)  # fmt: skip
"""the first nine classes, as the names of characters begin; the tenth has all others"""
SIZE = 28
BASELINE = 21
TEST_EVERY = 7


def write(path: Path) -> None:
    """Write the images as `data.source` of `decent experts` reads them, unless the file exists."""
    if path.exists():
        return
    images, characters = zip(*_draw(), strict=True)
    x = np.stack(images)[:, None]
    codes = np.array(characters)
    labels = np.array([_class_of(chr(code)) for code in codes])
    test = codes % TEST_EVERY == 0
    with replacing_durably(path) as file:
        np.savez(file, x=x[~test], labels=labels[~test], test_x=x[test], test_labels=labels[test])


def _draw() -> Iterator[tuple[NDArray[np.uint8], int]]:
    """Yield the image and the code of each character that is not blank."""
    import matplotlib
    from matplotlib.ft2font import FT2Font
    from PIL import Image, ImageDraw, ImageFont

    for file in sorted((Path(matplotlib.get_data_path()) / "fonts/ttf").glob("DejaVu*.ttf")):
        font = ImageFont.truetype(str(file), 22, layout_engine=ImageFont.Layout.BASIC)
        for code in sorted(FT2Font(str(file)).get_charmap()):
            image = Image.new("L", (SIZE, SIZE))
            ImageDraw.Draw(image).text((SIZE // 2, BASELINE), chr(code), 255, font, "ms")
            pixels = np.array(image)
            if pixels.any():
                yield pixels, code


def _class_of(character: str) -> int:
    """Return the class of a character, which is its script."""
    first = unicodedata.name(character, "none").split()[0]
    return SCRIPTS.index(first) if first in SCRIPTS else len(SCRIPTS)
