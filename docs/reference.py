"""Make the tables of keys, metrics and methods from their declarations in the code."""

import ast
import inspect
import textwrap
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

from decent import config
from decent.config.averaging import DEFAULTS
from decent.files import records
from decent.observe.metrics import METRICS


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "".join(f"| {' | '.join(' '.join(c.split()) for c in line)} |\n" for line in lines)


def descriptions(definition: Any) -> dict[str, str]:
    """Return the names that a class assigns, each with the string below it."""
    body = ast.parse(textwrap.dedent(inspect.getsource(definition))).body[0].body
    found = {}
    for statement, below in pairwise([*body, ast.Pass()]):
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            target = statement.targets[0] if isinstance(statement, ast.Assign) else statement.target
            text = below.value.value if isinstance(below, ast.Expr) else ""
            found[ast.unparse(target)] = text
    return found


def table_of_keys(record: str) -> str:
    """Return a record's keys. Those without a description share the last row."""
    found = descriptions(getattr(records, record))
    rows = [[f"`{key}`", text] for key, text in found.items() if text]
    if others := [f"`{key}`" for key, text in found.items() if not text]:
        assert record == "WorkerResult", f"{record} does not describe {others}"
        rows.append([", ".join(others), "as in the summary"])
    return markdown(["key", "meaning"], rows)


def table_of_metrics() -> str:
    return markdown(["metric", "meaning"], ([f"`{each.name}`", each.help] for each in METRICS))


def table_of_defaults() -> str:
    """Return the parts that each value of `averaging` chooses."""

    def with_options(choice: config.NamedChoice) -> str:
        options = (f"`{key} = {value}`" for key, value in choice.options.items())
        return ", ".join([f"`{choice.name}`", *options])

    def row(name: str) -> list[str]:
        runs = [config.load(None, [f"averaging={name}", f"workers={n}"]) for n in (16, 64, 256)]
        graphs = [f"`{runs[0].topology.name}`"] + [
            f"`{large.topology.name}` above {small.workers} workers"
            for small, large in pairwise(runs)
            if small.topology.name != large.topology.name
        ]
        parts = map(with_options, (runs[0].schedule, runs[0].dynamics))
        return [f"`{name}`", "; ".join(graphs), *parts, f"`{runs[0].exchange.codec}`"]

    return markdown(["averaging", "topology", "schedule", "dynamics", "codec"], map(row, DEFAULTS))
