"""Estimate how often gossip in one bit exchanges: as links, processors and the steps allow."""

import math
from typing import Any

import numpy as np

from decent.topology import Topology
from decent.topology.capacity import VALUE_BITS, merge_s
from decent.worker import Limits
from decent.worker.codes import dense
from decent.worker.costs import WorkCosts
from decent.worker.gossip.edge import PIECES

MERGE_BITS = 4
"""about what the final merge sends for each value, as a difference to an edge's copy"""
MANY = 1e6
"""exchanges over which latency does not count"""


def forecast_gossip(
    topology: Topology, parameters: int, step_s: float, pace: float, uplink_bps: float | None
) -> dict[str, Any]:
    """Return a worker's `exchanges` per step, its `sent_bits` per parameter, and their `limit`.

    The schedule has `pace` times the contacts of the topology's rates.
    """
    bits = 8 * dense.payload_bytes(parameters, 1) if parameters >= Limits.dense_from else parameters
    links = topology.links or ()
    # The other end answers a piece when it has arrived.
    in_turn = bits * (1 + 1 / max(1, min(PIECES, parameters // Limits.gossip_piece)))
    times_s = [in_turn / (link.bandwidth_bps or math.inf) + 2 * link.latency_s for link in links]
    # A contact waits for its edge, and an end begins at most one round in each of its steps.
    wanted = 2 * (1 - np.exp(-pace * np.array(topology.rates) / 2))
    rates = np.minimum(np.minimum(wanted, 1.0), step_s / np.maximum(times_s, 1e-9))
    loads = dict(zip(topology.edges, rates.tolist(), strict=True))
    sending_s = merge_s(topology, MANY * bits / VALUE_BITS, loads, uplink_bps) / MANY
    exchanges = 2 * float(rates.sum()) / topology.n
    working_s = exchanges * parameters * (WorkCosts().send_s + WorkCosts().receive_s)
    limit = "links" if (rates < np.minimum(wanted, 1.0)).any() else "schedule"
    if max(sending_s, working_s) > step_s:
        exchanges *= step_s / max(sending_s, working_s)
        limit = "links" if sending_s > working_s else "processor"
    return {"exchanges": exchanges, "sent_bits": exchanges * bits / parameters, "limit": limit}
