"""Store what one contender has reached in one part, and read it again."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
RESULTS = HERE / "results"

Row = dict[str, Any]


def store(part: str, contender: str, commit: str, rows: Sequence[Row]) -> None:
    """Replace the results of a contender, and keep those of the others."""
    lines = ",\n".join(f"  {json.dumps(row)}" for row in rows)
    (RESULTS / part).mkdir(parents=True, exist_ok=True)
    text = f'{{"commit": {json.dumps(commit)}, "rows": [\n{lines}\n]}}\n'
    (RESULTS / part / f"{contender}.json").write_text(text)


def stored(part: str, contenders: Sequence[str]) -> dict[str, Row]:
    """Return the commit and the rows of each of these contenders that has been measured."""
    paths = [RESULTS / part / f"{name}.json" for name in contenders]
    return {path.stem: json.loads(path.read_text()) for path in paths if path.exists()}
