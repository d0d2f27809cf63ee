"""Keep each finished run in a file, so that no run is made twice."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

HERE = Path(__file__).resolve().parent
RUNS = HERE / "results" / "runs.jsonl"

Settings = dict[str, Any]


class Run(Struct, frozen=True):
    """One training to measure: a contender with its settings, seed, steps and uplink."""

    contender: str
    settings: Settings
    seed: int
    steps: int
    mbps: float | None = None
    """the uplink of each host. Without one, no step sleeps, and no link is limited."""


class Outcome(Struct, frozen=True):
    losses: list[float | None]
    """the held-out loss of each worker's saved model, or None if that is not finite"""
    seconds: float
    """from the first step of any worker to the last saved model"""
    end_s: float
    """the longest time that a worker took from its last gradients to its saved model"""
    sent_mb: float
    """by one host, on average"""
    models: int
    """how many of the saved models differ"""

    @property
    def loss(self) -> float:
        """the loss of the best worker, or infinity if all have diverged"""
        return min((each for each in self.losses if each is not None), default=math.inf)

    @classmethod
    def of_workers(cls, results: Sequence[dict[str, Any]], sent_bytes: float) -> Outcome:
        """Sum up what the workers have written. They have read one clock."""
        first_s = min(each["first_s"] for each in results)
        losses = [each["loss"] for each in results]
        return cls(
            losses=[round(each, 4) if math.isfinite(each) else None for each in losses],
            seconds=round(max(each["saved_s"] for each in results) - first_s, 1),
            end_s=round(max(each["saved_s"] - each["last_s"] for each in results), 1),
            sent_mb=round(sent_bytes / 1e6, 1),
            models=len({each["digest"] for each in results}),
        )


class Record(Struct, frozen=True):
    run: Run
    outcome: Outcome
    commit: str
    code: str = ""
    """a digest of the package, if the run depends on it"""


class Records:
    """The runs in a file, to which several commands may append at once."""

    def __init__(self, path: Path = RUNS) -> None:
        self._path = path

    def all(self) -> list[Record]:
        text = self._path.read_bytes() if self._path.exists() else b""
        return msgspec.json.Decoder(Record).decode_lines(text)

    def latest(self, run: Run) -> Record | None:
        return next((each for each in reversed(self.all()) if each.run == run), None)

    def add(self, record: Record) -> None:
        self._path.parent.mkdir(exist_ok=True)
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(record) + b"\n")
