"""Combines the results of all machines, also those that left or failed, into the run's outcome."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from decent.files.machines import MembershipRecord, write_machines
from decent.files.records import FaultRecord, Outcome, WorkerResult, without_log_path
from decent.files.run_folder import RunFolder
from decent.files.writing import read_stored, warn_on_os_error
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.supervisor import combine_results

ENDS = {
    "stopped": "was stopped by Ctrl-C or a signal",
    "failed": "failed",
    "lost": "was lost",
    "removed": "was removed from the run",
    "left": "left the run",
}
"""the states of machines that have ended before the merge, in words"""


def outcome_of_all_machines(
    outcome: Outcome, out: Path, mirror: RunFolderMirror, workers: int, least: int
) -> Outcome:
    """Combine this machine's `outcome` with the results that other machines have published.

    This stops the syncing, so the run folder `out` does not change afterwards.
    `workers` is the size of the run, and `least` the minimum number that have to be merged.
    """
    own = {result["id"]: result for result in outcome["results"]}
    mirror.stop()
    results = _published_results(out, outcome["merged_among"])
    ordered = [result for _, result in sorted((results | own).items())]
    merged = combine_results(ordered, out)["merged_among"]

    machines = [_with_final_state(each, merged) for each in mirror.machines]
    with warn_on_os_error(f"write {RunFolder(out).machines}"):
        write_machines(out, machines)
    gone = [each for each in machines if each.state in ENDS and not each.here]
    ended_early = {worker for each in gone for worker in each.workers} - {*merged, *own}
    ordered = [each for each in ordered if each["id"] not in ended_early or _has_left(each)]
    notices = [
        _describe_end(each, outcome["faults"])
        for each in gone
        if not _has_reported_leaving(each, ordered)
    ]
    for result in ordered:  # the disk of another machine does not fail this one
        if result["id"] not in own and (paths := result.pop("unwritten", None)):
            notices.append(f"worker {result['id']} could not write {', '.join(paths)}")

    faults = [*outcome["faults"]]
    if 0 < len(outcome["merged_among"]) < least:
        for worker in sorted({*range(workers)} - {*merged} - {each["id"] for each in ordered}):
            what = "was not there when the others were merged"
            faults.append({"worker": worker, "at_s": None, "what": what})
    has_failed = not (outcome["interrupted"] or all(map(_has_left, own.values())))
    has_result = merged and outcome["merged_among"] == merged  # also if it only came for that
    if merged and own.keys().isdisjoint(merged) and has_failed and not has_result:
        faults.append(_missed_merge_fault(machines))
    return outcome | {
        **combine_results(ordered, out),
        "faults": faults,
        "notices": notices,
        "machines": [msgspec.to_builtins(each.as_machine()) for each in machines],
    }


def complete_results(own: Sequence[WorkerResult], out: Path) -> list[int]:
    """Return the workers that were merged with ours, and whose final result is in `out`."""
    phase = max((each.get("phase", 1) for each in own), default=1)
    merged = {worker for each in own for worker in each.get("merged_among") or []}
    return [me for me in merged if _is_final_result(RunFolder(out).worker(me).result, phase)]


def _is_final_result(file: Path, phase: int) -> bool:
    """Return whether a worker has published its final result of this phase, which includes its
    statistics."""
    if not file.exists():
        return False
    result = read_stored(file, "result")
    is_final = bool(result.get("stats") and result.get("merged_among"))
    return is_final and result.get("phase", 1) == phase


def _published_results(out: Path, merged: Sequence[int]) -> dict[int, WorkerResult]:
    """Return the results of the latest training, except those of workers that were refused."""
    files = {each.me: each.result for each in RunFolder(out).existing_workers()}
    found = {me: read_stored(file, "result") for me, file in files.items() if file.exists()}
    phase = max((each.get("phase", 1) for each in found.values()), default=1)
    return {
        me: result
        for me, result in found.items()
        if result.get("phase", 1) == phase and (result.get("steps") or me in merged)
    }


def _with_final_state(machine: MembershipRecord, merged: Sequence[int]) -> MembershipRecord:
    """Return the machine with its final state inferred, as it may not have reported that yet."""
    state = machine.state
    if state in ("training", "merging", "silent") and {*machine.workers} & {*merged}:
        state = "done"
    elif state == "silent" and merged:
        state = "lost"
    return msgspec.structs.replace(machine, state=state)


def _has_left(result: WorkerResult) -> bool:
    return result.get("ended") == "left"


def _has_reported_leaving(machine: MembershipRecord, results: Sequence[WorkerResult]) -> bool:
    """Return whether a worker's result already records that `machine` has left the run."""
    left = [each["id"] for each in results if _has_left(each)]
    return machine.state == "left" and machine.workers[0] in left


def _describe_end(machine: MembershipRecord, own_faults: Sequence[FaultRecord]) -> str:
    """Return a sentence such as "berlin (worker 1) was lost at step 120"."""
    when = f"at step {machine.step}" if machine.visits else "before its first step"
    text = f"{machine.label} {ENDS[machine.state]} {when}"
    if without_log_path(machine.why) in [without_log_path(each["what"]) for each in own_faults]:
        return f"{text}, with the same error as this machine"
    return f"{text}: {machine.why}" if machine.why else text


def _missed_merge_fault(machines: Sequence[MembershipRecord]) -> FaultRecord:
    names = " or ".join(each.name for each in machines if each.state == "done") or "their machines"
    what = f"the others were merged without this machine, so it has no model. Ask {names} for it"
    return {"worker": None, "at_s": None, "what": what}
