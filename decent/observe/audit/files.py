"""Check that the files in a run folder are all there, and unchanged.

digests     each file with a digest exists, and matches it
workers     there is a folder for each worker, with a ledger if the worker has done anything
ledgers     the ledger of a merged worker is complete
merge       there is one merged model, and it is the one in the ledgers (see `models`)
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from decent.errors import DamagedFile
from decent.files import digests
from decent.files.machines import read_machines
from decent.files.run_folder import RunFolder
from decent.files.writing import read_stored
from decent.inputs import toml
from decent.observe.audit import models
from decent.observe.audit.ledgers import Finding, Ledgers, SkippedCheck, WorkerEpoch
from decent.worker.ledger.entries import Count, MergeEntry


def check_files(run: Path, ledgers: Ledgers) -> Iterator[Finding | SkippedCheck]:
    """Yield what is missing in the folder or was modified. `ledgers` are those in it.

    Raises DamagedFile for a file that cannot be read.
    """
    yield from _check_digests(run)
    results = {
        worker.me: read_stored(worker.result, "result", AuditedResult)
        for worker in RunFolder(run).existing_workers()
        if worker.result.exists()
    }
    yield from _check_workers(run, ledgers, results)
    for (worker, _), ledger in sorted(ledgers.items()):
        if ledger.opened.late:
            step = ledger.opened.step
            yield SkippedCheck(f"worker {worker}: steps up to {step} are not in its ledger")
    merges = {end: ledger.merge for end, ledger in ledgers.items() if ledger.merge is not None}
    yield from _check_single_merge(merges, results)
    yield from models.check_models(run, ledgers, merges)


def _check_digests(run: Path) -> Iterator[Finding]:
    for file in sorted(run.rglob(f"*{digests.SUFFIX}")):
        path = file.with_name(file.name.removesuffix(digests.SUFFIX))
        try:
            if not digests.check_digest(path):
                yield Finding(f"{path.relative_to(run)} is missing, but its digest is there")
        except DamagedFile as error:
            yield Finding(error.message.replace(f"{run}/", ""))


# workers


class AuditedResult(msgspec.Struct):
    """The parts of a worker's result.json that the audit reads."""

    merged_among: list[Count] | None = None
    steps: Count | None = None


Results = dict[int, AuditedResult]


def _check_workers(run: Path, ledgers: Ledgers, results: Results) -> Iterator[Finding]:
    """Yield missing and unexpected folders of workers, and missing or incomplete ledgers."""
    files = RunFolder(run)
    there = {worker.me for worker in files.existing_workers()}
    count = _count_workers(run) or max(there, default=-1) + 1
    expected = {*range(count)}
    if files.config.is_file() and toml.read(files.config).get("averaging") == "gossip":
        expected |= there  # the run may have grown
    own = {me for each in read_machines(run) if each.here for me in each.workers}
    elsewhere = {me for me in expected if me not in own and files.ran_elsewhere(me)}
    there -= elsewhere
    for me in sorted((expected - elsewhere) ^ there):
        if me < count:
            yield Finding(f"worker {me}: its folder is missing", [me])
        else:
            yield Finding(f"worker {me}: it has a folder, but the run had {count} workers", [me])
    for me in sorted(there):
        file = RunFolder(run).worker(me).ledger.name
        kept = [ledger for (worker, _), ledger in sorted(ledgers.items()) if worker == me]
        activity = _describe_activity(me, ledgers, results)
        if not kept and activity:
            yield Finding(f"worker {me}: {file} is empty or missing, but {activity}", [me])
        if kept and not kept[-1].closed and results.get(me, AuditedResult()).merged_among:
            yield Finding(f"worker {me}: the end of {file} is missing, with its merge", [me])


def _count_workers(run: Path) -> int | None:
    config = RunFolder(run).config
    if not config.is_file():
        return None
    count = toml.read(config).get("workers")
    if not (isinstance(count, int) and 1 <= count < 10**6):
        raise DamagedFile(f"{config}: workers = {count!r} is not a number of workers")
    return count


def _describe_activity(me: int, ledgers: Ledgers, results: Results) -> str:
    """Describe the evidence that worker `me` trained or exchanged; empty if there is none."""
    if steps := results.get(me, AuditedResult()).steps:
        return f"the worker has made {steps} steps"
    others = {other for (other, _), b in ledgers.items() if any(me in key[:2] for key in b.chunks)}
    return f"worker {min(others)} has exchanged with it" if others else ""


# the merge


def _check_single_merge(
    merges: Mapping[WorkerEpoch, MergeEntry], results: Results
) -> Iterator[Finding]:
    told = [sorted(merge.among) for merge in merges.values()]
    told += [sorted(each.merged_among) for each in results.values() if each.merged_among]
    sets = sorted({tuple(each) for each in told}, key=len, reverse=True)
    if len(sets) > 1:
        each = "; ".join(f"of workers {', '.join(map(str, among))}" for among in sets)
        yield Finding(f"there are {len(sets)} merged models instead of one: {each}")
