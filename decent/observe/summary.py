"""Make the summary of a run, `summary.json`: what each worker did, and whether the run succeeded.

The summary is strict JSON: a number that is not finite, such as the loss of a run that has
diverged, is null. Some of its keys:

    loss          a worker's training loss
    metrics       the task's metrics of a worker's own model, before the merge
    merged        the same metrics of the merged model
    bytes         bytes of models, without protocol headers
    models_sent   the same in whole models
    contribution  the share of a worker's steps whose effect has reached other workers
    mixed_share   the share of the exchanged values that was mixed in; 1 if no exchange was cut
                  short

A run succeeds if each worker trains to the end of its script and calls merge(), and all are merged
into one model that is saved. If workers are kept apart, each has to reach its end. Everything else
is a fault, of one worker or (with `worker` None) of the run. `find_faults` looks only at the
outcome, so the rules are the same for real runs and simulations.
"""

import json
import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from importlib import metadata
from itertools import combinations
from pathlib import Path
from statistics import fmean
from typing import Any, cast

import msgspec

from decent.config import Config
from decent.errors import DamagedFile
from decent.files.records import (
    ExchangeCounts,
    FaultRecord,
    Figures,
    MethodNames,
    Outcome,
    Summary,
    TopologySummary,
    WorkerResult,
    WorkerSummary,
    without_log_path,
)
from decent.files.writing import read_stored
from decent.inputs.script import LINES_TO_ADD
from decent.merge import sets
from decent.observe import changes, contribution, sooner
from decent.observe.formatting import format_count, format_workers
from decent.observe.method import planned_method
from decent.observe.terminal.account import account_for, warn_of_losses, warn_of_second_model
from decent.observe.unmerged import how_to_merge
from decent.topology import Topology
from decent.topology.summary import summarise_topology
from decent.version import VERSION
from decent.worker.codes.compressor import describe_large_error
from decent.worker.contacts.ratio import MOST_SKIPPED

ENOUGH_DUE = 10
"""the number of scheduled exchanges from which completing none is a fault"""
MOST_DATA = 0.9
"""A run that has seen less of the data that it was planned for is worth a warning."""
KNOWN_ENDS = {"left", "stopped", "failed", "removed"}
"""states of a machine that has ended early, and not because of the network"""
EARLY_ENDS = {"none", "unsaid", "training", "merging", "left"}
"""how a worker has `ended` if it has not completed the merge"""


