"""Read the traces of a run, `workers/<id>/trace.jsonl`: events as typed records, and the exchanges
that they describe.

Traces may take gigabytes. `read_events` can read only the end of one.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from decent.errors import ConfigError
from decent.files import journal
from decent.files.run_folder import RunFolder
from decent.observe.formatting import format_count

ROUTINE = (
    "gradient",
    "exchange",
    "request",
    "reply",
    "apply",
    "decline",
    "skip",
    "rotated",
    "edge added",
    "edge dropped",
)
"""the events of steps, exchanges and edges, which a report does not list"""
RESTARTED = "this worker has restarted"


class Event(msgspec.Struct):
    """One event in a worker's trace file. Missing fields default to 0, -1, None or empty."""

    event: str
    t: float = 0.0
    s: float = 0.0
    began_s: float = 0.0
    steps: int = 0
    peer: int = -1
    seq: int = -1
    chunk: int = -1
    squared: float | None = None
    what: str = ""
    why: str = ""
    number: int = -1
    among: list[int] = []


@dataclass
class TracedExchange:
    """An exchange that a worker has started. In gossip it `is_mutual`: both ends trace it.

    `t` is when it ended, in steps. `squared` is the squared distance between the two models before
    it, ‖xᵢ − xⱼ‖², if that was recorded. `unanswered` holds the chunks without a reply.
    """

    peer: int
    seq: int
    start_s: float
    end_s: float
    t: float = 0.0
    squared: float | None = None
    unanswered: set[int] = field(default_factory=set)
    is_mutual: bool = False


def check_run_folder(run: Path) -> None:
    """Raise ConfigError if this is not the folder of a run."""
    name = RunFolder(run).config.name
    if (run / name).is_file():
        return
    remedy = "give the folder of a run"
    if not run.exists():
        raise ConfigError(f"{run} does not exist", remedy=remedy)
    if not run.is_dir():
        raise ConfigError(f"{run} is a file", remedy=remedy)
    if (run / "sweep.json").is_file():
        remedy = f"give one of the runs in {run / 'runs'}. In Python, decent.SweepResult opens it"
        raise ConfigError(f"{run} is the folder of a sweep", remedy=remedy)
    runs = [file.parent for file in run.glob(f"*/{name}")]
    if runs:  # such as runs/, where they are by default
        newest = max(runs, key=lambda each: each.stat().st_mtime)
        message = f"{run} is a folder with {format_count(len(runs), 'run')}"
        raise ConfigError(message, remedy=f"give one of them, such as {newest}")
    message = f"{run} is not the folder of a run: there is no {name} in it"
    raise ConfigError(message, remedy=remedy)


def read_events(run: Path, worker: int, max_bytes: float = math.inf) -> Iterator[Event]:
    """Yield the events of a worker in their order, from the last `max_bytes` of its trace."""
    files = RunFolder(run).worker(worker)
    left = max_bytes - (files.trace.stat().st_size if files.trace.exists() else 0)
    if left > 0:
        yield from journal.read(files.older_trace, "trace", Event, left)
    yield from journal.read(files.trace, "trace", Event, max_bytes)


def find_exchanges(trace: Iterable[Event]) -> Iterator[TracedExchange]:
    """Yield the exchanges that a worker has started. It has at most one at a time with a peer."""
    latest: dict[int, TracedExchange] = {}  # by peer
    for event in trace:
        exchange = latest.get(event.peer)
        if event.event == "exchange":
            yield TracedExchange(event.peer, event.seq, event.began_s, event.s, is_mutual=True)
        elif event.event == "request":
            if exchange is None or exchange.seq != event.seq:
                if exchange is not None:
                    yield exchange
                exchange = TracedExchange(event.peer, event.seq, event.s, event.s)
                latest[event.peer] = exchange
            exchange.unanswered.add(event.chunk)
        elif exchange and exchange.seq == event.seq and event.event in ("apply", "fault"):
            exchange.end_s = event.s
            exchange.t = event.t
            if event.squared is not None:
                exchange.squared = (exchange.squared or 0.0) + event.squared
            exchange.unanswered.discard(event.chunk)
        elif event.what == RESTARTED:  # it numbers its exchanges from the start again
            yield from latest.values()
            latest.clear()
    yield from latest.values()
