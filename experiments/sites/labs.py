"""Three labs with real processes, next to Flower."""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from sites.processes import Run, describe_runs, execute, judge, run_script
from sites.records import Row, stored
from sites.scripts.three_labs import accuracy_of, make_model

FLOWER = ("FedAvg", "FedAdam")
CONTENDERS = ("pooled", "alone", "default", "gossip", *FLOWER)
SPLITS = (1, 2, 3)


def measure(contender: str, home: Path, flower: Path | None) -> Iterator[Row]:
    """Yield a row for each split. `flower` is the Python that has Flower."""
    tuned = {}
    program = [flower, "-m", "sites.flower"]
    if contender in FLOWER:
        tuned["settings"] = _tuned_settings(contender, program, home / "tuning")
    for split in SPLITS:
        script = "three_labs.py", ["--split", split]
        pooled = run_script("pooled", *script, home / f"pooled-{split}")
        folder = home / f"split-{split}"
        if contender == "pooled":
            run = pooled
        elif contender in FLOWER:
            command = [*program, "train", contender, split, json.dumps(tuned["settings"])]
            run = Run([folder], [0], execute(command, folder))
        else:
            run = run_script(contender, *script, folder)
        yield {"split": split, **tuned, **judge(run, pooled, _accuracy)}


def _tuned_settings(strategy: str, program: Sequence[Any], folder: Path) -> Row:
    """Return the stored settings of one of Flower's strategies, or else search for them."""
    if kept := stored("labs", [strategy]):
        return kept[strategy]["rows"][0]["settings"]
    execute([*program, "tune", strategy], folder)
    return json.loads((folder / "settings.json").read_text())


def _accuracy(state: dict[str, Any]) -> float:
    model = make_model()
    model.load_state_dict(state)
    return accuracy_of(model)


def tables(results: Mapping[str, Sequence[Row]]) -> list[list[Row]]:
    """Return a row for each contender. A lab without a model counts with 0."""
    table = []
    for name, rows in results.items():
        if name in FLOWER:
            name = f"Flower's {name}, {rows[0]['settings']['rounds']} rounds"
        scores = {f"split {row['split']}": [each or 0 for each in row["scores"]] for row in rows}
        shown = {key: " / ".join(f"{each:.1f}" for each in own) for key, own in scores.items()}
        mean = fmean(map(fmean, scores.values()))
        table.append({"": name, **shown, "mean": f"{mean:.1f}", **describe_runs(rows)})
    return [table]
