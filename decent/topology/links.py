"""Complete the links of a topology, and read links from text such as ``latency=120ms``."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from decent.errors import ConfigError, TopologyError, did_you_mean
from decent.inputs import numbers
from decent.topology import Link, Topology

DEFAULT_LINK = Link(0.01)
"""has the properties that a topology does not give, as in `decent simulate`"""
OPTIONAL = "bandwidth_bps", "jitter", "loss"
"""the properties that a topology may leave out if it gives latencies"""


def with_links(
    topology: Topology, default: Link = DEFAULT_LINK, relay_bps: float | None = None
) -> Topology:
    """Return the topology with missing link properties filled in from `default`.

    `relay_bps` is the bandwidth of the relay, if not that in the topology. If there is one, and the
    topology has no links, all edges are relayed, and `default` leads from a worker to the relay.
    Raises ConfigError if the links do not use the relay.
    """
    relay_bps = relay_bps or topology.relay_bps
    if relay_bps:
        default = replace(default, latency_s=2 * default.latency_s, relayed=True)
    given = topology.links or [default] * len(topology.edges)
    if relay_bps and given and not any(link.relayed for link in given):
        raise ConfigError(
            "there is a relay, but no edge of the topology is relayed",
            remedy="add relayed = true in its file to the edges that use the relay",
        )
    links = tuple(with_defaults(link, default) for link in given)
    return replace(topology, links=links, relay_bps=relay_bps)


def with_defaults(link: Link, default: Link) -> Link:
    """Return the link with those properties of `default` that it does not have itself."""
    optional = {name: getattr(link, name) or getattr(default, name) for name in OPTIONAL}
    return replace(link, **optional)


# links as text

KEYS: dict[str, tuple[str, str, Callable[[str], float]]] = {
    "latency": ("latency_s", "120ms", lambda text: float(text.removesuffix("ms")) / 1000),
    "bandwidth": (
        "bandwidth_bps",
        "50Mbit",
        lambda text: 8 * numbers.parse_rate("bandwidth", text),
    ),
    "jitter": ("jitter", "0.1", float),
    "loss": ("loss", "0.01", float),
}
"""a key → the field of a link, an example of its value, and the function that reads the value"""


def update_link(link: Link, settings: Iterable[str]) -> Link:
    """Return `link` with changes such as "latency=120ms". Raises ConfigError for invalid ones."""
    for setting in settings:
        key, _, value = setting.partition("=")
        if key not in KEYS:
            examples = ", ".join(f"{key}={example}" for key, (_, example, _) in KEYS.items())
            remedy = did_you_mean(key, KEYS, f"write for example {examples}")
            raise ConfigError(f"a link has no property {key!r}", remedy=remedy)
        field, example, read = KEYS[key]
        try:
            change: dict[str, Any] = {field: read(value)}
            link = replace(link, **change)
        except ValueError, TopologyError:
            message = f"{setting!r} is not a valid property of a link"
            raise ConfigError(message, remedy=f"write a value such as {key}={example}") from None
    return link
