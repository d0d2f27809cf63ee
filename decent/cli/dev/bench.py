"""`decent dev bench`: measure decent on this machine, next to an alternative in the same run.

Each measurement is a function in the module of its name in `decent.dev.bench`. The command's
options are the arguments of that function, in the same order.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import click

from decent.cli.group import CommandGroup
from decent.cli.options import COUNT
from decent.system import require_linux


@click.group(cls=CommandGroup, short_help="Measure how fast decent is on this machine.")
def bench() -> None:
    """Measure how fast decent is on this machine. Each command also measures an alternative, and
    prints medians and ratios."""


def measurement(name: str, text: str, *options: click.Option, progress: bool = False) -> None:
    """Add the benchmark `name` as a subcommand. With `progress`, it gets a callback that prints."""

    def measure(as_json: bool, **given: Any) -> None:
        require_linux("decent dev bench")
        module = "decent.experts.benchmark" if name == "experts" else f"decent.dev.bench.{name}"
        function = getattr(importlib.import_module(module), f"bench_{name}")
        arguments = [given[str(option.name)] for option in options]
        if progress:
            arguments.append(partial(click.echo, err=True))
        figures = function(*arguments)
        if as_json:
            click.echo(json.dumps(figures, indent=2))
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
    kind: Any = None
    if choices:
        kind = click.Choice(choices)
    elif type(default) is int:
        kind = COUNT
    repeatable = isinstance(default, tuple)
    if repeatable:
        text += "  Repeatable."
    return click.Option(
        flags, type=kind, multiple=repeatable, default=default, show_default=True, help=text
    )


params = partial(option, "params", text="Number of float32 parameters.")
rounds = partial(option, "rounds", text="Number of repetitions.")
workers = partial(option, "workers", text="Number of workers.")
batch_size = partial(option, "batch-size", text="Samples in a batch.")
threads = partial(option, "threads", 1, text="Threads that torch uses.")

measurement(
    "gossip",
    "Compare a training loop with gossip and without. Two real workers on this machine train a "
    "large MLP both ways, in turn. In the case `spare` the second worker only answers, which "
    "leaves a core free.",
    option("case", "packed", "packed: both workers train; spare: only one.", "packed", "spare"),
    params(25_000_000),
    batch_size(64),
    option("steps", 20, "Steps in a repetition, each way."),
    rounds(4),
    option("rate", 1.0, "Exchanges per step and worker."),
    option("device", "cpu", "Device to train on, such as cuda."),
    option("dtype", "float32", "Type of the parameters.", "float32", "bfloat16", "float16"),
    option("averaging", "pairs", "all: continuous means, which have no rate.", "pairs", "all"),
)
measurement(
    "round",
    "Measure what one round with one peer costs a processor, next to adding two vectors: for each "
    "code of continuous means, and for gossip in one bit.",
    params(25_000_000),
    rounds(9),
)
measurement(
    "start",
    "Measure the start of a run. The time until all workers of this machine have done their first "
    "step, next to the time that `import torch` takes.",
    workers(8),
    rounds(5),
)
measurement(
    "overhead",
    "Compare a script under decent and alone. An unchanged script trains an MLP with `python` and "
    "with one worker of `decent launch`, in turn, with no variable for threads set.",
    params(25_000_000),
    batch_size(256),
    option("steps", 20, "Steps in a repetition, each way."),
    rounds(5),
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
    "Compare the ideal simulation with simpler programs. DADAO is compared with a loop over single "
    "events, and a thousand models with plain training.",
    rounds(5),
    workers(1024),
    threads(),
    click.Option(
        ["--most"], type=COUNT, help="Also measure how time grows, from 64 workers to this number."
    ),
    click.Option(
        ["--simulators"],
        type=COUNT,
        multiple=True,
        help="Instead, measure time and memory of network, ideal, dpsgd and a plain loop on a ring "
        "of this many workers.  Repeatable.",
    ),
    progress=True,
)
measurement(
    "exchange",
    "Compare an exchange with torch.distributed. Two processes exchange a vector: decent through "
    "shared memory and over TCP, gloo by all-reduce and by send and receive.",
    params(25_000_000),
    rounds(7),
    option("dynamics", "gossip", "Gossip method.", "gossip", "a2cid2"),
    click.Option(["--chunk-kib"], type=COUNT, help="Size of a chunk in KiB.  [as in a run]"),
    option("codec", ("exact", "bf16"), "Compression over TCP."),
    option("ledger", True, "Write a ledger, as runs do."),
    option("peer", ("gloo",), "Library to compare with.", "gloo", "hivemind"),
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
    "relay",
    "Measure the relay. A sender and a receiver on this machine are connected directly, through a "
    "relay, and through a program that copies in a loop.",
    option("mb", 1000, "Data to send each time, in MB."),
    rounds(5),
)
measurement(
    "files",
    "Compare `decent merge` with a simple program. That one reads all models into memory, and "
    "writes the result.",
    option("models", 8, "Number of models."),
    option("mb", 500, "Size of each model in MB."),
    option("method", "mean", "Merge method, as in `decent merge`."),
    rounds(3),
    progress=True,
)
measurement(
    "experts",
    "Compare diffusion experts with one dense model. One of eight experts is compared with one "
    "forward pass of a model of the same size, and all eight with eight forward passes.",
    option("network", "dit", "Network of the experts.", "mlp", "dit"),
    option("width", 96, "Width of the network."),
    batch_size(256),
    rounds(7),
    threads(),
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