def summarise(
    config: Config,
    topology: Topology,
    outcome: Outcome,
    compare: dict[str, dict[str, Any]] | None = None,
    *,
    script: Sequence[str] | None = None,
) -> Summary:
    """Return the summary of a run.

    `outcome` is what `launcher.launch` or `simulation.simulate` returned, `compare` the results of
    other methods, and `script` the program with its arguments, by default that of `config`.
    """
    script = list(script or config.script.words) or None
    faults = [*(outcome.get("faults") or []), *find_faults(outcome, config.apart)]
    reported = outcome.get("results") or []
    results = {result["id"]: result for result in reported}
    planned = max((result.get("planned") or 0 for result in results.values()), default=0)
    if config.script.is_set and config.topology.rate == "auto" and planned:
        topology = config.make_topology(planned)  # the rates depend on the script's steps
    alive = results.keys() - {fault["worker"] for fault in faults}
    members = [
        _summarise_worker(me, topology.name(me), me in alive, results.get(me, {}))
        for me in range(max([topology.n - 1, *results]) + 1)
    ]
    buffers = outcome.get("buffers")
    if not buffers:  # each worker has reported them
        buffers = next((each["buffers"] for each in results.values() if each.get("buffers")), {})
    held_out = [outcome.get("held_out"), *(each.get("held_out") for each in results.values())]
    method, graph = _method_and_graph(config, topology, outcome)
    has_no_peers = config.apart or topology.n == 1
    notices = [*outcome.get("notices", []), *find_warnings(outcome, has_no_peers)]
    if method["codec"] != "sign":  # whose rates are only upper bounds
        notices += _exchange_rate_warning(outcome, graph)
    if method["dynamics"] == "dadao":
        notices += _warn_of_skipped_contacts(reported)
    notices += contribution.warn_of_rare_exchanges(reported, method)
    if "compressor" in method:
        errors = [(each.get("stats") or {}).get("compressor_error", 0) for each in results.values()]
        notices += filter(None, [describe_large_error(method["compressor"], max([0, *errors]))])
    here = {me for each in outcome.get("machines", []) if each["here"] for me in each["workers"]}
    account = account_for(reported, here)
    notices += warn_of_second_model(account, outcome.get("merged_among") or [])
    most_steps = max((each.get("steps") or 0 for each in results.values()), default=0)
    notices += warn_of_losses(account, most_steps, method["averaging"])
    summary: Summary = {
        "decent": VERSION,
        "environment": describe_environment(),
        "seed": outcome.get("seed", config.seed),
        "steps": config.planned,
        "task": None if script else config.task.name,
        "script": script,
        "averaging": method["averaging"],
        "method": config.method.name,
        "topology": graph,
        "schedule": method["schedule"],
        "dynamics": method["dynamics"],
        "codec": method["codec"],
        "merge": config.merge.name,
        "workers": members,
        "local_mean": _mean_metrics([each.get("metrics") or {} for each in results.values()]),
        "merged": dict(outcome.get("merged") or {}),
        "merged_among": list(outcome.get("merged_among") or []),
        "left_out": changes.workers_in_counter(reported, "weightless"),
        "held_out": next(filter(None, held_out), None),
        "data_seen": min(
            (each["data_seen"] for each in results.values() if "data_seen" in each), default=None
        ),
        "account": account,
        "buffers": dict(buffers),
        "wall_s": outcome.get("wall_s"),
        "faults": faults,
        "notices": notices,
        "how_to_merge": how_to_merge(outcome, config.apart),
        "restarts": list(outcome.get("restarts") or []),
        "interrupted": bool(outcome.get("interrupted")),
        "compare": compare,
    }
    among = summary["merged_among"]
    measured = [results[me] for me in among if results.get(me, {}).get("merged")]
    has_privacy = any(each.get("has_privacy") for each in measured)  # then only its own are known
    if script and measured and (config.work.data == "private" or has_privacy):
        summary["merged"] = _mean_over_sites(measured)
        summary["measured_by"] = [each["id"] for each in measured]
    if "compressor" in method:
        summary["compressor"] = method["compressor"]
    if "every" in method:
        summary["every"] = method["every"]
    own = [results[me] for me in results if me in (here or results)]
    if times := sooner.first_speedup_estimate(own):
        summary["sooner"] = times
    if summary["merged_among"] and (limits := sooner.find_limits(own)):
        summary["limited_by"] = limits
    if change := next(filter(None, (each.get("changed_after_merge") for each in own)), None):
        summary["changed_after_merge"] = change
    if "virtual_s" in outcome:
        summary["virtual_s"] = outcome["virtual_s"]
    if "machines" in outcome:
        summary["machines"] = outcome["machines"]
    if lost := outcome.get("lost_machines"):
        summary["lost_machines"] = [_summarise_worker(each["id"], "", False, each) for each in lost]
    if "ideal" in outcome:
        summary["ideal"] = outcome["ideal"]
    return cast(Summary, without_non_finite(summary))


def read_summary(path: Path) -> Summary:
    """Read a run's summary file, converting older formats to the current one.

    Raises NewerFormat if a newer version of decent wrote it, DamagedFile if it is invalid, and
    OSError if the file cannot be read.
    """
    found = read_stored(path, "summary", dict[str, Any])
    with DamagedFile.about(path, "the summary of a run"):
        msgspec.convert(found, Summary)
    return cast(Summary, found)  # with keys that only other versions know


def known_workers(summary: Summary) -> list[WorkerSummary]:
    """Return the summary's workers, except unused slots and remote workers without a result."""
    if "machines" not in summary:
        failed = {fault["worker"] for fault in summary["faults"]}
        started = [
            each for each in summary["workers"] if each["steps"] is not None or each["id"] in failed
        ]
        return started or summary["workers"]
    return [each for each in summary["workers"] if each["ended"] is not None]


def has_failed(summary: Summary, min_workers: int | None) -> bool:
    """Return whether the run has failed.

    Faults of workers that are not in the merged model do not count if at least `min_workers` are.
    """
    merged = summary["merged_among"]
    if not min_workers or len(merged) < min_workers:
        return bool(summary["faults"])
    return any(fault["worker"] in {None, *merged} for fault in summary["faults"])


def describe_environment() -> dict[str, str]:
    """Return the versions of Python and the main libraries, and the machine."""
    versions = {name: metadata.version(name) for name in ("torch", "numpy")}
    machine = f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores"
    return {"python": platform.python_version(), **versions, "machine": machine}


