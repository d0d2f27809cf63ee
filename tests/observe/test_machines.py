"""Every machine shows all machines of its run."""

from __future__ import annotations

import re
from io import StringIO
from itertools import count
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from decent import observe
from decent.files.machines import Machine, MembershipRecord, State, read_machines, write_machines
from decent.observe import machines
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
    ("batch_sizes", "ratio", "shares"),
    [((8, 32), "3.0", ["33", "67"]), ((0, 0), "1.5", ["67", "33"]), ((8, 0), "1.5", ["67", "33"])],
)
def test_work_is_counted_in_samples_if_all_know_them(
    batch_sizes: tuple[int, int], ratio: str, shares: list[str]
) -> None:
    pair = [
        member(name, me, own_steps=steps, steps_per_s=steps / 10, batch_size=batch_sizes[me])
        for me, (name, steps) in enumerate([("a", 200), ("b", 100)])
    ]
    assert f"have done {ratio} times" in machines.describe_total_work(pair)
    assert f"do {ratio} times" in machines.describe_present_work(pair)
    assert re.findall(r"(\d+) %", shown(machines.machines_table(pair))) == shares
    pair[1].state = "lost"
    assert machines.describe_present_work(pair) == ""


@given(st.text(), st.lists(st.text(), max_size=3), st.integers(60, 200))
def test_names_and_arguments_are_only_text(name: str, arguments: list[str], width: int) -> None:
    hostile = Machine(name=f"\x1b[2J<b>{name}", arguments=["[red]\u202e<script>", *arguments])
    text = shown(machines.machines_table([hostile], width), width)
    assert all(line.replace("\t", "").isprintable() for line in text.split("\n"))
    html = markup.html_table(machines.machines_table([hostile]))
    assert {*re.findall(r"</?(\w+)", html)} <= {"div", "table", "thead", "tbody", "tr", "th", "td"}


def test_the_view_tells_who_comes_and_goes(tmp_path: Path) -> None:
    console = Console(file=StringIO(), width=100)
    view = observe.LiveView(console, "run", clock=count().__next__, folder=tmp_path)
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
