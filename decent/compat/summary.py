"""Upgrade old versions of `summary.json`, the outcome of a run.

Format 2 added `environment`, `buffers` and `notices`, and to each worker `ended`, `notes` and the
total of `wait_ms`. Format 3 added `how_to_merge`. Format 4 added `averaging`, `method` and `codec`.
"""

from typing import Any

Dict = dict[str, Any]


def from_1(summary: Dict) -> Dict:
    """Upgrade from format 1: add the new keys, inferring their values where possible."""
    added: Dict = {"environment": {}, "buffers": {}, "notices": []}
    workers = [_upgrade_worker(each, summary) for each in summary["workers"]]
    return {**added, **summary, "workers": workers}


def from_2(summary: Dict) -> Dict:
    """Upgrade from format 2: add the key `how_to_merge`."""
    return {"how_to_merge": None, **summary}


def from_3(summary: Dict) -> Dict:
    """Upgrade from format 3: add `averaging`, `method`, `codec` and `left_out`.

    The method of an ideal simulation may have been a round-based one, which was not recorded.
    """
    averaging = {"everyone": "all", "never": None}.get(summary["schedule"], "pairs")
    method = "ideal" if summary.get("ideal") else "network"
    return {"averaging": averaging, "method": method, "codec": None, "left_out": [], **summary}


def _upgrade_worker(worker: Dict, summary: Dict) -> Dict:
    added: Dict = {"ended": _infer_how_worker_ended(worker, summary), "notes": []}
    waits = worker["wait_ms"]
    if waits and "total" not in waits:
        estimate = waits["median"] * (worker["steps"] or 0)
        worker = {**worker, "wait_ms": {**waits, "total": estimate}}
    return {**added, **worker}


def _infer_how_worker_ended(worker: Dict, summary: Dict) -> str:
    if worker["id"] in summary["merged_among"]:
        return "merged"
    if summary["merge"] == "apart" and worker["alive"]:
        return "apart"
    return "unsaid"