def without_non_finite(value: Any) -> Any:
    """Return `value` with NaN and infinity replaced by None, so that it is valid JSON."""
    text = json.dumps(value, default=lambda number: number.item())
    return json.loads(text, parse_constant=lambda name: None)


def _method_and_graph(
    config: Config, topology: Topology, outcome: Outcome
) -> tuple[MethodNames, TopologySummary]:
    """Return the averaging method and topology that the run really used. A script or a round-based
    method may have replaced those of the configuration."""
    results = outcome.get("results") or []
    reports: list[Outcome | WorkerResult] = [outcome, *results]
    method = next((each["method"] for each in results if "method" in each), None)
    method = method or planned_method(config)
    graph = next((each["topology"] for each in reports if "topology" in each), None)
    return method, graph or summarise_topology(method["graph"], topology)


def _summarise_worker(me: int, name: str, alive: bool, result: WorkerResult) -> WorkerSummary:
    """Return a worker's part of the summary. Little is known of one that has failed."""
    stats = result.get("stats") or {}
    exchanges: ExchangeCounts | None = None
    if stats:
        exchanges = {
            "started": stats.get("started"),
            "completed": stats.get("completed"),
            "answered": stats.get("answered"),
            "means": stats.get("means"),
            "abandoned": stats.get("abandoned"),
            "repeated": stats.get("repeated"),
            "damaged": stats.get("damaged"),
            "skipped": dict(stats.get("skipped") or {}),
        }
    models = stats.get("completed", 0) + stats.get("answered", 0)
    exchanged = (result.get("parameters") or 0) * models
    mixed = stats.get("values_mixed")
    summary: WorkerSummary = {
        "id": me,
        "name": result.get("name", name),
        "alive": alive,
        "ended": result.get("ended"),
        "steps": result.get("steps"),
        "own_steps": result.get("own_steps", result.get("steps")),
        "contribution": contribution.contribution_from_result(result),
        "loss": result.get("loss"),
        "wait_ms": result.get("wait_ms"),
        "checkpoints": result.get("checkpoints"),
        "models_sent": stats.get("models_sent"),
        "refused_keys": stats.get("refused_keys"),
        "codec_error": stats.get("codec_error"),
        "exchanges": exchanges,
        "round_trips_s": stats.get("round_trips_s") or {},
        "relayed": stats.get("relayed") or [],
        "bytes": {"sent": stats.get("bytes_sent"), "received": stats.get("bytes_received")},
        "mixed_share": float(mixed / exchanged) if exchanged and mixed is not None else None,
        "metrics": result.get("metrics") or {},
        "notes": result.get("notes", []),
    }
    if result.get("measured_at"):
        summary["measured_at"] = result["measured_at"]
    if result.get("samples_trained"):
        summary["samples_trained"] = result["samples_trained"]
    if result.get("initial"):
        summary["initial"] = result["initial"]
    if result.get("merged"):
        summary["merged"] = result["merged"]
    return summary


def _mean_metrics(metrics: Sequence[Mapping[str, float]]) -> Figures:
    names = dict.fromkeys(name for each in metrics for name in each)
    return {name: fmean(each[name] for each in metrics if name in each) for name in names}


def _mean_over_sites(results: Sequence[WorkerResult]) -> Figures:
    """Return the mean of each metric of the merged model that all these sites have measured."""
    samples = [each.get("site_samples", 0) for each in results]
    means = {}
    for name in results[0]["merged"]:
        values = [value for each in results if (value := each["merged"].get(name)) is not None]
        if len(values) == len(results):
            means[name] = fmean(values, samples if all(samples) else None)
    return means


# faults


def find_faults(outcome: Outcome, apart: bool = False) -> list[FaultRecord]:
    """Return the faults that follow from the results, such as a worker that never merged.

    `apart` is true if workers neither exchange nor merge. An interrupted run has no faults because
    its workers stopped early.
    """
    interrupted = outcome.get("interrupted")
    failed = {fault["worker"] for fault in outcome.get("faults") or []}
    here = outcome.get("results") or []
    ended = [result for result in here if result["id"] not in failed]
    found = []
    if not interrupted:
        for result in ended:
            what = _describe_bad_exit(result, apart)
            what = what or _describe_missing_exchanges(result, len(ended))
            if what:
                found.append(_make_fault(result["id"], what))
    found += _model_file_faults(outcome)
    all_left = bool(here) and all(result.get("ended") == "left" for result in here)
    merges = not (apart or interrupted or all_left)
    if merges and not (found or failed or outcome.get("merged_among")):
        found.append(_make_fault(None, "no models were merged"))
    return found


