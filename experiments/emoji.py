"""Write the emoji of two companies as data sets: images of 24×24 pixels in about a hundred classes.

    noto        3,655 emoji, Google's Noto Color Emoji        fonts-noto-color-emoji
    emojione    1,795 emoji, Ranks.com's EmojiOne             ruby-gemojione

The packages are Debian's. The classes are the subgroups in which Unicode lists emoji, such as
"face-smiling" (package unicode-data). Every seventh motif is test data, with all variants of it: an
emoji has up to 25 that differ in the skin tones only.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from decent.errors import TaskError
from decent.files.writing import replacing_durably

FONT = Path("/usr/share/fonts/truetype/noto/NotoColorEmoji.ttf")
LIST = Path("/usr/share/unicode/emoji/emoji-test.txt")
GEMS = Path("/usr/share/rubygems-integration/all/gems")
PACKAGES = "apt-get install fonts-noto-color-emoji unicode-data ruby-gemojione"
SIZE = 24
GLYPH = 109
"""the only size of the font, in points"""
TEST_EVERY = 7
VARIANTS = re.compile("[\U0001f3fb-\U0001f3ff\ufe0f]")
"""skin tones, and the mark of a coloured emoji"""


class Emoji(NamedTuple):
    """One line of Unicode's list."""

    text: str
    subgroup: str


def write(path: Path, name: str) -> None:
    """Write the data set called `name` as `data.source` of `decent experts` reads it, unless the
    file exists. Raises TaskError if a package is missing."""
    if path.exists():
        return
    if not (FONT.exists() and LIST.exists() and GEMS.exists()):
        raise TaskError("the emoji are missing", remedy=PACKAGES)
    listed = [*_read_list()]
    names = sorted({each.subgroup for each in listed})
    draw = _draw_noto() if name == "noto" else _draw_emojione()
    drawn = [(each, image) for each in listed if (image := draw(each.text)) is not None]
    motifs = sorted({VARIANTS.sub("", each.text) for each, _ in drawn})
    tested = {*motifs[::TEST_EVERY]}
    x = np.stack([image for _, image in drawn])
    labels = np.array([names.index(each.subgroup) for each, _ in drawn])
    is_test = np.array([VARIANTS.sub("", each.text) in tested for each, _ in drawn])
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing_durably(path) as file:
        np.savez(
            file, x=x[~is_test], labels=labels[~is_test], names=np.array(names),
            test_x=x[is_test], test_labels=labels[is_test],
        )  # fmt: skip


def _read_list() -> Iterator[Emoji]:
    subgroup = ""
    for line in LIST.read_text("utf-8").splitlines():
        if line.startswith("# subgroup: "):
            subgroup = line.removeprefix("# subgroup: ")
        elif "; fully-qualified" in line:
            codes = line.partition(";")[0].split()
            yield Emoji("".join(chr(int(code, 16)) for code in codes), subgroup)


def _draw_noto() -> Callable[[str], NDArray[np.uint8] | None]:
    font = ImageFont.truetype(str(FONT), GLYPH, layout_engine=ImageFont.Layout.RAQM)
    width = math.ceil(font.getlength("\U0001f600"))

    def draw(text: str) -> NDArray[np.uint8] | None:
        if font.getlength(text) > width:  # the font has no single glyph for it
            return None
        image = Image.new("RGBA", (width, width))
        ImageDraw.Draw(image).text((0, width - GLYPH), text, font=font, embedded_color=True)
        return _scaled(image)

    return draw


def _draw_emojione() -> Callable[[str], NDArray[np.uint8] | None]:
    files = {file.stem.lower(): file for file in GEMS.glob("gemojione-*/assets/png/*.png")}

    def draw(text: str) -> NDArray[np.uint8] | None:
        file = files.get("-".join(f"{ord(each):04x}" for each in text if each != "\ufe0f"))
        return None if file is None else _scaled(Image.open(file).convert("RGBA"))

    return draw


def _scaled(image: Image.Image) -> NDArray[np.uint8]:
    """Return an image as [3, SIZE, SIZE], on white."""
    page = Image.new("RGBA", image.size, "white")
    page.alpha_composite(image)
    small = page.convert("RGB").resize((SIZE, SIZE), Image.Resampling.LANCZOS)
    return np.asarray(small).transpose(2, 0, 1)
