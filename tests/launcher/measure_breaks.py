"""Measures the loss that breaks cost, for docs/measurements.md.

    pytest -s tests/launcher/measure_breaks.py

It needs root and idle cores: the result depends on the steps that pass while a machine starts. So
no part of the tests runs it.
"""

from pathlib import Path

import pytest

from decent.files.writing import read_json
from launcher.homes import Homes
from launcher.people import Person
from launcher.test_friends import LINE, SCRIPT

pytestmark = pytest.mark.real


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_four_machines_and_a_night_lose_little(three: Homes, tmp_path: Path, seed: int) -> None:
    """None is there from start to end. The third loses power, and is the first to return, with an
    old model. The first never returns, so its line leads nowhere but to the local network."""
    for number, name in enumerate("bcdef", 3):
        three.add_computer(1, name, number)
    a, b, c, d, e, f = (Person(three, name, tmp_path) for name in "1bcdef")
    common = "--seed", str(seed), "--wait", "1", "train.py", "--steps"
    for person in (a, e):
        (person.folder / "train.py").write_text(SCRIPT)
    a.start("launch", "--invite", "3", *common, "2400")
    join = "join", a.reads(LINE), "--yes", "--set", "runtime.checkpoint_s=5"
    b.start(*join)
    a.trains_until(400)
    a.presses_ctrl_c()
    c.start(*join)
    c.trains_until(900)
    three.lose("c")
    b.trains_until(1200)
    b.presses_ctrl_c()

    c.start(*join)
    assert 500 < int(c.reads(r"begins at step (\d+)")) < 1000
    b.start(*join)
    assert int(b.reads(r"begins at step (\d+)")) >= 1200
    b.trains_until(1500)
    d.start(*join)
    d.trains_until(1)
    b.presses_ctrl_c()
    c.ends()
    d.ends()
    assert c.model == d.model
    summary = read_json(d.run_folder / "summary.json")
    assert len(summary["machines"]) == 4
    work = sum(each["own_steps"] for each in summary["machines"])

    e.start("launch", "--invite", "1", *common, str(work // 2))
    f.start("join", e.reads(LINE), "--yes")
    e.ends()
    undisturbed = read_json(e.run_folder / "summary.json")["merged"]["loss"]
    loss = summary["merged"]["loss"]
    print(f"{work} steps in all: loss {loss:.4f}, undisturbed {undisturbed:.4f}")
    assert loss < 1.05 * undisturbed
