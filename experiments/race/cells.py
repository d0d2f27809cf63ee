"""The settings of the race, and its cells: a job on a number of machines with one kind of link."""

from __future__ import annotations

from itertools import product

from msgspec import Struct

RIVALS = ("ddp", "fp16", "powersgd", "local")
NAMES = {
    "decent": "decent",
    "ddp": "DDP",
    "fp16": "DDP, fp16",
    "powersgd": "PowerSGD",
    "local": "local SGD",
}


class Frozen(Struct, frozen=True, forbid_unknown_fields=True):
    """An immutable record that refuses unknown keys."""


class Trial(Frozen):
    """One training. `setting` is PowerSGD's rank or local SGD's period; `step_s` 0 is unpaced."""

    width: int
    depth: int
    steps: int
    lr: float
    seed: int
    contender: str = "alone"
    machines: int = 1
    setting: int = 0
    step_s: float = 0.0


class Model(Frozen):
    """A model that is really trained, and the settings that the rivals try on it."""

    width: int
    depth: int
    steps: int
    step_s: dict[str, float]
    lr: float
    seeds: dict[str, tuple[int, ...]]
    ranks: tuple[int, ...]
    periods: tuple[int, ...]
    tune_lr_of: tuple[str, ...] = ()

    def grid(self, rival: str) -> tuple[int, ...]:
        """Return the settings that a rival may choose from."""
        return {"powersgd": self.ranks, "local": self.periods}.get(rival, (0,))

    def trial(self, lr: float, seed: int, share: float = 1) -> Trial:
        """Return an unpaced training on one machine, with this share of the steps."""
        return Trial(self.width, self.depth, round(share * self.steps), lr, seed)


class Original(Frozen):
    """The job on a GPU for which a scale model stands."""

    parameters: float
    step_s: float


class Job(Frozen):
    """A job. With a `length` above 1, it has that many times the steps, one cell and one seed."""

    name: str
    model: str
    original: Original | None = None
    length: int = 1


class Uplink(Frozen):
    """The link of each host. Of each packet, `free_bytes` do not count towards the rate."""

    mbps: float
    round_trip_s: float = 0.0
    free_bytes: int = 0


HEADER_BYTES = 200
"""the free bytes of each packet of a scale model, because headers do not shrink with the model"""
LEAST_MBPS = 0.2
"""for each peer. Heartbeats do not shrink either, and would fill a slower emulated link"""


class Cell(Frozen):
    """A job on a number of machines. `link` is the link at full size."""

    job: Job
    model: Model
    machines: int
    link: Uplink

    def __str__(self) -> str:
        return f"{self.job.name}, {self.machines} machines, {self.link.mbps:,g} Mbit/s"

    @property
    def seeds(self) -> tuple[int, ...]:
        seeds = self.model.seeds[str(self.machines)]
        return seeds if self.job.length == 1 else seeds[:1]

    @property
    def step_s(self) -> float:
        """The pace of a whole step. It grows with the hosts, which share the same cores."""
        return self.model.step_s[str(self.machines)]

    @property
    def is_duel(self) -> bool:
        """Whether DDP with fp16 is the rival to beat here, and so makes complete runs too."""
        return not self.job.original and self.machines == 2 and self.link.mbps >= 1000

    @property
    def part_s(self) -> float:
        """The pace of one machine's part of a step."""
        return self.step_s / self.machines

    @property
    def scale(self) -> float:
        """K: how many times more parameters per second the original trains."""
        original = self.job.original
        if original is None:
            return 1
        own = count_parameters(self.model) / self.step_s
        return round(original.parameters / original.step_s / own, 1)

    @property
    def emulated_link(self) -> Uplink:
        """The link that carries as many bits per parameter and step as the original's."""
        if self.job.original is None:
            return self.link
        round_trip_s = self.link.round_trip_s * self.step_s / self.job.original.step_s
        return Uplink(round(self.link.mbps / self.scale, 5), round(round_trip_s, 4), HEADER_BYTES)


class Settings(Frozen):
    """The settings in run.toml."""

    keep: bool
    machines: list[int]
    links: list[Uplink]
    shares: list[float]
    tuning_seed: int
    together: int
    jobs: list[Job]
    models: dict[str, Model]

    def cells(self) -> list[Cell]:
        """Return the cells whose links can be emulated, in the order of the tables."""
        found = []
        for job in self.jobs:
            networks = list(product(self.machines, self.links))
            if job.length > 1:
                networks = networks[:1]
            found += [Cell(job, self.models[job.model], *each) for each in networks]
        return [
            each for each in found if each.emulated_link.mbps >= LEAST_MBPS * (each.machines - 1)
        ]


def count_parameters(model: Model) -> int:
    """Return the size of the script's model, without importing torch."""
    blocks = 12 * model.depth * model.width**2
    embedding = (128 + 32) * model.width
    head = model.width + 128 * (model.width + 1)
    return blocks + embedding + head
