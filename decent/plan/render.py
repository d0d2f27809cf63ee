"""Render the estimate of what a run needs, for the terminal."""

from collections.abc import Iterator
from typing import Any

from rich.console import Group, RenderableType
from rich.filesize import decimal
from rich.padding import Padding

from decent.observe.formatting import format_count, format_value, make_label_table, make_table
from decent.runtime.shared.waiting import format_duration
from decent.topology.capacity import IN_USE

MOST = 12
"""the most edges that are shown"""
GOOD_BITS = 1.0
LEAST_BITS = 0.1
"""bits per parameter and step: the middle and the slowest link of the experiment `worth`"""


def render_forecast(forecast: dict[str, Any]) -> RenderableType:
    """Render a run's estimated needs, its busiest edges, and advice if the links are too slow."""
    rows = make_label_table(dict(_summary_rows(forecast)))
    edges = sorted(forecast["edges"], key=lambda edge: edge["made"])
    if forecast["continuous"]:
        return Group(rows, "", _judge_link_speed(forecast["continuous"]["bits"]))
    if gossip := forecast["gossip"]:
        bits = gossip["sent_bits"] if gossip["limit"] == "links" else None
        return Group(rows, "", _judge_link_speed(bits))
    if not edges or forecast["means"]:
        return rows
    table = make_table(
        "edge", "round trip", "Mbit/s", "exchanges per step", "time of one", "possible"
    )
    for edge in edges[:MOST]:
        table.add_row(
            "–".join(edge["between"]) + (", relayed" if edge["relayed"] else ""),
            f"{1e3 * edge['round_trip_s']:.3g} ms",
            _format_speed(edge["mbps"]),
            f"{edge['rate']:.2g}",
            f"{edge['exchange_s']:.3g} s",
            f"{edge['made']:.0%}",
        )
    return Group(rows, Padding(table, (1, 0)), *_advise_on_rate(forecast, edges[0]))


def _judge_link_speed(bits: float | None) -> str:
    """Say whether links that carry `bits` per parameter and step are fast enough."""
    if bits is None or bits >= GOOD_BITS:
        return "The links are fast enough for this model."
    remedy = "Make steps longer by gradient accumulation, or train an adapter"
    if bits >= LEAST_BITS:
        return f"The links are slow for this model: further machines will help less. {remedy}."
    return (
        "On these links, more machines will hardly help, unless the model has wide matrices, as a "
        f"transformer has. Workers then send low-rank factors, which this forecast lacks. {remedy}."
    )


def _format_speed(mbps: float | None) -> str:
    """Return a bandwidth with three digits, or all of its digits if it has more."""
    return format_value(mbps, ".3g" if mbps is None or mbps < 1000 else ",.0f")


def _summary_rows(forecast: dict[str, Any]) -> Iterator[tuple[str, str]]:
    step = f"{forecast['step_s']:.3g} s"
    if forecast["step_s"] == forecast["measured_step_s"]:
        step += ", measured with one worker on this machine"
    yield "model", format_count(forecast["parameters"], "parameter")
    yield "one step", step
    whole = format_duration(forecast["run_s"])
    yield "whole run", f"{whole}, and {forecast['merge_s']:.3g} s for the merge"
    relayed = sum(edge["relayed"] for edge in forecast["edges"])
    if relayed:
        relay = format_count(relayed, "edge")
        if forecast["relay_mbps"]:
            relay += f" share {_format_speed(forecast['relay_mbps'])} Mbit/s"
        yield "relay", relay
    means = forecast["means"]
    if means is not None:
        every = f"after every {means['asked']:g} steps"
        if means["every"] > means["asked"]:
            every = f"every {means['every']:.0f} steps, because one takes {means['takes_s']:.2g} s"
        yield "mean over all workers", every
    continuous = forecast["continuous"]
    if continuous is not None:
        if continuous["bits"] is not None:
            yield "a worker's links carry", f"{continuous['bits']:.2g} bits per parameter and step"
        often = "each step" if continuous["steps"] == 1 else f"every {continuous['steps']} steps"
        share = continuous["share"]
        which = "all" if share == 1 else f"the largest {100 * share:.2g} %"
        yield "a worker sends", f"{which} of its changes, after {often}"
    if gossip := forecast["gossip"]:
        exchanges = f"{gossip['exchanges']:.2g} in a step, limited by its {gossip['limit']}"
        yield "exchanges of a worker", exchanges
    memory = f"{decimal(forecast['gossip_bytes'])} for exchanges"
    if forecast["training_bytes"] is not None:
        memory = f"{decimal(forecast['training_bytes'])} for training, {memory}"
    yield "memory of a worker", memory
    yield "sent by a worker", decimal(forecast["sent_bytes"])


def _advise_on_rate(forecast: dict[str, Any], busiest: dict[str, Any]) -> Iterator[str]:
    if busiest["made"] < 0.95 / (1 + IN_USE):
        most = forecast["step_s"] / busiest["exchange_s"]
        yield (
            f"The links are too slow: each worker should send {forecast['models_per_step']:.2g} "
            f"models per step, but edge {'–'.join(busiest['between'])} can make at most {most:.2g} "
            f"exchanges per step. Set topology.rate={forecast['recommended_rate']:.2g}"
        )
