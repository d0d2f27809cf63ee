"""`python -m experiments bench`: measure decent on this machine.

Each measurement is a function in the module of its name in this package. The command's options are
the arguments of that function, in the same order.
"""

import importlib
import json
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from decent.cli.group import CommandGroup
from decent.cli.options import COUNT
from decent.system import require_linux
from experiments.stored_tables import as_table
from experiments.tools.bench.commands.parts import PARTS
from experiments.tools.bench.gpu.parts import PARTS as GPU_PARTS


@click.group(cls=CommandGroup, short_help="Measure how fast decent is on this machine.")
def bench() -> None:
    """Measure how fast decent is on this machine. Each command also measures what it is
    compared with."""


def measurement(name: str, text: str, *options: click.Option, progress: bool = False) -> None:
    """Add the benchmark `name` as a subcommand. With `progress`, it gets a callback that prints."""

    def measure(as_json: bool, **given: Any) -> None:
        require_linux("python -m experiments bench")
        module = importlib.import_module(f"experiments.tools.bench.{name}")
        function = getattr(module, f"bench_{name}")
        arguments = [given[str(option.name)] for option in options]
        if progress:
            arguments.append(partial(click.echo, err=True))
        figures = function(*arguments)
        if as_json:
            click.echo(json.dumps(figures, indent=2))
            return
        if isinstance(figures, list):
            click.echo(as_table(figures))
            return
        for key, value in _flatten_results(figures):
            shown = f"{value:.4g}" if isinstance(value, (int, float)) else value
            click.echo(f"{key:<58}{shown:>14}")

    as_json = click.Option(["--json", "as_json"], is_flag=True, help="Print the figures as JSON.")
    bench.add_command(click.Command(name, params=[*options, as_json], callback=measure, help=text))


def _flatten_results(figures: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten nested benchmark results into (name, value), with names like "gossip.step ms"."""
    for name, value in figures.items():
        if isinstance(value, Mapping):
            yield from _flatten_results(value, f"{path}{name}.")
        elif isinstance(value, list):
            for each in value:
                yield from _flatten_results(each, f"{path}{name}.{each['workers']}.")
        else:
            yield f"{path}{name}".replace("_", " "), value


def option(name: str, default: Any, text: str, *choices: str) -> click.Option:
    """Return an option with a default. A tuple as the default makes it repeatable, a bool makes it
    a pair such as --ledger/--no-ledger."""
    flags = [f"--{name}"]
    if name == "workers":
        flags = ["-n", "--workers"]
    elif isinstance(default, bool):
        flags = [f"--{name}/--no-{name}"]
    repeatable = isinstance(default, tuple)
    kind: Any = None
    if choices:
        kind = click.Choice(choices)
    elif type(default[0] if repeatable else default) is int:
        kind = COUNT
    if repeatable:
        text += "  Repeatable."
    return click.Option(
        flags, type=kind, multiple=repeatable, default=default, show_default=True, help=text
    )


params = partial(option, "params", text="Number of float32 parameters.")
rounds = partial(option, "rounds", text="Number of repetitions.")
workers = partial(option, "workers", text="Number of workers.")

measurement(
    "round",
    "Measure what one round costs a worker, next to adding two vectors: for each code of "
    "continuous means, and for gossip in one bit.",
    params(25_000_000),
    rounds(9),
    workers(2),
    option("device", "cpu", "Device of the model, such as cuda."),
)
measurement(
    "memory",
    "Compare the memory of a script under decent and alone. An unchanged script trains an MLP with "
    "`python` and with the workers of `decent launch`.",
    params(25_000_000),
    option("steps", 10, "Steps, each way."),
    workers(2),
    option("averaging", "all", "all: continuous means.", "all", "gossip"),
    option("saves", False, "The script saves its model at the end."),
)
measurement(
    "simulate",
    "Measure the time and memory of the simulators. network, ideal, dpsgd and a plain loop train "
    "digits on a ring.",
    workers((100, 1000)),
    option("threads", 1, "Threads that torch uses."),
    progress=True,
)
measurement(
    "commands",
    "Measure the processor time of whole commands, from the shell and from Python, next to plain "
    "programs that do only the core of their work.",
    option("part", tuple(PARTS), "What to measure.", *PARTS),
    option("size", (1, 10), "Size of the input, as a multiple of the usual one."),
    progress=True,
)
measurement(
    "gpu",
    "Train a GPT of 98 million parameters on a GPU: alone, with decent's workers, and under DDP "
    "with PowerSGD. The parts with an idle peer measure the share of the time that the card "
    "trains, and also run `alone`. `billion` makes a few steps of a larger model.",
    option("part", tuple(GPU_PARTS), "What to measure.", *GPU_PARTS),
    workers(4),
    option("patience", 1.0, "Factor for the time limit of each part."),
    option("tiny", False, "Use a tiny model, for a dry run that needs no GPU."),
    click.Option(
        ["-o", "--out"],
        type=click.Path(dir_okay=False, path_type=Path),
        help="Write the rows and the ends of the logs to this JSON file, after each part.",
    ),
    progress=True,
)
measurement(
    "merge",
    "Measure the merge over slow links. In virtual time, on a ring: the time until all workers "
    "have the result, and the bytes sent, each next to the theoretical minimum.",
    workers(16),
    option("mb", (4.0, 40.0), "Size of the model in MB."),
    option("mbps", (100.0,), "Bandwidth of each link in Mbit/s."),
    option("round-trip-ms", 80.0, "Round trip of each link in ms."),
    progress=True,
)
measurement(
    "soak",
    "Measure whether a long run at full rate leaks resources. Real workers exchange without a "
    "pause; memory, open files and journals of each process are compared after two minutes and at "
    "the end.",
    option("minutes", 30.0, "Minutes of training."),
    workers(2),
    params(2_000_000),
    option("codec", "exact", "Compression of exchanged models."),
    option("shared-memory", True, "Send models through shared memory."),
    option("rate", 4.0, "Models sent per step of 20 ms."),
    progress=True,
)
