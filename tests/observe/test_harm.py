"""A machine whose data spoil the model is named, and no honest one is."""

import math
from io import StringIO
from itertools import count
from pathlib import Path

import pytest
from rich.console import Console

from decent.files.machines import MembershipRecord, write_machines
from decent.observe import harm
from decent.observe.live import LiveView

Curve = list[tuple[int, float]]


def curve(first: float, last: float, start: int = 0, stop: int = 300) -> Curve:
    steps = range(start, stop, 5)
    return [(step, last + (first - last) * math.exp((start - step) / 40)) for step in steps]


def members(*curves: Curve) -> list[MembershipRecord]:
    return [
        MembershipRecord(name=f"pc {me}", id=str(me), workers=[me], state="training", losses=losses)
        for me, losses in enumerate(curves)
    ]


LEARNS = curve(2.3, 0.8)
HARMFUL = {
    "wrong labels": [LEARNS, curve(2.3, 2.5)],
    "among several": [LEARNS, curve(2.3, 1.2), curve(2.3, 2.4)],
    "after a late start": [LEARNS, curve(2.7, 2.6, start=100)],
}
HONEST = {
    "harder data": [curve(2.3, 0.1), curve(2.3, 1.8)],
    "harder data after a late start": [LEARNS, curve(1.7, 1.7, start=100)],
    "another language": [curve(2.0, 1.5), curve(6.0, 4.0)],
    "nobody learns": [curve(1.0, 1.0), curve(2.3, 2.3)],
    "too few steps": [LEARNS, curve(2.3, 2.3, stop=60)],
    "the other has left early": [curve(2.3, 0.8, stop=100), curve(2.3, 2.3)],
    "negative losses": [curve(-1.0, -5.0), curve(-1.0, -0.8)],
    "no losses": [LEARNS, []],
    "alone": [curve(2.3, 2.3)],
}


@pytest.mark.parametrize("case", HARMFUL)
def test_a_harmful_machine_is_found(case: str) -> None:
    machines = members(*HARMFUL[case])
    assert harm.find_harmful_machine(machines).machine is machines[-1]


@pytest.mark.parametrize("case", HONEST)
def test_an_honest_machine_is_not_accused(case: str) -> None:
    assert harm.find_harmful_machine(members(*HONEST[case])) is None


def test_the_live_view_names_it_once_with_the_command(tmp_path: Path) -> None:
    write_machines(tmp_path, members(*HARMFUL["wrong labels"]))
    console = Console(file=StringIO())
    with LiveView(console, "run", clock=count(0, 10).__next__, folder=tmp_path) as show:
        for step in range(3):
            show([{"worker": 0, "state": "training", "step": step}])
    assert console.file.getvalue().count("pc 1 (worker 1) probably harms the model") == 1
    assert "decent invite --remove 'pc 1'" in console.file.getvalue()
