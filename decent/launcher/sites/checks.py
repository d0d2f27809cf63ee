"""End a run of sites that cannot train one model: their rows mean different things, or one of them
has no batch.

Each site publishes a digest of the name of each row. Every launcher compares all of these, so all
end with an error. That quotes only the labels of its own machine, and never a token.
"""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from decent.errors import DamagedFile, ModelError, TaskError
from decent.files.records import EMPTY
from decent.files.run_folder import RunFolder
from decent.files.text_files import make_printable
from decent.files.writing import read_json, write_stored
from decent.launcher.worker_process import STARTING, WorkerProcess
from decent.model.row_names import VOCABULARY
from decent.runtime.shared.waiting import name_workers

MAX_ROWS = 3
"""that an error names"""
ANSWER_S = 5.0
"""how long a launcher waits for the others to learn of an error"""
DELIVERY_S = 2.0
"""how long it then stays, because the servers drop the files of a machine that has failed"""


class SiteDigests(msgspec.Struct):
    """The digests of a site's labels and tokens, which the launchers compare."""

    run: str
    digests: dict[str, dict[int, str]] = {}
    """kind of names → row → digest of its name; for a vocabulary, of the tokens from that row on"""
    no_batch: str = ""
    """why it has none, and the remedy"""
    is_refused: bool = False
    """whether its launcher has found an error"""


def check_sites(files: RunFolder, run: str, own: Sequence[WorkerProcess], is_late: bool) -> None:
    """Raise InputError if the `own` workers cannot train with the other sites of `run`.

    A machine that `is_late` fails alone, and the others go on.
    """
    phase = max(each.phase for each in own)
    run = run if phase == 1 else f"{run}/{phase}"
    sites = _read_sites(files, run)
    if is_late:  # those that were refused are not part of the run
        sites = {worker: site for worker, site in sites.items() if not site.is_refused}
    lacking = {worker: site.no_batch for worker, site in sites.items() if site.no_batch}
    lacking |= {each.worker: why for each in own if (why := _why_no_batch(each))}
    is_starting = any(
        each.state in STARTING or (each.state == "dead" and not each.status["step"]) for each in own
    )
    kind, rows = _differences(sites) if is_starting else ("", {})
    if not (lacking or rows):
        return

    names: dict[str, str] = {}
    for process in own:
        if process.folder.names.exists():
            names |= read_json(process.folder.names)["names"]
        site = sites.get(process.worker, SiteDigests(run))
        site.is_refused = True
        site.no_batch = "" if is_late else lacking.get(process.worker, "")
        write_stored(process.folder.site, msgspec.to_builtins(site))
    others = {*sites, *(each.me for each in files.existing_workers() if each.terms.exists())}
    if not is_late and others - {each.worker for each in own}:
        _wait_for_answers(files, run, others)
    if lacking:
        worker, why = min(lacking.items())
        raise TaskError(make_printable(f"worker {worker} has no batch to train on: {why}"))
    raise _describe_differences(kind, rows, names)


def has_training_begun(files: RunFolder) -> bool:
    """Return whether a worker of another machine has said that it trains."""
    for folder in files.existing_workers():
        with suppress(OSError, DamagedFile):
            if read_json(folder.ready, dict[str, bool]).get("began"):
                return True
    return False


def _wait_for_answers(files: RunFolder, run: str, workers: set[int]) -> None:
    end_s = time.perf_counter() + ANSWER_S
    while time.perf_counter() < end_s:
        if workers <= {k for k, site in _read_sites(files, run).items() if site.is_refused}:
            break
        time.sleep(0.05)
    time.sleep(DELIVERY_S)


def _read_sites(files: RunFolder, run: str) -> dict[int, SiteDigests]:
    sites = {}
    for folder in files.existing_workers():
        with suppress(OSError, msgspec.DecodeError):
            sites[folder.me] = msgspec.json.decode(folder.site.read_bytes(), type=SiteDigests)
    return {worker: site for worker, site in sorted(sites.items()) if site.run == run}


def _why_no_batch(process: WorkerProcess) -> str:
    """Explain why a worker's training is over before its first step; empty if it is not."""
    status = process.status
    if status["step"] or status.get("result", {}).get("steps"):
        return ""
    why = status.get("no_batch", "")
    if "num_samples=0" in status.get("error", ("", ""))[1]:  # torch cannot shuffle that
        why = EMPTY
    if process.state in ("merging", "done"):
        return why or "its training has ended without a step. Check that it finds enough data"
    return why if process.state == "dead" else ""


def _differences(sites: Mapping[int, SiteDigests]) -> tuple[str, dict[int, dict[str, list[int]]]]:
    """Return a kind of names, and its first rows that differ, with the workers of each digest."""
    for kind in sorted({kind for site in sites.values() for kind in site.digests}):
        rows = defaultdict[int, dict[str, list[int]]](dict)
        for worker, site in sites.items():
            for row, digest in site.digests.get(kind, {}).items():
                rows[row].setdefault(digest, []).append(worker)
        if differing := [row for row in sorted(rows) if len(rows[row]) > 1]:
            return kind, {row: rows[row] for row in differing[:MAX_ROWS]}
    return "", {}


def _describe_differences(
    kind: str, rows: Mapping[int, Mapping[str, list[int]]], names: Mapping[str, str]
) -> ModelError:
    if kind == VOCABULARY:
        row = min(rows)
        who = " and ".join(map(name_workers, rows[row].values()))
        return ModelError(
            f"the sites' vocabularies differ between {who}, from token {row} or a later one",
            remedy="load the same tokenizer at all sites, and do not train or extend it there",
        )
    parts = []
    for row, groups in rows.items():
        each = (f"{names.get(k, 'another one')} at {name_workers(groups[k])}" for k in groups)
        parts.append(f"number {row} is {', but '.join(each)}")
    remedy = "number them by one list at all sites, which also has those that a site lacks"
    if kind == "classes":
        remedy += ". For an ImageFolder, make all folders, and give it allow_empty=True"
    return ModelError(
        make_printable(f"the sites' {kind} differ: {'; '.join(parts)}"), remedy=remedy
    )
