"""Store results run by run, so that a race can be interrupted and continued."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

Result = dict[str, Any]
STORED = Path(__file__).resolve().parent / "results/runs.jsonl"


class NotMeasured(LookupError):
    """A result is not stored, and is not to be measured now."""


class Ledger:
    """A file with a line of JSON for each run: its kind, what it depends on, and its result.

    Missing results are measured if their kind is in `measures`. Earlier results of the kind
    `again` count as missing.
    """

    def __init__(
        self, path: Path, measures: tuple[str, ...] = (), again: str | None = None
    ) -> None:
        self._path = path
        self._measures = measures
        self._size = 0
        self._lines: list[Result] = []
        self._outdated = len(self.read())
        self._again = again

    def read(self) -> list[Result]:
        """Return all lines, including those that another process has just added."""
        if self._path.exists() and self._path.stat().st_size != self._size:
            data = self._path.read_bytes()
            self._lines = msgspec.json.Decoder().decode_lines(data)
            self._size = len(data)
        return self._lines

    def repetitions(self, kind: str, given: object) -> list[Result]:
        """Return all stored results of a run."""
        return _select(self.read(), kind, given)

    def get(self, kind: str, given: object, measure: Callable[[], Result]) -> Result:
        """Return the latest result of a run, or measure and store it. Raises NotMeasured."""
        given = msgspec.to_builtins(given)
        first = self._outdated if kind == self._again else 0
        if found := _select(self.read()[first:], kind, given):
            return found[-1]
        if kind not in self._measures:
            raise NotMeasured(f"there is no result of the kind {kind!r} for {given}")
        result = measure()
        text = json.dumps({"kind": kind, "given": given, "result": result}, allow_nan=False)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(text + "\n")
        return result


def _select(lines: list[Result], kind: str, given: object) -> list[Result]:
    given = msgspec.to_builtins(given)
    return [line["result"] for line in lines if line["kind"] == kind and line["given"] == given]
