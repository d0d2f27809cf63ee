"""The parts of `bench gpu`: which model is trained, and how."""

from dataclasses import asdict, dataclass, replace
from typing import Literal


@dataclass(frozen=True)
class Size:
    """The options of `gpt.py`."""

    vocabulary: int
    width: int
    depth: int
    context: int
    batch: int
    steps: int

    def as_arguments(self) -> list[str]:
        return [f"--{name}={value}" for name, value in asdict(self).items()]


USUAL = Size(vocabulary=16_384, width=768, depth=12, context=512, batch=32, steps=300)
"""98 million parameters"""
SHORT = replace(USUAL, steps=150)
BILLION = replace(USUAL, width=2048, depth=20, batch=16, steps=20)
TINY = Size(vocabulary=512, width=128, depth=1, context=32, batch=16, steps=60)
"""For a dry run. It still has enough parameters for the one-bit code."""


@dataclass(frozen=True)
class Part:
    """One training, which gives one row."""

    way: Literal["alone", "decent", "idle peer", "powersgd"]
    limit_s: float
    options: tuple[str, ...] = ()
    """for `decent launch`"""
    size: Size = USUAL
    workers: int | None = None
    """None stands for the number that the user has chosen."""


SLOW_LINK = "--set", "exchange.bandwidth=100Mbit"
WHOLE_BATCHES = "--set", "work.batches=whole"
"""Otherwise decent would give most of each batch to the idle peer, which seems to be fast."""

PARTS = {
    "alone": Part("alone", 60, workers=1),
    "all": Part("decent", 90),
    "all-100mbit": Part("decent", 120, SLOW_LINK),
    "gossip": Part("decent", 90, ("--averaging", "gossip")),
    "idle-peer": Part("idle peer", 60, WHOLE_BATCHES, SHORT, workers=2),
    "idle-peer-100mbit": Part("idle peer", 90, (*WHOLE_BATCHES, *SLOW_LINK), SHORT, workers=2),
    "powersgd": Part("powersgd", 90),
    "billion": Part("decent", 150, size=BILLION, workers=2),
}
