"""Options that several commands share. Each is declared once, and means the same everywhere.

Options that set a key of a configuration are made from the declaration of the key: see
`option_for_setting`.
"""

import json
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any

import click

from decent.cli import declarations
from decent.errors import ConfigError
from decent.inputs import deadline, trust

Target = str | tuple[str, str] | None
"""the name or the file of a configuration, or a name and a file that changes it"""
FILE = click.Path(path_type=Path)
COUNT = click.IntRange(min=1)
POSITIVE = click.FloatRange(min=0, min_open=True)
TYPES = {"Whole": click.IntRange(min=0), "Count": COUNT, "bool": bool}
"""the type of a setting → the type of its option; others are text, and checked later"""


def flag_name(key: str) -> str:
    """Return the name of the option that sets `key`: "restarts" for runtime.restarts."""
    return key.removesuffix(".name").rpartition(".")[2]


def option_for_setting[Command: Callable[..., Any]](
    key: str, *names: str, settings: str = "Config", **changes: Any
) -> Callable[[Command], Command]:
    """Return a click option for the setting `key`, with that setting's type and description.

    In brackets, the help shows the key, whose value counts if the option is not given. `names` are
    by default --NAME, `settings` is "Config" or "Settings" (of experts), and `changes` are further
    arguments of `click.option`.
    """
    setting = declarations.all_settings(settings)[key]
    kind = TYPES.get(setting.type.removesuffix(" | None"), str)
    help = f"{setting.description}  [{key}"
    if setting.default is not None and kind is not bool:
        help += f" = {json.dumps(setting.default)}"
    flag = "--" + flag_name(key).replace("_", "-")
    arguments: dict[str, Any] = {"type": kind, "help": help + "]"}
    if kind is bool:
        arguments["is_flag"] = True
    return click.option(*(names or [flag]), **arguments | changes)


def _read_bandwidth(_: click.Context, option: click.Parameter, text: str | None) -> float | None:
    """Parse a bandwidth option into bits per second; None if the option is not given."""
    from decent.inputs.numbers import parse_rate

    return None if text is None else 8 * parse_rate(option.opts[0], text)


def _worker_numbers(
    ctx: click.Context, parameter: click.Parameter, text: str | None
) -> tuple[int, ...]:
    """Parse worker numbers written as `3`, `0-3` or `0,2`."""
    if text is None:
        return ()
    numbers: set[int] = set()
    for part in text.split(","):
        match = re.fullmatch(r"(\d{1,7})(?:-(\d{1,7}))?", part)
        first = int(match[1]) if match else 0
        last = int(match[2] or first) if match else -1
        if last < first:
            message = f"--place {text} is not a list of worker numbers"
            raise ConfigError(message, remedy="write 3, 0-3 or 0,2")
        numbers.update(range(first, last + 1))
    return tuple(sorted(numbers))


workers = option_for_setting("workers", "-n", "--workers", type=int, metavar="N")
seed = option_for_setting("seed", metavar="N", type=TYPES["Whole"])
averaging = option_for_setting(
    "averaging", type=click.Choice(["all", "gossip", "local-sgd", "diloco", "once", "pairs"])
)
steps = option_for_setting("expert.steps", settings="Settings", metavar="N")
batch_size = click.option(
    "--batch-size",
    type=COUNT,
    metavar="N",
    help="Number of samples in each batch.  [a multiple of expert.batch_size]",
)
device = click.option(
    "--device",
    default="cpu",
    show_default=True,
    metavar="D",
    help="Device to compute on, such as cuda or cuda:1.",
)
any_device = click.option(
    "--device", metavar="D", help="Device to compute on, such as cuda:1.  [a GPU if there is one]"
)
devices = click.option(
    "--device",
    default="cpu",
    show_default=True,
    metavar="D[,D…]",
    help="Devices to train on. Experts are distributed over several, such as cuda:0,cuda:1.",
)
compare = click.option(
    "--compare",
    is_flag=True,
    help="Afterwards train alone, and compare. A task also runs without communication, and with "
    "all-reduce.",
)
as_json = click.option("--json", "as_json", is_flag=True, help="Print only the result, as JSON.")
folder = click.option(
    "-o",
    "--out",
    type=FILE,
    metavar="DIR",
    help="Folder for the results. It must be new or empty.  [runs/NAME-TIME]",
)


