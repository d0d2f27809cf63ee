"""Every machine shows all machines of its run."""

import re
from io import StringIO
from itertools import count
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from decent.files.machines import Machine, MembershipRecord, State, read_machines, write_machines
from decent.launcher.machine.own import OwnMachine
from decent.observe import machines
from decent.observe.live import LiveView
from decent.observe.report import markup


def member(name: str, worker: int, state: State = "training", **more: object) -> MembershipRecord:
    return MembershipRecord(
        name=name, id=name, workers=[worker], state=state, here=not worker, **more
    )


def shown(renderable: object, width: int = 100) -> str:
    console = Console(file=StringIO(), width=width, markup=False, emoji=False)
    console.print(renderable)
    return console.file.getvalue()


@pytest.mark.parametrize(
    ("batch_sizes", "shares"),
    [((8, 32), ["33", "67"]), ((0, 0), ["67", "33"]), ((8, 0), ["67", "33"])],
)
def test_work_is_counted_in_samples_if_all_know_them(
    batch_sizes: tuple[int, int], shares: list[str]
) -> None:
    pair = [
        member(name, me, own_steps=steps, steps_per_s=steps / 10, batch_size=batch_sizes[me])
        for me, (name, steps) in enumerate([("a", 200), ("b", 100)])
    ]
    assert re.findall(r"(\d+) %", shown(machines.machines_table(pair))) == shares


@given(st.text(), st.lists(st.text(), max_size=3), st.integers(60, 200))
def test_names_and_arguments_are_only_text(name: str, arguments: list[str], width: int) -> None:
    hostile = Machine(name=f"\x1b[2J<b>{name}", arguments=["[red]\u202e<script>", *arguments])
    text = shown(machines.machines_table([hostile], width), width)
    assert all(line.replace("\t", "").isprintable() for line in text.split("\n"))
    html = markup.html_table(machines.machines_table([hostile]))
    assert {*re.findall(r"</?(\w+)", html)} <= {"div", "table", "thead", "tbody", "tr", "th", "td"}


def test_the_view_tells_who_comes_and_goes(tmp_path: Path) -> None:
    console = Console(file=StringIO(), width=100)
    view = LiveView(console, "run", clock=count().__next__, folder=tmp_path)
    states: list[State] = ["starting", "training", "silent", "training", "lost", "training", "left"]
    for state in states:
        write_machines(tmp_path, [member("a", 0), member("b", 1, state), member("c", 2, "stopped")])
        view([{"worker": 0, "state": "training"}])
    news = re.findall(r"decent: (.*)", console.file.getvalue())
    ends = ["takes part", "does not answer any more", "is back", "has left the run"]
    assert len(news) == len(ends)
    for sentence, end in zip(news, ends, strict=True):
        assert sentence.startswith("b (worker 1)")
        assert sentence.endswith(end)
    assert re.search(r"a \(this\) .*\nb .* left .*\nc .* stopped", shown(view.render([])))


@pytest.mark.parametrize("content", [b"", b"[]", b'{"machines": [{"name": 3}]}'])
def test_a_damaged_list_does_not_keep_a_run_from_continuing(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "machines.json").write_bytes(content)
    assert read_machines(tmp_path) == []


@given(st.lists(st.tuples(st.integers(1, 50), st.integers(1, 64)), min_size=1))
def test_work_counts_each_step_with_the_batch_that_it_had(spans: list[tuple[int, int]]) -> None:
    own = OwnMachine(member("a", 0))
    made = 0
    for steps, size in spans:
        made += steps
        own.update([{"worker": 0, "pid": 1, "own_steps": made, "batch_size": size}], 0.0)
    twice = member("b", 1, own_steps=sum(steps * size for steps, size in spans), batch_size=2)
    table = machines.overview_table([own.describe(), twice], rows=2)
    assert re.findall(r"(\d+) %", shown(table)) == ["33", "67"]


@pytest.mark.parametrize(
    ("planned", "left"), [(1000, "0:01:30 left"), (None, "0:00:10 left in this epoch")]
)
def test_a_default_run_has_one_row_for_each_machine(
    tmp_path: Path, planned: int | None, left: str
) -> None:
    step = 0
    console = Console(file=StringIO(), width=80, height=24, force_terminal=True)
    view = LiveView(console, "run", clock=lambda: step / 10, folder=tmp_path)
    pair = [member("desk", 0, step=91, loss=0.5), member("l" * 32, 1, step=92, loss=0.6)]
    write_machines(tmp_path, pair)
    status = {"worker": 0, "state": "training", "steps": planned, "epoch_end": 200, "loss": 0.777}
    status |= {
        "method": {"schedule": "continuous"},
        "exchanges": 5,
        "means": 5,
        "last_distance": 1.0,
    }
    status |= {"sooner": {"took_s": 10, "alone_s": 15}, "lost": {"small batches": 0.3}}
    for step in (50, 100):
        view([status | {"step": step}])
    text = shown(view.render([status | {"step": step}]), 80)
    assert re.findall(r"training\D+(\d+).* (\S+)\n", text) == [("100", "0.500"), ("92", "0.600")]
    assert not re.search("0.777|exchanges|distance|MB", text)
    assert re.search("1.50 times as fast.*\nlimited by small batches", text)
    assert text.endswith(f"{left}\n")
