"""The programs of the suite, as programs.toml describes them."""

import csv
import json
from pathlib import Path

import msgspec

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


class Metric(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A measure on held-out data, and where the program writes it."""

    name: str
    file: str
    """a pattern that matches one file: CSV, a list in JSON, or the state of a Trainer"""
    key: str

    @property
    def sign(self) -> int:
        """1 if higher is better, otherwise -1."""
        return -1 if self.name == "loss" else 1

    def read(self, folder: Path) -> list[float]:
        """Return the values of a run in their order; none if its file is missing or damaged."""
        try:
            (path,) = folder.glob(self.file)
            with path.open() as file:
                rows = list(csv.DictReader(file)) if path.suffix == ".csv" else json.load(file)
            if isinstance(rows, dict):
                rows = rows["log_history"]
            return [float(row[self.key]) for row in rows if row.get(self.key) not in (None, "")]
        except ValueError:
            return []


class Program(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One row of the table."""

    title: str
    environment: str
    command: str
    """Words that name a file of jobs/ get a copy of it. $seed and $folder are replaced in both."""
    data: str
    """a key of `data.WRITERS`"""
    samples: tuple[int, int]
    """to train on, and held out"""
    metric: Metric
    model: str = ""
    """a pretrained model on Hugging Face"""
    whole_because: str = ""
    """the harm of dividing its batches, if they have to stay whole"""

    def files(self) -> dict[str, str]:
        """Return the text of each script or file of settings that the command names."""
        words = self.command.split()
        paths = sorted((HERE / "jobs").iterdir())
        return {path.name: path.read_text() for path in paths if path.name in words}


class Catalogue(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of programs.toml."""

    environments: dict[str, list[str]]
    overrides: dict[str, str]
    """by environment, a requirement that replaces one of the program's own"""
    programs: dict[str, Program]


CATALOGUE = msgspec.toml.decode((HERE / "programs.toml").read_bytes(), type=Catalogue)
