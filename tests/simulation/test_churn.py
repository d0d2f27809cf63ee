"""`decent simulate --churn` replays a trace of machines that join and are lost."""

import csv
import json
from pathlib import Path
from unittest.mock import patch

import pandas as pd
import pytest
from cli.conftest import decent
from hypothesis import given, settings
from hypothesis import strategies as st
from suite.warned import recorded_warnings

import decent as library
from decent.inputs.churn import Change, Churn, read_churn
from decent.runtime.shared.network_model import Network
from decent.worker import Packet
from decent.worker.wire import messages as m

TRACE = (
    "5000,add,a\n5000,add,b\n"
    + "".join(f"6000,add,{name}\n" for name in "cdefg")
    + "9000,remove,a\n9000,remove,d\n16000,add,h\n900000,add,i\n"
)


@pytest.mark.long(unless=["gossip", "diloco"])
@pytest.mark.parametrize("averaging", ["gossip", "all", "diloco", "local-sgd", "pairs"])
def test_a_simulation_follows_its_trace(tmp_path: Path, averaging: str) -> None:
    (tmp_path / "trace.csv").write_text(TRACE)
    words = ["--churn", tmp_path / "trace.csv", "--averaging", averaging, "-o", tmp_path / "run"]
    for setting in (
        "steps=60",
        "simulation.step_s=0.3",
        "runtime.dead_s=5",
        "task.sharding=uniform",
    ):
        words += ["--set", setting]
    done = decent("simulate", "digits", *words, "--json")
    assert done.exit_code == 0, done.output
    summary = json.loads(done.stdout)
    assert summary["merged_among"] == [0, 1, 2, 4, 5, 6]
    assert [count for *_, count in summary["account"]["members"]][-2:] == [5, 6]
    assert summary["merged"]["accuracy"] > 0.7
    assert "before the last 1 lines of the trace" in summary["notices"][0]


@given(
    st.lists(st.sampled_from("abcdef"), max_size=30),
    st.sampled_from(",;\t "),
    st.sampled_from(["utf-8", "utf-8-sig"]),
    st.booleans(),
)
def test_each_machine_of_a_trace_has_a_number_of_its_own(
    tmp_path_factory: pytest.TempPathFactory,
    names: list[str],
    separator: str,
    encoding: str,
    has_header: bool,
) -> None:
    rows = [("time", "event", "node")] if has_header else []
    there: set[str] = set()
    counts = []
    for time, name in enumerate(["first", *names]):
        rows.append((str(time), "remove" if name in there else "add", name))
        there ^= {name}
        counts.append(len(there))
    file = tmp_path_factory.mktemp("trace") / "trace.csv"
    file.write_text("\r\n".join(map(separator.join, rows)), encoding)
    churn = read_churn(file)
    numbers = {*range(churn.first)}
    for change, count in zip(churn.changes, counts[1:], strict=True):
        numbers ^= {change.worker}
        assert len(numbers) == count
    assert churn.workers == max(counts)


@pytest.mark.parametrize("averaging", ["gossip", "all", "diloco", "local-sgd", "pairs"])
@settings(max_examples=3, deadline=None)
@given(st.lists(st.sampled_from("bcd"), max_size=6))
def test_counts_add_up_to_what_the_network_has_carried(
    tmp_path_factory: pytest.TempPathFactory, averaging: str, toggled: list[str]
) -> None:
    there = {"a", "b"}
    came = ["a", "b"]
    lines = ["0,add,a", "0,add,b"]
    for second, name in enumerate(toggled, 1):
        lines.append(f"{1000 * second},{'remove' if name in there else 'add'},{name}")
        came += {name} - there
        there ^= {name}
    folder = tmp_path_factory.mktemp("counts")
    (folder / "trace.csv").write_text("\n".join(lines))
    carried = []
    halves = set()  # of exchanges, without repeats; the model has one chunk
    arrivals = Network.arrivals

    def count(self: Network, packet: Packet, now_s: float) -> list[float]:
        carried.append(0 if packet.payload is None else packet.payload.nbytes)
        sent = packet.message
        if isinstance(sent, m.Request | m.Reply) or (isinstance(sent, m.Mix) and sent.terms.mixes):
            ends = (sent.src, sent.epoch), (sent.dst, sent.to_epoch)
            starter = ends[isinstance(sent, m.Reply)]
            number = (sent.generation, sent.seq) if isinstance(sent, m.Mix) else (starter, sent.seq)
            halves.add((*ends, number))
        return arrivals(self, packet, now_s)

    chosen = {"task": "consensus", "averaging": averaging, "steps": 80, "runtime.dead_s": 2}
    chosen |= {"simulation.churn": str(folder / "trace.csv"), "simulation.records": 20}
    with patch.object(Network, "arrivals", count):
        run = library.run(simulate=True, out=folder / "run", settings=chosen)
    rows = [*run.summary["workers"], *run.summary.get("lost_machines", [])]
    rows = [each for each in rows if each["steps"] is not None]
    assert sorted(each["name"] for each in rows) == sorted(came)
    assert sum(each["bytes"]["sent"] for each in rows) == sum(carried)
    whole = sum((to, sender, number) in halves for sender, to, number in halves) / 2
    ends = 2 if averaging == "gossip" else 1  # that count an exchange
    completed = sum(each["exchanges"]["completed"] for each in rows) / ends
    assert whole - 3 * len(toggled) <= completed <= whole  # a lost machine's edges may be busy
    curve = run.outcome["curve"]
    for key in "bytes", "exchanges", "gradients":
        assert [each[key] for each in curve] == sorted(each[key] for each in curve)
    assert curve[-1]["gradients"] > 0.75 * 80