def settings_such_as(examples: str) -> Callable[[Any], Any]:
    """Return the option --set, with these `examples` in its help."""
    text = f"Set a configuration key, such as {examples}. Repeatable."
    return click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help=text)


settings = settings_such_as("steps=500 or task.alpha=0.3")
links = click.option(
    "--link",
    multiple=True,
    metavar="KEY=VALUE",
    help="Link properties that the topology does not give: latency (one way), bandwidth, jitter, "
    "loss. Repeatable.  [latency=10ms]",
)
relay = click.option(
    "--relay",
    "relay_bps",
    metavar="RATE",
    callback=_read_bandwidth,
    help="Bandwidth of a relay, such as 200Mbit, for workers that cannot reach each other. They "
    "share it, and --link describes the link from each of them to the relay.",
)
interface = click.option(
    "--interface",
    metavar="ADDRESS | NAME",
    help="Network interface on which the other machines reach this one.  [found automatically]",
)
machine_name = option_for_setting("runtime.machine", "--name", "machine", metavar="NAME")
port_mapping = click.option(
    "--port-mapping/--no-port-mapping",
    "maps_port",
    help="Ask your router to forward a port, for machines in other networks.  [no]",
)
trusted_code = click.option(
    "--trust",
    multiple=True,
    metavar="NAME",
    expose_value=False,
    callback=lambda ctx, parameter, names: trust.add_trusted(*names),
    help="Allow this custom code, which the configuration names, to run. Repeatable.",
)
"""For commands that read a folder, because it may come from somebody else."""


def output_file_option[Command: Callable[..., Any]](
    help: str, required: bool = False
) -> Callable[[Command], Command]:
    """Return the option -o of a command that writes one file."""
    return click.option("-o", "--out", type=FILE, required=required, metavar="FILE", help=help)


def place_option[Command: Callable[..., Any]](**changes: Any) -> Callable[[Command], Command]:
    """Return the option --place of a command that runs on one of several machines."""
    arguments: dict[str, Any] = {
        "metavar": "K[-L]",
        "help": "Numbers of the workers on this machine, such as 3, 0-3 or 0,2.",
    }
    return click.option("--place", callback=_worker_numbers, **arguments | changes)


def print_result(result: Any, as_json: bool, soft_wrap: bool = False) -> None:
    """Print the result of a command: as JSON, or the way rich renders it."""
    from decent.observe.console import make_console

    if as_json:
        click.echo(json.dumps(result, indent=2, allow_nan=False))
    else:
        make_console(soft_wrap=soft_wrap).print(result)


def busy_on_stderr(text: str) -> AbstractContextManager[object]:
    """Return a context that shows `text` during work without measurable progress."""
    from decent.observe.console import make_console
    from decent.observe.live import show_busy

    return show_busy(make_console(stderr=True), text)


def progress_on_stderr() -> AbstractContextManager[Callable[..., None]]:
    """Return a context with a function that shows the progress of a command."""
    from decent.observe.console import make_console
    from decent.observe.live import progress_line

    return progress_line(make_console(stderr=True))


