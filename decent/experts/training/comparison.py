"""Say what the ensemble and each baseline cost to train, and in which respect they are equal."""

from collections.abc import Mapping
from typing import Any

from decent.experts.folder.partition import Partition
from decent.experts.model.records import BASELINES, COMMON, ROUTER, NetworkRecord
from decent.experts.training.budget import (
    Budget,
    ensemble_budget,
    ensemble_records,
    network_budget,
)

ENSEMBLE = "ensemble"
TOLERANCE = 0.05
"""relative difference up to which two budgets count as the same"""


def training_costs(
    divided: Partition, trained: Mapping[str, NetworkRecord]
) -> list[dict[str, Any]]:
    """Return a row for the ensemble, and one for each baseline that is `trained`.

    `time` is relative to the ensemble's, and `seconds` is the sum over all networks. A value that
    the records do not tell is None.
    """
    records = ensemble_records(divided)
    whole = ensemble_budget(records)
    experts = [record for name, record in records.items() if name not in (COMMON, ROUTER)]
    seconds = [record.seconds and record.seconds * record.workers for record in records.values()]
    ensemble = {
        "name": ENSEMBLE,
        "title": f"{len(experts)} experts",
        "steps": sum(each.steps * each.workers for name, each in records.items() if name != ROUTER),
        "batch_size": experts[0].batch_size,
        "flops": whole.flops,
        "time": 1.0,
        "seconds": None if None in seconds else sum(filter(None, seconds)),
    }
    baselines = [_baseline_row(name, trained[name], whole) for name in BASELINES if name in trained]
    return [ensemble, *baselines]


def _baseline_row(name: str, record: NetworkRecord, ensemble: Budget) -> dict[str, Any]:
    row = {
        "name": name,
        "title": "one model, unknown budget",
        "steps": record.steps * record.workers,
        "batch_size": record.batch_size,
        "flops": None,
        "time": None,
        "seconds": record.seconds and record.seconds * record.workers,
    }
    own = network_budget(record)
    if own is None or not ensemble.flops:
        return row
    shares = {"FLOPs": own.flops / ensemble.flops, "time": own.serial_flops / ensemble.serial_flops}
    equal = " and ".join(what for what, share in shares.items() if abs(share - 1) <= TOLERANCE)
    budget = f"same {equal}" if equal else f"{shares['FLOPs']:.2g} × the FLOPs"
    return row | {"title": f"one model, {budget}", "flops": own.flops, "time": shares["time"]}
