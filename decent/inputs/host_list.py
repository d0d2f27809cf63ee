"""Parse the hosts of `--hosts`, from the command line or from a file. No host is contacted.

berlin:2,me@oslo:4      the same in a file, on one or more lines
berlin slots=2          as MPI writes it
berlin,2                a table, with or without a header such as `host,workers`
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from decent.errors import ConfigError, InputWarning
from decent.files import limits, text_files
from decent.inputs.tables.delimited import DECLARATION, Table
from decent.inputs.tables.lines import numbered_lines
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.records import Splitter
from decent.inputs.tables.values import column_name

MAX_BYTES = limits.MIB
HEADINGS = ("host", "hosts", "hostname", "hostnames", "host_name", "address", "ip", "ip_address")
"""names of the column with the hosts that no machine is likely to have"""
NAMES = (*HEADINGS, "name", "machine", "node", "server")
COUNTS = ("workers", "worker", "num_workers", "slots", "processes", "count", "n", "gpus")
"""names of the column with the numbers of workers; the first that a table has counts"""
HOST = re.compile(r"""((?!-|\d+(?::|$))[^\s:,;|`*="'\[\]]+)(?::0*([1-9]\d{0,5})(?:\.0+)?)?""")
IPV6 = re.compile(r"::|(?:[0-9a-f]{1,4}:){7}", re.IGNORECASE)
SECTION = re.compile(r"\[[^]]*]")
"""the name of a group of hosts, as in Ansible's files"""
COUNT = re.compile(r"\d+(?:\.0+)?")
"""pandas writes 2.0 in a column with gaps"""
TOTALS = ("total", "sum")
MOST_WORKERS = 999
"""on one host; a larger number is taken for a port"""
SSH_PORTS = (22, 222, 443)
"""smaller numbers that may be meant as ports"""
FORMS = "write HOST:WORKERS,… such as a:2,b:4, or give a file with one on each line"
PORT_ADVICE = "write HOST:WORKERS, and set the host's Port in ~/.ssh/config"


class Host(NamedTuple):
    """A host by the name that ssh knows, and how many workers it runs."""

    name: str
    workers: int


def parse_hosts(text: str) -> list[Host]:
    """Return the hosts in `a:2,me@b:4,c`, or in the file of this name.

    Raises ConfigError if they are invalid, or the file does not exist.
    """
    path = Path(text).expanduser()
    source = f"--hosts {text}"
    if path.is_file():
        return _read_file(path, source)
    if "/" in text or path.suffix in (".txt", ".csv", ".tsv", ".ini", ".cfg", ".toml"):
        raise ConfigError(f"{source}: there is no such file", remedy="check the path")
    return [_parse_host(each.strip(), source) for each in text.split(",")]


def _parse_host(entry: str, source: str) -> Host:
    """Parse HOST or HOST:WORKERS. `source` says where it is written."""
    if IPV6.search(entry):
        raise ConfigError(
            f"{source}: {entry!r} is an IPv6 address, which --hosts does not take",
            remedy="write the host's name or its IPv4 address",
        )
    found = HOST.fullmatch(entry)
    if found is None:
        raise ConfigError(f"{source}: {entry!r} is not a host", remedy=FORMS)
    host = Host(found[1], int(found[2] or 1))
    doubt = f"{source}: {entry!r} asks for {host.workers} workers, which looks like a port"
    if host.workers > MOST_WORKERS:
        raise ConfigError(doubt, remedy=PORT_ADVICE)
    if host.workers in SSH_PORTS:
        _warn(f"{doubt}. If it is one, {PORT_ADVICE}")
    return host


def _read_file(path: Path, source: str) -> list[Host]:
    with limits.naming(source):
        lines = [*map(_without_comment, text_files.read(path, MAX_BYTES).split("\n"))]
    notes = Notes()
    try:
        read = _entries_in_table if any(map(_is_header, lines)) else _entries_in_list
        entries = [*read(lines, notes)]
    except BadLine as error:
        raise ConfigError(f"{source}: {error}", remedy=error.remedy) from None
    if not entries:
        raise ConfigError(f"{source}: the file has no hosts", remedy=FORMS)
    hosts: list[Host] = []
    seen = set[str]()
    workers = 0
    for line, entry in entries:
        host = _parse_host(entry, f"{source}, line {line}")
        if host.name in seen and ":" in entry:  # schedulers repeat a bare name for each worker
            notes.add("repeated hosts, whose workers were added up", line)
        seen.add(host.name)
        if host.name.lower() in TOTALS and host.workers == workers:
            notes.add("a row with the total, which was ignored", line)
        else:
            hosts.append(host)
            workers += host.workers
    if notes.counts:
        _warn(f"{source} has {notes.describe()}")
    return hosts


def _without_comment(line: str) -> str:
    """Return a line without its comment; "" if it only names a group of hosts."""
    line = line.partition("#")[0].rstrip(" ")
    return "" if SECTION.fullmatch(line.strip()) and not IPV6.search(line) else line


def _is_header(line: str) -> bool:
    """Return whether a line names columns. A machine may be called "server" or "node" too."""
    names = {column_name(cell) for cell in re.split(r"[,;\t|]", line)}
    if any(map(COUNT.fullmatch, names)):
        return False
    return bool(names & {*HEADINGS} or (names & {*NAMES} and names & {*COUNTS}))


def _entries_in_table(lines: Sequence[str], notes: Notes) -> Iterator[tuple[int, str]]:
    """Yield HOST or HOST:WORKERS for each row of a table with a header, with its line."""
    table = Table(lines, (*NAMES, *COUNTS), notes)
    name = next((each for each in NAMES if each in table.columns), None)
    count = next((each for each in COUNTS if each in table.columns), "")
    if name is None:
        raise BadLine(1, "does not name the columns", "begin the file with host,workers")
    for line in table.titles:
        notes.add("lines above the header, which were ignored", line)
    for column in table.columns:
        if column not in (name, count, ""):
            notes.add(f"the column {column!r}, which was ignored")
    table.takes_rest = False
    for line, cells, is_too_long in table:
        if is_too_long:
            raise BadLine(line, "has more cells than the header", "write the columns host,workers")
        workers = cells.get(count, "").strip()
        if count and not workers:
            notes.add("hosts without a number of workers, which get one", line)
        yield line, cells[name].strip() + (f":{workers}" if workers else "")


def _entries_in_list(lines: Sequence[str], notes: Notes) -> Iterator[tuple[int, str]]:
    """Yield HOST or HOST:WORKERS for each host in a file without a header, with its line."""
    rows = []
    for number, line in numbered_lines(lines, notes):
        if DECLARATION.match(line):
            continue
        line = re.sub(r"\s+max[_-]slots\s*=\s*\d+", "", line)
        line = re.sub(r"\s+slots\s*=\s*", ":", line.strip())
        splitter = Splitter(max(",;\t", key=line.count), notes, is_spaced=True)
        cells = [cell for cell in splitter.split(number, line, iter(())).cells if cell]
        if cells:
            rows.append((number, cells))
    has_counts = [len(cells) > 1 and bool(COUNT.fullmatch(cells[-1])) for _, cells in rows]
    for (number, cells), has_count in zip(rows, has_counts, strict=True):
        if has_count:
            cells = [*cells[:-2], ":".join(cells[-2:])]
        elif len(cells) > 1 and ":" not in cells[-1] and any(has_counts):
            what = f"has {cells[-1]!r} where other lines have the number of workers"
            raise BadLine(number, what, "write a number, or call the columns host,workers")
        yield from ((number, cell) for cell in cells)


def _warn(message: str) -> None:
    warnings.warn(message, InputWarning, stacklevel=2)
