"""Parse the hosts of `--hosts`, from the command line or from a file. No host is contacted.

berlin:2,me@oslo:4      the same in a file, on one or more lines
berlin slots=2          as MPI writes it
berlin,2                a table, with or without a header such as `host,workers`
"""

import re
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from decent.errors import ConfigError, InputWarning
from decent.files import limits, text_files
from decent.inputs.tables.grid import TITLES, read_grid
from decent.inputs.tables.notes import BadLine, Notes, reporting
from decent.inputs.tables.rows import DELIMITERS, Row
from decent.inputs.tables.values import ERROR, NUMBER, TOTALS, column_name

MAX_BYTES = limits.MIB
HEADINGS = (
    "host",
    "hosts",
    "hostname",
    "hostnames",
    "host_name",
    "address",
    "ip",
    "ip_address",
    "machines",
    "nodes",
)
"""names of the column with the hosts that no machine is likely to have"""
NAMES = (*HEADINGS, "name", "machine", "node", "server")
COUNTS = ("workers", "worker", "num_workers", "slots", "processes", "count", "n", "gpus")
"""names of the column with the numbers of workers; the first that a table has counts"""
HOST = re.compile(r"""((?!-)[^\s:,;|`*#="'\[\]]+)(?::0*([1-9]\d{0,5})(?:\.0+)?)?""")
IPV6 = re.compile(r"::|(?:[0-9a-f]{1,4}:){7}", re.IGNORECASE)
SECTION = re.compile(r"\[[^]]*]")
"""the name of a group of hosts, as in Ansible's files"""
COUNT = re.compile(r"\d+(?:\.0+)?")
"""pandas writes 2.0 in a column with gaps"""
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
    if found is None or NUMBER.fullmatch(found[1]):
        raise ConfigError(f"{source}: {entry!r} is not a host", remedy=FORMS)
    host = Host(found[1], int(found[2] or 1))
    doubt = f"{source}: {entry!r} asks for {host.workers} workers, which looks like a port"
    if host.workers > MOST_WORKERS:
        raise ConfigError(doubt, remedy=PORT_ADVICE)
    if host.workers in SSH_PORTS:
        warnings.warn(f"{doubt}. If it is one, {PORT_ADVICE}", InputWarning, stacklevel=1)
    return host


def _read_file(path: Path, source: str) -> list[Host]:
    with limits.naming(source):
        text = "\n".join(map(_plain_line, text_files.read(path, MAX_BYTES).split("\n")))
    hosts: list[Host] = []
    seen = set[str]()
    with reporting(source, ConfigError) as notes:
        grid = read_grid(text, notes, delimiter=max(DELIMITERS, key=text.count))
        rows = [*grid.titles, *grid.filled]
        has_header = any(map(_is_header, grid.filled))
        entries = _entries_in_table if has_header else _entries_in_list
        for line, entry in entries(rows, notes):
            host = _parse_host(entry, f"{source}, line {line}")
            if host.name in seen and ":" in entry:  # schedulers repeat a bare name for each worker
                notes.add("repeated hosts, whose workers were added up", line)
            seen.add(host.name)
            if host.name.lower() in TOTALS and host.workers == sum(each.workers for each in hosts):
                notes.add("a row with the total, which was ignored", line)
            else:
                hosts.append(host)
        if not hosts:
            raise ConfigError(f"{source}: the file has no hosts", remedy=FORMS)
    return hosts


def _plain_line(line: str) -> str:
    """Return a line without its comment, and with :2 for MPI's slots=2; "" if it names a group."""
    line = re.sub(rf"(?!{ERROR.pattern})#.*|\smax[_-]slots\s*=\s*\d+", "", line)
    line = re.sub(r"(?<!\s)\s++slots\s*=\s*", ":", line)
    return "" if SECTION.fullmatch(line.strip()) and not IPV6.search(line) else line


def _is_header(row: Row) -> bool:
    """Return whether a row names columns. A machine may be called "server" or "node" too."""
    names = {*map(column_name, row.cells)}
    if any(map(COUNT.fullmatch, names)):
        return False
    return bool(names & {*HEADINGS} or (names & {*NAMES} and names & {*COUNTS}))


def _entries_in_table(rows: list[Row], notes: Notes) -> Iterator[tuple[int, str]]:
    """Yield HOST or HOST:WORKERS for each row of a table with a header, with its line."""
    names: list[str] = []
    for row in rows:
        if _is_header(row):
            names = [*map(column_name, row.cells)]
            host = next(names.index(each) for each in NAMES if each in names)
            count = next((names.index(each) for each in COUNTS if each in names), len(names))
            for k, name in enumerate(names):
                if name and k not in (host, count):
                    notes.add(f"the column {name!r}, which was ignored")
        elif not names:
            notes.add(TITLES, row.line)
        elif any(row.cells[len(names) :]):
            raise BadLine(row.line, "has more cells than the header", "write host,workers")
        elif row.cell(count):
            yield row.line, f"{row.cell(host)}:{row.cell(count)}"
        else:
            if count < len(names):
                notes.add("hosts without a number of workers, which get one", row.line)
            yield row.line, row.cell(host)


def _entries_in_list(rows: list[Row], notes: Notes) -> Iterator[tuple[int, str]]:
    """Yield HOST or HOST:WORKERS for each host in a file without a header, with its line."""
    filled = {row.line: [cell for cell in row.cells if cell] for row in rows}
    counted = {line for line, cells in filled.items() if cells[1:] and COUNT.fullmatch(cells[-1])}
    for line, cells in filled.items():
        if line in counted:
            cells = [*cells[:-2], ":".join(cells[-2:])]
        elif counted and len(cells) > 1 and ":" not in cells[-1]:
            what = f"has {cells[-1]!r} where other lines have the number of workers"
            raise BadLine(
                line, what, "write a number, or call the columns host,workers", len(cells)
            )
        elif counted and line < min(counted) and ":" not in cells[0]:
            notes.add(f"{cells[0]!r} above the table, which was read as a host", line)
        yield from ((line, cell) for cell in cells)
