"""`decent topology`: show a topology, find better rates for it, or measure one between machines."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from decent.cli import options
from decent.cli.group import CommandGroup
from decent.cli.options import POSITIVE
from decent.files.outputs import check_file

if TYPE_CHECKING:
    from decent.topology import Topology


@click.group(cls=CommandGroup, short_help="Show, optimise or measure a topology.")
def topology() -> None:
    """Show, optimise or measure a topology: which workers exchange models, and how often."""


@topology.command(short_help="Show a topology.")
@click.argument("which", metavar="NAME | FILE")
@options.workers
@click.option(
    "--rate",
    type=float,
    metavar="R",
    help="Models that a worker sends per step.  [the topology's own rates]",
)
@click.option(
    "--parameters",
    type=POSITIVE,
    metavar="N",
    help="Number of parameters of a model, to estimate how long exchanges take.",
)
@click.option(
    "--step",
    type=POSITIVE,
    default=1.0,
    metavar="S",
    help="Seconds of one training step.  [1]",
)
@options.links
@options.relay
@options.as_json
def show(
    which: str,
    workers: int | None,
    rate: float | None,
    parameters: float | None,
    step: float,
    link: tuple[str, ...],
    relay_bps: float | None,
    as_json: bool,
) -> None:
    """Show a topology: a family of graphs such as ring, an included topology, or a file.

    A file may be TOML, GraphML, GML, node-link JSON, an edge list or an adjacency matrix.

    With --parameters, also show how long an exchange of such a model takes, and which rate its
    links allow.

    \b
      decent topology show ring -n 12
      decent topology show wan8 --rate 0.04
      decent topology show ring -n 4 --link bandwidth=50Mbit --parameters 30e6 --step 2
    """
    from decent.observe.topology import as_dict, is_chi_2_slow, render_topology
    from decent.topology.graph import LARGEST_SPECTRUM
    from decent.topology.links import DEFAULT_LINK, update_link, with_links
    from decent.topology.spectrum import LARGEST_DENSE

    found = find_topology(which, workers, rate)
    if link or relay_bps or parameters:
        found = with_links(found, update_link(DEFAULT_LINK, link), relay_bps)
    waiting: AbstractContextManager[object] = nullcontext()
    if LARGEST_DENSE < found.n <= LARGEST_SPECTRUM:
        figures = "χ₁" if is_chi_2_slow(found) and not as_json else "χ₁ and χ₂"
        message = f"computing {figures} for {found.n} workers"
        waiting = options.busy_on_stderr(message)
    with waiting:
        describe = as_dict if as_json else render_topology
        options.print_result(describe(found, parameters, step), as_json)


@topology.command(short_help="Find the rates that mix fastest.")
@click.argument("which", metavar="NAME | FILE")
@options.workers
@click.option(
    "--total",
    type=float,
    metavar="RATE",
    help="Exchanges per step, on all edges together.  [as in the topology]",
)
@click.option("--keep-edges", is_flag=True, help="Use every edge, also those that help little.")
@options.output_file_option("File for the topology (.toml, .graphml or .json). It must not exist.")
@options.as_json
def optimize(
    which: str,
    workers: int | None,
    total: float | None,
    keep_edges: bool,
    out: Path | None,
    as_json: bool,
) -> None:
    """Find the exchange rate of each edge that mixes the models fastest, for the same total number
    of exchanges, and the edges that are not worth using.

    \b
      decent topology optimize barbell -n 10
      decent topology optimize wan8 -o wan8-fast.toml
    """
    from decent.observe.topology import comparison_as_dict, render_comparison
    from decent.topology import optimize, save
    from decent.topology.files import check_suffix

    if out is not None:  # before the work, which may take minutes
        check_suffix(out)
        check_file(out)
    progress = partial(click.echo, err=True)
    found = find_topology(which, workers, None)
    best = optimize(found, total, prune=not keep_edges, progress=progress)
    if out is not None:
        save(best.optimised, out)
    options.print_result(comparison_as_dict(best) if as_json else render_comparison(best), as_json)


@topology.command(short_help="Measure the links between machines.")
@click.argument("hosts", metavar="HOST[,HOST...]")
@click.option(
    "--seconds",
    type=POSITIVE,
    default=8.0,
    metavar="S",
    help="Duration of the measurement for each pair of machines.  [8]",
)
@options.output_file_option("File for the topology (.toml, .graphml or .json). It must not exist.")
@options.as_json
def measure(hosts: str, seconds: float, out: Path | None, as_json: bool) -> None:
    """Measure the round trips and bandwidths between machines, by a worker on each, started over
    ssh. The result is a topology for `decent launch`, `plan` and `simulate`.

    \b
      decent topology measure berlin,me@10.0.0.7,oslo -o wan.toml
    """
    from decent.inputs.host_list import parse_hosts
    from decent.observe.topology import as_dict, render_topology
    from decent.plan.links import measure
    from decent.topology import save
    from decent.topology.files import check_suffix

    machines = parse_hosts(hosts)
    if out is not None:  # before the work, which may take minutes
        check_suffix(out)
        check_file(out)
    found = measure(machines, seconds, partial(click.echo, err=True))
    if out is not None:
        save(found, out)
    options.print_result(as_dict(found) if as_json else render_topology(found), as_json)


def find_topology(which: str, workers: int | None, rate: float | None) -> Topology:
    """Build the topology with the name or file `which`, for these `workers` and exchange `rate`."""
    from decent.config import from_dict

    table = {"name": which, "rate": "own" if rate is None else rate}
    return from_dict({"topology": table, "workers": workers}).make_topology()
