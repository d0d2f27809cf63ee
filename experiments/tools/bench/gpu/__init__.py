"""Train a GPT on a GPU: alone, under `decent launch`, and under DDP with PowerSGD.

Workers that share a card hide each other's pauses. So two parts give one worker a peer that only
sleeps and makes tiny changes. Their `training share` is the step time alone, divided by that
worker's. It is a lower bound, because the peer's optimizer and exchanges use the same card.

A row has the figures of worker 0. `peak MB` counts its tensors, and `card MB` all that the card
holds near the end of the training, of all processes.
"""

import json
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from decent.errors import ConfigError, RuntimeFault
from experiments.tools.bench.gpu.parts import PARTS, TINY, USUAL, Part
from experiments.tools.bench.gpu.runs import Command, Run, describe_logs, read_figures
from experiments.tools.reproduce.provenance import describe_commit

Row = dict[str, Any]
HERE = Path(__file__).resolve().parent
SOURCES = 3000
"""The corpus has this many files, enough for a training in which no row repeats."""
TINY_SOURCES = 50
CORPUS_LIMIT_S = 120
COLUMNS = {
    "parameters": "parameters",
    "loss": "held-out loss",
    "step_ms": "step ms",
    "peak_mb": "peak MB",
    "card_mb": "card MB",
    "backend": "backend",
}
"""the figures of the scripts, and their names in a row"""


def bench_gpu(
    parts: Sequence[str],
    workers: int = 4,
    patience: float = 1.0,
    tiny: bool = False,
    out: Path | None = None,
    note: Callable[[str], object] = print,
) -> list[Row]:
    """Return a row for each part. A part that fails has its `outcome`, and the figures so far.

    `patience` multiplies the time limits. The file `out` is written again after each part.
    """
    size = TINY if tiny else USUAL
    if size.batch % workers:
        message = f"{workers} workers cannot divide a batch of {size.batch} rows equally"
        raise ConfigError(message, remedy="choose 2, 4 or 8")
    if any(PARTS[name].way == "idle peer" for name in parts):
        parts = ["alone", *parts]
    rows: dict[str, Row] = {}
    logs: dict[str, str] = {}
    machine = _describe_machine(needs_card=not tiny)
    with tempfile.TemporaryDirectory() as shared:
        corpus = Path(shared, "tokens.npz")
        note(f"{machine}; making the corpus")
        _make_corpus(corpus, size.vocabulary, TINY_SOURCES if tiny else SOURCES, patience)
        for name in dict.fromkeys(parts):
            part = PARTS[name]
            part = replace(part, workers=part.workers or workers, limit_s=patience * part.limit_s)
            if tiny:
                part = replace(part, size=TINY)
            with tempfile.TemporaryDirectory(dir=shared) as folder:
                row = {"part": name, **_measure(part, corpus, Path(folder))}
                logs[name] = describe_logs(Path(folder))
            if part.way == "idle peer":
                _add_training_share(row, rows["alone"])
            rows[name] = row
            if row["outcome"] != "ok":
                note(logs[name])
            note(json.dumps(row))
            if out is not None:
                out.parent.mkdir(parents=True, exist_ok=True)
                stored = {**machine, "rows": [*rows.values()], "logs": logs}
                out.write_text(json.dumps(stored, indent=1) + "\n")
    return [*rows.values()]


def _describe_machine(needs_card: bool) -> dict[str, str]:
    import torch  # late, because every command of `bench` imports this module

    device = "cpu"
    if torch.cuda.is_available():
        device = torch.cuda.get_device_name()
    elif needs_card:
        raise ConfigError("torch finds no GPU", remedy="add --tiny for a dry run on the CPU")
    return {"commit": describe_commit(), "device": device, "torch": str(torch.__version__)}


def _make_corpus(file: Path, vocabulary: int, sources: int, patience: float) -> None:
    arguments = ["-m", f"{__name__}.corpus", file.name, str(vocabulary), str(sources)]
    command = Command(arguments, file.parent, "corpus", patience * CORPUS_LIMIT_S)
    if (outcome := _finish(command)) != "ok":
        raise RuntimeFault(f"the corpus cannot be made ({outcome}): {command.output[-400:]}")


def _finish(command: Command) -> str:
    """Wait for the end of a command, and return its outcome in words."""
    with command:
        try:
            code = command.wait()
        except TimeoutError as error:
            return str(error)
    return f"exit code {code}" if code else "ok"


def _measure(part: Part, corpus: Path, folder: Path) -> Row:
    run = Run(folder / "run")
    shutil.copy(HERE / "gpt.py", folder)
    begun_s = time.perf_counter()
    command = Command(_make_arguments(part, corpus, run), folder, "command", part.limit_s)
    row: Row = {"workers": part.workers, "outcome": _finish(command)}
    row["seconds"] = time.perf_counter() - begun_s
    figures = read_figures(run.log(0) or command.output)
    row |= {column: figures[name] for name, column in COLUMNS.items() if name in figures}
    with suppress(FileNotFoundError, KeyError):  # only a run of decent that has ended has these
        row |= count_exchanges(run.result(0))
        row["host memory"] = "host memory" in run.log(0)
    return {name: round(each, 4) if isinstance(each, float) else each for name, each in row.items()}


def _make_arguments(part: Part, corpus: Path, run: Run) -> list[str]:
    assert part.workers is not None
    options = [str(corpus), *part.size.as_arguments()]
    launch = run.launch_arguments(part.workers, *part.options)
    match part.way:
        case "alone":
            return ["gpt.py", *options]
        case "decent":
            return [*launch, "gpt.py", *options]
        case "idle peer":
            progress = corpus.with_name("progress")
            progress.write_bytes(b"")
            return [*launch, "gpt.py", *options, f"--idle-peer={progress}"]
        case "powersgd":
            return ["-m", f"{__name__}.powersgd", *options, f"--workers={part.workers}"]


def count_exchanges(result: dict[str, Any]) -> Row:
    """Return the counters of a worker's result.json for each step. Values count in whole models."""
    stats = result["stats"]
    steps = max(1, result["own_steps"])
    values = steps * result["parameters"]
    return {
        "own steps": result["own_steps"],
        "means/step": stats["means"] / steps,
        "completed/step": stats["completed"] / steps,
        "models sent/step": stats["values_sent"] / values,
        "models factored/step": stats["factored_values"] / values,
        "bits sent/value/step": 8 * stats["bytes_sent"] / values,
    }


def _add_training_share(row: Row, alone: Row) -> None:
    row.pop("held-out loss", None)  # the idle peer has spoiled it
    if "step ms" in row and "step ms" in alone:
        row["training share"] = round(alone["step ms"] / row["step ms"], 3)