TIMES = {
    "time_ms": [0, 90_000, 180_000],
    "seconds": [0, 90, 180],
    "Elapsed (min)": [1.0, 2.5, 4.0],
    "timeInHours": [0, 0.025, 0.05],
    "timestamp": pd.to_datetime([0, 90, 180], unit="s"),
}


@given(
    st.sampled_from([*TIMES]),
    st.permutations(range(4)),
    st.fixed_dictionaries(
        {
            "sep": st.sampled_from(",;\t"),
            "index": st.booleans(),
            "quoting": st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
        }
    ),
    st.booleans(),
)
def test_a_trace_is_read_as_pandas_writes_it(
    tmp_path_factory: pytest.TempPathFactory,
    time: str,
    order: list[int],
    options: dict[str, object],
    has_zone: bool,
) -> None:
    names = "Paris, rack 1", "7", "Paris, rack 1"
    columns = {time: TIMES[time], "event": ["add", "add", "remove"], "node": names, "zone": 3}
    frame = pd.DataFrame(columns).iloc[:, [k for k in order if has_zone or k < 3]]
    file = tmp_path_factory.mktemp("trace") / "trace.csv"
    frame.to_csv(file, **options)
    with recorded_warnings() as said:
        churn = read_churn(file)
    assert churn == Churn(1, 2, (Change(90, True, 1), Change(180, False, 0)))
    assert churn.names == names
    assert ["'zone', which was ignored" in str(each.message) for each in said] == [True] * has_zone


def test_an_assumed_unit_is_named(tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text("time,event,name\n0,add,a\n30,add,b")
    with pytest.warns(UserWarning, match="as milliseconds"):
        assert read_churn(tmp_path / "trace.csv").changes == (Change(0.03, True, 1),)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (None, "trace.csv"),
        ("", "has no machine"),
        ("0,add,a\n5,reboot,a", "line 2, column 2, has 'reboot'"),
        ("0;add;a\n30.000;add;b", "line 2, column 1, has 30.000, which may be"),
        ("soon,add,a", "line 1, column 1, has 'soon'"),
        ("0,add,a\n5,add,a", "line 2 adds 'a' again"),
        ("0,add,a\n5,remove,b", "line 2 removes 'b', which is not there"),
        ("0,add,a\n5,remove,a", "line 2 removes the last machine"),
        ("5,reboot,a\n6,add,a", "line 1, column 2, has 'reboot'"),
        ('0,add,"a\n5,add,b', "line 1 opens a quote"),
        ('{"data": [1, 2, 0]}', "has no machine that is added"),
        pytest.param("".join(f"0,add,{k}\n" for k in range(200_000)), "65,535", id="too many"),
        pytest.param("#" * 2**25, "larger than 16 MiB", id="too large"),
    ],
)
def test_a_bad_trace_gets_one_error(tmp_path: Path, text: str | None, error: str) -> None:
    if text is not None:
        (tmp_path / "trace.csv").write_text(text)
    done = decent("simulate", "--churn", tmp_path / "trace.csv", "-o", tmp_path / "run")
    assert done.exit_code == 2
    assert error in " ".join(done.stderr.split())
    assert not (tmp_path / "run").exists()