def describe_faults(summary: Summary) -> list[str]:
    """Return a sentence for each fault, such as "worker 2 died after 3.1 s: killed by signal 9;
    the others were merged without it". Workers that died of the same error share a sentence."""
    groups: dict[int | tuple[str, bool], list[FaultRecord]] = {}
    for index, fault in enumerate(summary["faults"]):
        death = without_log_path(fault["what"]), fault["worker"] in summary["merged_among"]
        groups.setdefault(index if fault.get("at_s") is None else death, []).append(fault)
    return [_describe_same_faults(summary, faults) for faults in groups.values()]


def _describe_same_faults(summary: Summary, faults: list[FaultRecord]) -> str:
    first = faults[0]
    ids = sorted(each["worker"] for each in faults if each["worker"] is not None)
    if not ids:
        return first["what"]
    names = {each["id"]: each["name"] for each in summary["workers"]}
    who = format_workers([names.get(me, me) for me in ids])
    at_s = first.get("at_s")
    if at_s is None:
        return f"{who} {first['what']}"
    text = f"{who} died after {at_s:.1f} s: {first['what']}"
    if summary["merged_among"] and ids[0] not in summary["merged_among"]:
        text += f"; the others were merged without {'it' if len(ids) == 1 else 'them'}"
    return text


def _make_fault(worker: int | None, what: str) -> FaultRecord:
    return {"worker": worker, "at_s": None, "what": what}


def _describe_bad_exit(result: WorkerResult, apart: bool) -> str:
    """Return an error message if a worker ended wrongly, such as without merging; else ""."""
    steps = result.get("steps") or 0
    planned = result.get("planned")
    done = f"{steps} of {planned} steps" if planned else format_count(steps, "step")
    if not result.get("saved"):
        model = "its model was not saved"
    elif apart:
        model = "its model is saved in its folder"
    else:
        model = "its model is saved, but not merged"
    no_steps = "" if steps else "never called gossip.step()"
    ends = {
        "none": "did not create a decent.Gossip, and made no step with an optimizer of torch, so "
        "it was not merged. If it starts another program that trains, launch that script or "
        "notebook itself. If it trains in another way, or its code mentions Gossip without "
        f"creating one, add these lines:\n{LINES_TO_ADD}",
        "unsaid": f"exited after {done} without cleaning up, as os._exit() does; {model}",
        "training": f"ended after {done} without calling gossip.merge(); {model}",
        "merging": f"left gossip.merge() after {done}, before the merge was complete; {model}",
        "merged": no_steps,
        "apart": no_steps,
    }
    return ends.get(str(result.get("ended")), "")


def _describe_missing_exchanges(result: WorkerResult, workers: int) -> str:
    """Return a message if a worker has not exchanged models, although many exchanges were due."""
    stats = result.get("stats") or {}
    due = _planned_exchanges(stats)
    came_at_end = result.get("joined_after") and not result.get("own_steps")
    if workers < 2 or came_at_end or _completed_exchanges(stats) or due < ENOUGH_DUE:
        return ""
    message = f"never exchanged models with a peer, although {due} exchanges were due"
    skipped = stats.get("skipped") or {}
    if skipped:
        reasons = ", ".join(f"{reason}: {times}" for reason, times in skipped.items())
        message += f" ({reasons})"
    return message


def _completed_exchanges(stats: dict[str, Any]) -> float:
    return sum(float(stats.get(kind) or 0) for kind in ("completed", "answered", "means"))


def _planned_exchanges(stats: dict[str, Any]) -> int:
    return int((stats.get("started") or 0) + sum((stats.get("skipped") or {}).values()))


def _model_file_faults(outcome: Outcome) -> Iterator[FaultRecord]:
    """Yield a fault if there are several merged models, and for each that was not written."""
    results = outcome.get("results") or []
    files = sets.result_files(each.get("merged_among") or [] for each in results)
    if len(files) > 1:
        parts = "; ".join(f"{name} of {format_workers(among)}" for name, among in files.items())
        yield _make_fault(None, f"there are {len(files)} merged models instead of one: {parts}")
    failed = [(each["id"], path) for each in results for path in each.get("unwritten") or []]
    for worker, path in failed:
        yield _make_fault(worker, f"could not write {path}")
    explained = {Path(path).name for _, path in failed}
    for name in outcome.get("unwritten") or []:
        if name not in explained:
            message = f"{name} was not written, because worker {min(files[name])} ended too early"
            remedy = "Use decent merge on the workers' model.safetensors"
            yield _make_fault(None, f"{message}. {remedy}")