def option_group[Command: Callable[..., Any]](*options: Any) -> Callable[[Command], Command]:
    """Return a decorator that adds these options to a command, in this order."""

    def add(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return add


@dataclass(frozen=True)
class RunOptions:
    """The options of a run, as given on the command line."""

    out: Path | None = None
    settings: tuple[str, ...] = ()
    compare: bool = False
    as_json: bool = False
    tee: bool = False
    workers: int | None = None
    seed: int | None = None
    batch_size: int | None = None
    bandwidth: str | None = None
    averaging: str | None = None
    codec: str | None = None
    method: str | None = None
    private: bool = False
    insecure: bool = False
    record: bool = False
    restarts: int | None = None
    checkpoint_every: int | None = None
    min_workers: int | None = None
    gpus_per_worker: int | None = None
    metrics_port: str | None = None
    announce: str | None = None
    machine: str | None = None
    duration: str | None = None
    until: str | None = None
    churn: str | None = None
    joins: bool = False
    """whether this machine joins another's run, so that its worker is not known yet"""
    simulates: bool = False

    def overrides(self) -> list[str]:
        """Return KEY=VALUE for each key that the options set. The last one counts, so an option
        such as --seed overrides `--set seed=…`."""
        overrides = list(self.settings)
        for key in KEYS:
            value = getattr(self, flag_name(key))
            if value is not None and value is not False:
                overrides.append(f"{key}={json.dumps(value)}")
        if self.private:
            overrides.append('work.data="private"')
        if self.deadline is not None:
            overrides.append(f'work.until="{self.deadline.isoformat(timespec="seconds")}"')
        return overrides

    @cached_property
    def deadline(self) -> datetime | None:
        """The time at which training has to end: the earlier of --for and --until, or None."""
        now = datetime.now()
        ends = []
        if self.duration is not None:
            ends.append(deadline.deadline_after(self.duration, now))
        if self.until is not None:
            ends.append(deadline.deadline_at(self.until, now))
        return min(ends, default=None)


KEYS = (
    "workers",
    "seed",
    "batch_size",
    "averaging",
    "exchange.bandwidth",
    "exchange.codec",
    "method.name",
    "runtime.announce",
    "runtime.machine",
    "runtime.insecure",
    "runtime.record",
    "runtime.checkpoint_every",
    "runtime.restarts",
    "runtime.min_workers",
    "runtime.gpus_per_worker",
    "simulation.churn",
)
"""the keys that have an option of their own, which is a field of `RunOptions`"""

run = option_group(
    workers,
    folder,
    settings,
    averaging,
    option_for_setting("method.name", metavar="NAME"),
    seed,
    option_for_setting("batch_size", metavar="N"),
    option_for_setting("exchange.bandwidth", metavar="RATE"),
    compare,
    as_json,
    trusted_code,
)
"""The options that `launch` and `simulate` share."""
MODULE = "-m", "--module"
program = option_group(
    click.argument(
        "targets", nargs=-1, metavar="[NAME] [CONFIG.toml] [SCRIPT.py|COMMAND [ARGS]...]"
    ),
    click.option(
        *MODULE,
        "module",
        metavar="MODULE",
        help="Run a Python module as the script. Words after it are its arguments.",
    ),
)
private = click.option(
    "--private",
    is_flag=True,
    help="Each worker is a site with data of its own, which stay there. All get one model.  "
    '[work.data = "private"]',
)
processes = option_group(
    program,
    private,
    run,
    click.option(
        "-t", "--tee", is_flag=True, help="Show the output of all workers, not only of the first."
    ),
    click.option(
        "--for",
        "duration",
        metavar="TIME",
        help="Train for at most this time, such as 8h or 1h30m. Steps are skipped as necessary, so "
        "that the learning rate still decays to its end.",
    ),
    click.option(
        "--until",
        metavar="TIME",
        help='Like --for, with an end time: 07:00 or "2027-01-31 07:00".  [work.until]',
    ),
    option_for_setting("runtime.insecure"),
    option_for_setting("runtime.record"),
    option_for_setting("runtime.checkpoint_every", metavar="N"),
    option_for_setting("runtime.restarts", metavar="N"),
    option_for_setting("runtime.min_workers", metavar="N"),
    option_for_setting("runtime.gpus_per_worker", metavar="N"),
    click.option(
        "--metrics-port",
        metavar="[HOST:]PORT",
        help="Serve Prometheus metrics for this machine's workers.  [HOST: 127.0.0.1]",
    ),
)
"""The options of all commands that start real processes."""
resume = click.option(
    "--resume", type=FILE, metavar="DIR", help="Resume the run in DIR from its checkpoints."
)
