"""Estimate what a run will need: memory, time and traffic, and what its links allow.

The time of a local step and the memory are measured on this machine, with a few steps of worker 0.
An exchange is possible if its edge is free when it is due (see `topology.capacity`). A mean over
all workers begins when it is due, or as soon as the one before it is done.
"""

import math
import statistics
import time
from collections import defaultdict
from typing import Any, NamedTuple

import msgspec
import numpy as np

from decent.config import Config
from decent.dynamics import system_on
from decent.inputs import numbers
from decent.learning.trainer import Trainer
from decent.model.vector import Layout
from decent.plan.gossip import MERGE_BITS, forecast_gossip
from decent.schedule import Continuous, Everyone
from decent.schedule.preview import preview
from decent.system.resources import peak_mb
from decent.topology import Link, Topology, recommended_rate
from decent.topology.capacity import VALUE_BITS, exchange_times, merge_s
from decent.topology.edges import Edge
from decent.worker import Limits, spanning_trees
from decent.worker.codes import codecs, dense, sparse
from decent.worker.codes.codecs import Codec
from decent.worker.continuous import budget, sender
from decent.worker.means.intervals import FRAGMENTS

MEASURING_S = 2.0
"""how long steps are measured"""
MAX_STEPS = 50
"""how many steps are measured at most"""
SAMPLE = 1 << 16
"""values that are encoded to find the size of a message"""
TRIPS = 2 * FRAGMENTS
"""messages that follow each other in a mean: four for each part, and two parts at a time"""


class StepMeasurements(NamedTuple):
    """Measurements from a few steps of one worker."""

    parameters: int
    dtype: str
    step_s: float
    training_bytes: int | None = None
    """memory for training; None if it is not known"""


def forecast(
    config: Config,
    topology: Topology,
    step_s: float | None = None,
    measured: StepMeasurements | None = None,
) -> dict[str, Any]:
    """Estimate a run's needs: sizes in bytes, times in seconds, and rates per local step.

    `topology` must have links. `step_s` is the time of a local step, if the run will be on machines
    of another speed. For a script, give what was `measured`.
    """
    measured = measured or _measure_steps(config, topology)
    step_s = step_s or measured.step_s
    state = (len(system_on(config.make_dynamics(), topology).slots) + 1) * measured.parameters
    codec = codecs.get(**msgspec.structs.asdict(config.exchange))
    message_bytes = measured.parameters * _encoded_bytes_per_value(codec, measured.dtype)
    planned = preview(config.make_schedule(), topology, config.steps, config.seed)
    models_per_step = float(planned.sum()) / config.steps
    pace = 0.0  # planned exchanges relative to the rates of the topology
    if topology.n > 1:
        pace = planned.sum() / config.steps / topology.models_per_worker()
    values = 8 * message_bytes / VALUE_BITS  # a message of this size in single precision
    uplink_bps = None
    if config.exchange.bandwidth is not None:
        uplink_bps = 8 * numbers.parse_rate("exchange.bandwidth", config.exchange.bandwidth)
    rates = [pace * rate for rate in topology.rates]
    times_s = exchange_times(topology, values, [rate / step_s for rate in rates], uplink_bps)
    edges = [
        _forecast_edge(rate, link, seconds, step_s)
        for rate, link, seconds in zip(rates, topology.links or (), times_s, strict=True)
    ]
    trees = spanning_trees(topology)
    loads: dict[Edge, float] = defaultdict(float)
    for tree in trees:
        for i, j in tree.items():
            if j is not None:
                loads[min(i, j), max(i, j)] += 1 / len(trees)
    itemsize = np.dtype(measured.dtype).itemsize
    merged_values = 8 * measured.parameters * itemsize / VALUE_BITS
    total_rate = sum(edge["rate"] for edge in edges) or 1.0
    possible = sum(edge["rate"] * edge["made"] for edge in edges) / total_rate
    means = None
    schedule = config.make_schedule()
    if isinstance(schedule, Everyone) and topology.n > 1:
        latency_s = max(link.latency_s for link in topology.links or ())
        for_differences, for_values = codec.for_means
        for each in (for_values, for_differences):  # the second one if the first takes too long
            message_bytes = measured.parameters * _encoded_bytes_per_value(each, measured.dtype)
            sent_values = 8 * message_bytes / VALUE_BITS
            mean_s = merge_s(topology, sent_values, loads, uplink_bps) + TRIPS * latency_s
            if mean_s <= schedule.every * step_s:
                break
        if for_differences != for_values:  # the merge is sent as differences to a stored mean
            state += measured.parameters
            value_bytes = _encoded_bytes_per_value(for_differences, measured.dtype)
            merged_values = 8 * measured.parameters * value_bytes / VALUE_BITS
        means = {
            "takes_s": mean_s,
            "asked": schedule.every,
            "every": max(schedule.every, mean_s / step_s),
        }
        possible = schedule.every / means["every"]
        state += 3 * measured.parameters  # the latest means, and the sums of the final merge
    sent_bytes = possible * planned.sum() * message_bytes
    merging_s = merge_s(topology, merged_values, loads, uplink_bps)
    continuous = None
    if isinstance(schedule, Continuous) and topology.n > 1:
        state += measured.parameters * 4 // itemsize  # the common model
        continuous = _forecast_continuous(topology, measured.parameters, step_s, uplink_bps)
        sent_bytes = continuous["sent_bits"] * measured.parameters * config.steps / 8
        merging_s = min(merging_s, sender.end_s(config.steps * step_s))
    gossip = None
    if config.exchange.codec == "sign" and topology.n > 1:
        degree = max(len(topology.neighbours(worker)) for worker in range(topology.n))
        state += degree * measured.parameters * 4 // itemsize  # a copy for each edge
        gossip = forecast_gossip(topology, measured.parameters, step_s, pace, uplink_bps)
        sent_bytes = gossip["sent_bits"] * measured.parameters * config.steps / 8
        merged_values = MERGE_BITS * measured.parameters / VALUE_BITS
        merging_s = merge_s(topology, merged_values, loads, uplink_bps)
    return {
        "parameters": measured.parameters,
        "step_s": step_s,
        "measured_step_s": measured.step_s,
        "run_s": config.steps * step_s,
        "merge_s": merging_s,
        "training_bytes": measured.training_bytes,
        "gossip_bytes": state * itemsize,
        "models_per_step": models_per_step,
        "sent_bytes": round(sent_bytes),
        "means": means,
        "continuous": continuous,
        "gossip": gossip,
        "edges": [
            {"between": [topology.name(worker) for worker in workers], **edge}
            for workers, edge in zip(topology.edges, edges, strict=True)
        ],
        "relay_mbps": topology.relay_bps and topology.relay_bps / 1e6,
        "recommended_rate": recommended_rate(topology, values, step_s, uplink_bps),
    }


