"""`decent topology optimize` and `show` on large graphs, and their bad input."""

import json
import re
from pathlib import Path

import pytest

from cli.conftest import decent
from decent.topology import load

pytest.importorskip("cvxpy")
pytest.importorskip("clarabel")


def test_optimize_prints_a_table_and_its_progress() -> None:
    done = decent("topology", "optimize", "barbell", "-n", "6", "--total", "2")
    assert done.exit_code == 0, done.stderr
    assert [line.split(":")[0] for line in done.stderr.splitlines()] == [
        "7 edges",
        "6 edges",
        "5 edges",
    ]
    for words in ("equal rates  optimised  ratio", "√(χ₁χ₂), accelerated", "2 of 7", "2–3"):
        assert words in done.stdout


def test_optimize_writes_the_topology_and_prints_json(here: Path) -> None:
    done = decent("topology", "optimize", "wan8", "-o", "fast.toml", "--json")
    assert done.exit_code == 0, done.stderr
    known = json.loads(done.stdout)
    best = load("fast.toml")
    assert [each["rate"] for each in known["topology"]["edges"]] == list(best.rates)
    assert known["total"] == pytest.approx(4.0)
    assert known["gain"] == pytest.approx(
        known["uniform"]["exchanges_needed"] / known["optimised"]["exchanges_needed"]
    )
    assert len(known["dropped"]) == best.rates.count(0.0) == 2
    assert best.names == load("wan8").names
    assert best.source.startswith("rates that minimise")


def test_optimize_can_keep_all_edges() -> None:
    line = ("topology", "optimize", "barbell", "-n", "6", "--keep-edges", "--json")
    assert json.loads(decent(*line).stdout)["dropped"] == []


BAD = {
    "nothing to spend": (["ring", "--total", "0"], ["total = 0.0", "greater than 0"]),
    "not a number": (["ring", "--total", "nan"], ["total = nan", "finite"]),
    "unknown": (["rnig"], ["topology 'rnig'", "Did you mean ring?"]),
    "nonsense in a file": (["odd.toml"], ["odd.toml", "TOML", "Correct the file"]),
    "too large": (["ring", "-n", "100"], ["100 workers", "64 workers"]),
    "one worker": (["ring", "-n", "1"], ["1 worker"]),
    "file of another type": (["ring", "-o", "x.yaml"], ["x.yaml", ".toml, .graphml, .json"]),
    "file that is there": (["ring", "-o", "odd.toml"], ["odd.toml", "exists"]),
    "file in a file": (["ring", "-o", "odd.toml/x.toml"], ["odd.toml/x.toml", "-o"]),
}


@pytest.mark.parametrize("case", BAD)
def test_refused_in_one_line(case: str, here: Path) -> None:
    Path("odd.toml").write_text("nonsense")
    line, words = BAD[case]
    done = decent("topology", "optimize", *line)
    assert done.exit_code == 2, done.stderr
    assert done.stdout == ""
    error = done.stderr.splitlines()[-1]
    assert error.startswith("decent: error: ")
    assert [word for word in words if word not in error] == []
    assert Path("odd.toml").read_text() == "nonsense"
    assert [path.name for path in here.iterdir()] == ["odd.toml"]


def test_show_a_graph_of_many_workers() -> None:
    done = decent("topology", "show", "random_regular", "-n", "1200")
    assert done.exit_code == 0, done.stderr
    assert done.stderr == "computing χ₁ and χ₂ for 1200 workers\n"
    assert "spectral gap λ₂" in done.stdout
    assert len(done.stdout.splitlines()) < 20


def test_show_says_what_it_leaves_out() -> None:
    words = "topology", "show", "star", "-n"
    assert re.search(r"χ₁ and χ₂ +not computed", decent(*words, "20001").stdout)
    done = decent(*words, "20000")
    assert done.stderr == "computing χ₁ for 20000 workers\n"
    assert re.search(r"slowest mode +1 *\n.*resistance +left out.*--json", done.stdout)


def test_json_has_the_figure_that_the_table_leaves_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent.observe.topology.is_chi_2_slow", lambda topology: True)
    words = "topology", "show", "star", "-n", "5"
    assert "left out" in decent(*words).stdout
    assert json.loads(decent(*words, "--json").stdout)["chi_2"] == pytest.approx(0.5)