# warnings


def find_warnings(outcome: Outcome, apart: bool = False) -> list[str]:
    """Return warnings about a run: what is not a fault, but probably not intended either.

    What only follows from the early end of a worker or a machine is left out.
    """
    found: list[str] = []
    readers: dict[str, list[int]] = {}  # digest of a first batch → workers
    others_left = _others_have_left(outcome)
    results = outcome.get("results") or []
    died = {each["worker"] for each in outcome.get("faults") or [] if each.get("at_s") is not None}
    survivors = [each for each in results if each["id"] not in died]
    for each in results:
        steps = each.get("steps") or 0
        planned = each.get("planned") or 0
        is_intended = each.get("stopped_by_script")
        if each.get("ended") == "merged" and 0 < steps < planned and not is_intended:
            found.append(_describe_early_merge(each, steps, planned))
        if slow := contribution.describe_slow_workers(each.get("stats") or {}, each["id"]):
            found.append(slow)
        if each.get("ended") == "left":
            found.append(_describe_departure(each))
        has_met_others = bool((each.get("stats") or {}).get("round_trips_s"))
        if each.get("merged_among") == [each["id"]] and has_met_others and not others_left:
            found.append(
                f"worker {each['id']} heard from no other worker at the end, so the merged model "
                "is its own. If the others have merged without it, ask for theirs"
            )
        if steps > planned > 0:
            found.append(f"worker {each['id']} trained {steps} steps, but {planned} were planned")
        if each.get("first_batch"):
            readers.setdefault(each["first_batch"], []).append(each["id"])
    for each in survivors[:1]:
        for name, step in each.get("merged_at", {}).items():
            found.append(
                f"the merged model's {name} was last logged at step {step} of {each['steps']}. "
                "Test it again after the last step"
            )
    for ids in readers.values():
        if len(ids) > 1:
            found.append(
                f"{format_workers(ids)} read the same first batch. If all their data is the same, "
                "exchanging models is useless; decent.shard(loader) gives each worker its own part"
            )
    found += dict.fromkeys(text for each in results for text in each.get("notices", []))
    for because in dict.fromkeys(each.get("whole_because") for each in survivors):
        if because:
            found.append(
                f"the steps took as long as alone, and were not divided, because {because}"
            )
    if not (died or "failed" in _states_of_other_machines(outcome)):
        found += _warn_of_unseen_data(survivors)
    found += _warn_of_different_datasets(results)
    is_cut_short = bool(
        outcome.get("interrupted")
        or died
        or any(each.get("ended") in EARLY_ENDS for each in survivors)
        or KNOWN_ENDS & _states_of_other_machines(outcome)
    )
    found += changes.warn_of_changes(results, is_cut_short)
    if not (apart or is_cut_short):
        found += _warn_of_few_exchanges(outcome)
    return found


def _warn_of_few_exchanges(outcome: Outcome) -> list[str]:
    """Return a warning if little of the workers' training has reached the others."""
    results = outcome.get("results") or []
    stats = [each["stats"] for each in results if each.get("stats")]
    if len(stats) > 1 and not any(map(_completed_exchanges, stats)):
        due = sum(map(_planned_exchanges, stats))
        means_due = max(each.get("means_due") or 0 for each in stats)
        if due:
            return [f"no exchange was completed, although {due} were due"]
        if means_due:
            return [
                f"no mean over all workers was completed before the merge, although {means_due} "
                "were due: the links are too slow for so short a run. decent plan estimates how "
                "long a mean takes"
            ]
        return ["the schedule did not plan any exchange"]
    if len(results) < 2 and len(outcome.get("machines", [])) > 1:  # a notice says who has gone
        return []
    return _warn_if_trained_alone(results) or contribution.warn_of_low_contribution(results)


def _states_of_other_machines(outcome: Outcome) -> set[str]:
    return {each["state"] for each in outcome.get("machines", []) if not each["here"]}


