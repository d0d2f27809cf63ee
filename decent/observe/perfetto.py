"""Write the traces of a run in the format that ui.perfetto.dev opens.

Each worker is a process there. Its local steps are slices, exchanges last from the first request to
the last reply, and all other events are instants. Times are microseconds of the run.

The format: "Trace Event Format" (Google, 2016).
"""

from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from decent.errors import ConfigError
from decent.files.records import FaultRecord
from decent.files.run_folder import RunFolder
from decent.files.writing import replacing_atomically
from decent.observe.summary import read_summary
from decent.observe.traces import (
    RESTARTED,
    ROUTINE,
    Event,
    check_run_folder,
    find_exchanges,
    read_events,
)

Dict = dict[str, Any]


def write_perfetto(run: Path, file: Path) -> int:
    """Write the events of the run to `file`, and return how many there are.

    Raises ConfigError if there is no trace, and DamagedFile for one that cannot be read.
    """

    if not any(worker.trace.exists() for worker in RunFolder(run).existing_workers()):
        check_run_folder(run)
        remedy = "an ideal simulation and runtime.trace = false write none"
        raise ConfigError(f"{run} has no trace", remedy=remedy)
    count = 0
    separator = b'{"displayTimeUnit":"ms","traceEvents":[\n'
    with replacing_atomically(file) as temporary, temporary.open("wb") as out:
        for event in convert_events(run):
            out.write(separator + msgspec.json.encode(event))
            separator = b",\n"
            count += 1
        out.write(b"\n]}\n")
    return count


def convert_events(run: Path) -> Iterator[Dict]:
    """Yield the events of all workers in Perfetto's format, one worker after the other."""
    files = RunFolder(run)
    deaths: list[FaultRecord] = []
    if files.summary.exists():
        summary = read_summary(files.summary)
        deaths = summary["faults"] + summary["restarts"]
    for worker in files.existing_workers():
        me = worker.me
        here = {"pid": me, "tid": 0}
        yield {"ph": "M", "name": "process_name", "args": {"name": f"worker {me}"}, **here}
        yield {"ph": "M", "name": "process_sort_index", "args": {"sort_index": me}, **here}
        for event in chain(_step_events(read_events(run, me)), _exchange_events(run, me)):
            yield {**event, **here}
        for death in deaths:
            if death["worker"] == me and death["at_s"] is not None:
                yield {**_instant_event(f"died: {death['what']}", death["at_s"]), **here}


def _step_events(trace: Iterator[Event]) -> Iterator[Dict]:
    """Yield a worker's steps as Perfetto's slices, and its rare events as instants."""
    last: Event | None = None
    for event in trace:
        if event.event == "gradient":
            if last is not None and event.steps > last.steps:
                first = last.steps + 1
                name = f"steps {first}–{event.steps}"
                if first == event.steps:
                    name = f"step {first}"
                start = _microseconds(last.s)
                duration = max(0, _microseconds(event.s) - start)
                yield {"ph": "X", "name": name, "cat": "steps", "ts": start, "dur": duration}
            last = event
        elif event.event not in ROUTINE:
            about = {"peer": event.peer} if event.peer >= 0 else {}
            yield _instant_event(event.what or event.event, event.s) | {"args": about}
            if event.what == RESTARTED:
                last = None


def _exchange_events(run: Path, me: int) -> Iterator[Dict]:
    for number, exchange in enumerate(find_exchanges(read_events(run, me))):
        name = f"exchange with worker {exchange.peer}"
        about = {"name": name, "cat": "exchange", "id": f"{me}-{number}"}
        arguments = {"seq": exchange.seq, "unanswered": len(exchange.unanswered)}
        yield {"ph": "b", **about, "ts": _microseconds(exchange.start_s), "args": arguments}
        yield {"ph": "e", **about, "ts": _microseconds(exchange.end_s)}


def _instant_event(name: str, s: float) -> Dict:
    return {"ph": "i", "s": "p", "cat": "events", "name": name, "ts": _microseconds(s)}


def _microseconds(s: float) -> int:
    return round(1e6 * s)