def _forecast_continuous(
    topology: Topology, parameters: int, step_s: float, uplink_bps: float | None
) -> dict[str, Any]:
    """Estimate one worker's traffic under continuous averaging.

    `bits` is what its links carry per parameter and step to all peers together (None: no limit),
    and `sent_bits` what it sends. A round takes `steps`, and sends a `share` of the values,
    which is 1 in the dense code.
    """
    peers = topology.n - 1
    everywhere = dict.fromkeys(topology.edges, 1.0)
    one_bit = parameters / VALUE_BITS  # for each parameter, as values in single precision
    many = 1e6  # so that the latency does not count
    to_all_s = merge_s(topology, many * one_bit, everywhere, uplink_bps) / many
    bits = peers * step_s / to_all_s if to_all_s else math.inf
    steps = math.ceil(budget.shortest_round_s(parameters, topology.n) / step_s)
    per_round = min(budget.MOST_BITS, budget.FILL * bits * steps / peers)
    share = sparse.density_for_bits(per_round)
    rate = budget.FILL * bits * parameters / (8 * peers * step_s)
    work_s = budget.dense_work_s(parameters, topology.n)
    least_s = max(step_s, budget.WORKER_S * topology.n)
    affordable = steps * step_s / (budget.SENT_VALUE_S * parameters * topology.n)
    plan = budget.plan_dense_round(parameters, rate, work_s, least_s, steps * step_s, affordable)
    if plan is not None and parameters >= Limits.dense_from:
        steps = round(plan.seconds / step_s)
        per_round = 8 * dense.payload_bytes(parameters, int(plan.bits)) / parameters
        share = 1.0
    return {
        "bits": bits if bits < math.inf else None,
        "sent_bits": per_round * peers / steps,
        "steps": steps,
        "share": share,
    }


def _forecast_edge(rate: float, link: Link, seconds: float, step_s: float) -> dict[str, Any]:
    """Return the forecast for one edge: its latency, bandwidth, exchange rate and exchange time.

    `made` is the fraction of the planned exchanges that the link can carry.
    """
    return {
        "relayed": link.relayed,
        "round_trip_s": 2 * link.latency_s,
        "mbps": link.bandwidth_bps and link.bandwidth_bps / 1e6,
        "rate": rate,
        "exchange_s": seconds,
        "made": 1 / (1 + rate * seconds / step_s),
    }


def _measure_steps(config: Config, topology: Topology) -> StepMeasurements:
    """Train the task for a few steps, and return its model size, step time and memory use."""
    before_mb = peak_mb()
    trainer = Trainer.of(config, 0, topology.n)
    layout = Layout.of(trainer.model)
    step_s = _measure_step_s(trainer)
    used_bytes = round((peak_mb() - before_mb) * 2**20)
    return StepMeasurements(layout.numel, layout.dtype, step_s, used_bytes)


def _measure_step_s(trainer: Trainer) -> float:
    """Return the median time of a local step. The first one takes longer, and is not counted."""
    trainer.step()
    times_s: list[float] = []
    end_s = time.perf_counter() + MEASURING_S
    while len(times_s) < MAX_STEPS and (not times_s or time.perf_counter() < end_s):
        start_s = time.perf_counter()
        trainer.step()
        times_s.append(time.perf_counter() - start_s)
    return statistics.median(times_s)


def _encoded_bytes_per_value(codec: Codec, dtype: str) -> float:
    """Return the mean number of bytes per parameter that `codec` sends in a message."""
    if isinstance(codec, codecs.Sign):
        return dense.payload_bytes(SAMPLE, 1) / SAMPLE
    values = np.random.default_rng(0).standard_normal(SAMPLE).astype(dtype)
    request = codec.encode_request(values, np.roll(values, 1))
    reply = codec.encode_reply(values, request)
    return (request.payload.nbytes + reply.payload.nbytes) / 2 / SAMPLE