def _describe_early_merge(result: WorkerResult, steps: int, planned: int) -> str:
    text = f"worker {result['id']} was merged after {steps} of {planned} steps"
    if result.get("own_steps", steps) >= planned:
        text += (
            ": it has taken over data of others, but its loop counts its own steps. Loop over "
            "gossip.range(), or over whole epochs"
        )
    return text


def _warn_of_unseen_data(results: list[WorkerResult]) -> list[str]:
    for each in results:
        if each.get("data_seen", 1.0) < MOST_DATA * each.get("data_planned", 0.0):
            return [
                f"the run has trained on {100 * each['data_seen']:.0f} % of the data of worker "
                f"{each['id']}, because it ended early, or workers were slow, absent or had other "
                "data. Workers take over each other's share if decent.shard gets the DataLoader of "
                "a loop over epochs, and Gossip the planned steps"
            ]
    return []


def _warn_of_different_datasets(results: list[WorkerResult]) -> list[str]:
    """Return a warning if workers' data sets have the same size but different samples."""
    known = [(each["id"], *each["data"]) for each in results if "data" in each]
    for (one, samples, ours), (other, as_many, theirs) in combinations(known, 2):
        if samples == as_many and ours != theirs:
            return [
                f"workers {one} and {other} have {samples} samples each, but not the same. If they "
                "have split one data set at random, each has trained on test data of the other: "
                "give the split a fixed seed. If the data differ on purpose, use --private"
            ]
    return []


def _others_have_left(outcome: Outcome) -> bool:
    """Return whether all workers but one are known to have ended before the run did."""
    results = outcome.get("results") or []
    remaining = [each for each in results if each.get("ended") not in EARLY_ENDS]
    others = _states_of_other_machines(outcome)
    if len(remaining) != 1 or others & {"lost", "silent"}:
        return False
    return len(results) > 1 or (bool(others) and others <= KNOWN_ENDS)


def _warn_if_trained_alone(results: list[WorkerResult]) -> list[str]:
    """Return a warning if only one worker took part, although the run had slots for others."""
    if len(results) != 1:
        return []
    stats = results[0].get("stats") or {}
    has_places = stats.get("skipped") or stats.get("silent")
    if stats.get("round_trips_s") or stats.get("started") or not has_places:
        return []
    return [f"worker {results[0]['id']} trained alone, because no other worker joined the run"]


def _describe_departure(result: WorkerResult) -> str:
    if not result["steps"]:
        return f"worker {result['id']} took no part, because it had not finished its first step"
    text = f"worker {result['id']} left the run after {format_count(result['steps'], 'step')}"
    reached = result.get("left_to")
    if reached:
        return f"{text}, and exchanged with {format_workers(reached)} before that"
    return f"{text}, but could not exchange with any neighbour before that"


def _warn_of_skipped_contacts(results: list[WorkerResult]) -> list[str]:
    stats = [each["stats"] for each in results if "skipped" in (each.get("stats") or {})]
    due = sum(map(_planned_exchanges, stats))
    skipped = sum(sum(each["skipped"].values()) for each in stats)
    if due < ENOUGH_DUE or skipped <= MOST_SKIPPED * due:
        return []
    return [
        f"DADAO skipped {100 * skipped / due:.0f} % of its exchanges, because links were busy or "
        "peers were absent, so its guarantee does not hold. Lower topology.rate"
    ]


def _exchange_rate_warning(outcome: Outcome, graph: TopologySummary) -> list[str]:
    """Return a warning if the number of scheduled exchanges is far from the topology's rates.

    Far means by more than a fifth, and by more than chance explains.
    """
    results = outcome.get("results") or []
    complete = len(results) == graph["n"]
    if not complete or outcome.get("faults") or outcome.get("restarts"):
        return []
    if any((each.get("stats") or {}).get("means") for each in results):
        return []
    steps = fmean(each.get("own_steps", each.get("steps")) or 0 for each in results)
    due = sum(_planned_exchanges(each.get("stats") or {}) for each in results)
    expected = steps * graph["models_per_step"] * graph["n"] / 2
    by_chance = 4 * expected**0.5  # four standard deviations of a Poisson variable
    if not (due and steps) or abs(due - expected) <= max(0.2 * expected, by_chance):
        return []
    asked = 2 * due / graph["n"] / steps
    planned = graph["models_per_step"]
    return [
        f"the schedule asked each worker to send {asked:.2g} models per step, but the topology's "
        f"rates are for {planned:.2g}"
    ]
