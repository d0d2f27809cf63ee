"""`decent template`: write the file that starts a run on a cluster."""

import json
import re
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from decent.cli import options
from decent.cli.launch import (
    SCRIPT_ARGUMENTS,
    ScriptCommand,
    arguments_for_workers,
    config_and_script,
)
from decent.cli.options import RunOptions
from decent.files.outputs import new_name
from decent.inputs.finder import included_folder

PLAIN = re.compile(r"[\w@%+=:,./$-]+")
"""words that need no quotes in a systemd unit"""


@click.command(cls=ScriptCommand, short_help="Write a job file for Slurm, Kubernetes and others.")
@click.argument("cluster", metavar="CLUSTER")
@options.processes
@click.pass_context
def template(
    ctx: click.Context, /, cluster: str, targets: tuple[str, ...], module: str | None, **given: Any
) -> None:
    """Print a file that starts this run on a CLUSTER, which is one of compose, kubernetes,
    skypilot, slurm and systemd.

    The comments at its top say how to use it. Replace the words in capital letters. It asks for
    GPUs, unless the run is a task on the CPU. Started again, it continues the same run.

    \b
      decent template slurm -n 8 train.py --epochs 3 > job.sh
      decent template kubernetes -n 8 train.py > job.yaml
    """
    from decent.cli import run
    from decent.launcher.capacity import gpus_of_worker

    files = {path.stem: path for path in included_folder("launch").glob("clusters/*")}
    if cluster not in files:
        known = ", ".join(sorted(files))
        raise click.UsageError(f"{cluster!r} is not a known cluster; choose from {known}")
    target, script = config_and_script(targets, module, ctx.meta[SCRIPT_ARGUMENTS])
    plan = run.make_plan(target, RunOptions(**given), script, scripts=True)
    workers = plan.topology.n
    words = arguments_for_workers(ctx)
    words.remove(cluster)
    # Clusters start a failed job again. With a majority of the workers it succeeds.
    arguments = ["--min-workers", str(workers // 2 + 1), *words]
    quote = COMMANDS.get(cluster, shlex.join)
    gpus = gpus_of_worker(plan.config)
    root = included_folder("launch").parent
    checkout = str(root) if (root / "pyproject.toml").is_file() else "/YOUR-CLONE-OF-DECENT"
    values = {
        "workers": workers,
        "processors": plan.config.runtime.fixed_threads + 1,
        "gpus": gpus,
        "name": re.sub(r"[^\w.-]", "_", new_name(plan.name).name, flags=re.ASCII),
        "folder": str(Path.cwd()).replace("%", "%%"),  # only systemd's unit has it
        "python": quote([sys.executable]),
        "source": json.dumps(checkout, ensure_ascii=False),
        "words": shlex.join(words),
        "arguments": quote(arguments),
    }
    for line in files[cluster].read_text("utf-8").splitlines():
        if "{{gpus}}" in line and not gpus:
            continue
        copies = workers if "{{worker}}" in line else 1
        for worker in range(copies):
            own = ",".join(map(str, range(worker * gpus, (worker + 1) * gpus)))
            click.echo(_fill_placeholders(line, {**values, "worker": worker, "own_gpus": own}))


def _fill_placeholders(line: str, values: Mapping[str, object]) -> str:
    """Return the line with the value of each {{name}} in it.

    If a value has several lines, the others are indented like the first, as YAML requires.
    """
    indentation = line[: len(line) - len(line.lstrip())]
    text = re.sub(r"{{(\w+)}}", lambda match: str(values[match[1]]), line)
    return text.replace("\n", f"\n{indentation}")


def _quote_for_systemd(words: Sequence[str]) -> str:
    """Return a command line, quoted and escaped for a systemd unit file.

    There % begins a specifier, $ a variable, and a backslash an escape sequence, also in quotes.
    https://www.freedesktop.org/software/systemd/man/latest/systemd.service.html#Command%20lines
    """
    found = []
    for word in words:
        escaped = word.replace("%", "%%").replace("$", "$$")
        if not PLAIN.fullmatch(word):
            escaped = json.dumps(escaped, ensure_ascii=False)
        found.append(escaped)
    return " ".join(found)


def _quote_for_compose(words: Sequence[str]) -> str:
    """Return words as the items of a YAML list, with `$` escaped for Docker Compose."""
    return json.dumps(words, ensure_ascii=False)[1:-1].replace("$", "$$")


def _quote_for_kubernetes(words: Sequence[str]) -> str:
    """Return a shell command, with `$` escaped so that Kubernetes does not expand $(VARIABLE)."""
    return shlex.join(words).replace("$", "$$")


COMMANDS: Mapping[str, Callable[[Sequence[str]], str]] = {
    "compose": _quote_for_compose,
    "kubernetes": _quote_for_kubernetes,
    "systemd": _quote_for_systemd,
}
"""how a command is written in a cluster's file; in all others, as for a shell"""
