"""Lists of hosts are parsed as they were meant, or the cause is named. No host is contacted."""

from pathlib import Path

import pandas as pd
import pytest

from decent.errors import ConfigError, InputWarning
from decent.inputs.host_list import Host, parse_hosts

pytestmark = pytest.mark.filterwarnings("error::decent.errors.InputWarning")


def read(folder: Path, content: str) -> list[Host]:
    (folder / "hosts").write_text(content)
    return parse_hosts(str(folder / "hosts"))


def test_hosts_in_a_line() -> None:
    assert parse_hosts("a") == [Host("a", 1)]
    assert parse_hosts("a:2,me@10.0.0.1:4") == [Host("a", 2), Host("me@10.0.0.1", 4)]


@pytest.mark.parametrize(
    "text", ["", "a:0", "a:b", "a,,b", "-oProxyCommand=evil", "a b", "a,2", "a:2222", "a[1-4]"]
)
def test_invalid_hosts(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:WORKERS"):
        parse_hosts(text)


@pytest.mark.parametrize(
    "content",
    [
        "# ours\nserver slots=2 max_slots=4\n\nb:3\nc  # the slow one\n",
        "[ours]\nserver:2,b:3\n[theirs]\nc",
        'server,2\n"b",3\n,\nc,\n',
        "server\t2\n b \t 3.0 \nc",
        "host,workers\nserver,2\nb,3\nc,1",
        "sep=;\nGPUs; Node\n2; server\n\n3; b\n1; c",
        "Hostname\nserver:2\nb:3\nc",
        pd.DataFrame({"host": ["server", "b", "c"], "slots": [2.0, 3, 1]}).to_csv(),
    ],
)
def test_hosts_in_a_file(tmp_path: Path, content: str) -> None:
    assert read(tmp_path, content) == [Host("server", 2), Host("b", 3), Host("c", 1)]


def test_a_scheduler_repeats_a_name_for_each_worker(tmp_path: Path) -> None:
    assert read(tmp_path, "node\nnode\n") == [Host("node", 1)] * 2


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("a:2\n[2001:db8::1]:2", "line 2: .* IPv6"),
        ("[2001:db8::1]\na", "line 1: .* IPv6"),
        ("a\n10.0.0.2:2222", "line 2: .* looks like a port"),
        ("[a]:2\nb", "line 1: .* is not a host"),
        ("Rechner,Anzahl\na,2", "line 1, column 2, has 'Anzahl' where"),
        ("a,2\nb;3", "line 1: 'a,2' is not a host"),
        ("host,workers\na,two", "line 2: .* is not a host"),
        ("host,workers\n,2", "line 2: .* is not a host"),
        ("host,workers\na,2,3", "line 2 has more cells"),
        ("a,2E+00\nb,4E+00", r"line 1: '2E\+00' is not a host"),
        ("a,2.5", "line 1: '2.5' is not a host"),
        ("a,2\nb,#DIV/0!", "line 2, column 2, has '#DIV/0!'"),
        ("host,workers\n", "no hosts"),
    ],
)
def test_the_line_of_a_refusal_is_named(tmp_path: Path, content: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        read(tmp_path, content)


@pytest.mark.parametrize(
    ("content", "workers", "cause"),
    [
        ("a:22", [22], "looks like a port"),
        ("a:2\na:2", [2, 2], "repeated hosts.*line 2"),
        ("host,workers\na,2\nb,3\nTotal,5", [2, 3], "total.*line 4"),
        ("Cluster\na,2", [1, 2], "'Cluster' above the table, which was read as a host"),
        ("host,port\na,2222", [1], "column 'port'"),
        ("host,workers\na,\nb,2", [1, 2], "without a number.*line 2"),
    ],
)
def test_doubts_are_named(tmp_path: Path, content: str, workers: list[int], cause: str) -> None:
    with pytest.warns(InputWarning, match=cause):
        assert [host.workers for host in read(tmp_path, content)] == workers
