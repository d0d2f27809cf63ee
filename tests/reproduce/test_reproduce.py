"""`python -m experiments reproduce` on a tiny experiment: what it writes, and what it refuses."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from decent.errors import ConfigError
from experiments.__main__ import main
from experiments.tools.reproduce.experiment import Experiment, check_figures, find_figure
from experiments.tools.reproduce.table import format_cell

RUN = """
title = "A tiny experiment"
claim = "Twice two is four."
[full]
factor = 2
other = "kept"
[fast]
factor = 1
"""
EXPECT = """
[[check]]
figure = "products.0"
about = 4.0
within = 0.1
says = "twice two"
fast = { at_most = 2 }

[[check]]
figure = "kept"
at_least = 1
says = "fast runs keep what they do not change"
"""
PROGRAM = """
def measure(settings, progress):
    progress("multiplying", 0.5)
    products = [2 * settings["factor"]]
    table = [{"factor": settings["factor"], "product": float(products[0])}]
    return {"products": products, "kept": settings["other"] == "kept", "table": table}

def plot(figures, folder):
    from decent.observe import style
    figure, axes = style.panels(1)
    axes.plot([1, 2], [1, figures["products"][0]])
    style.save(figure, folder / "products.svg")
"""
README = "# Tiny\n\n<!-- measured -->\nold\n<!-- /measured -->\n\nThe end.\n"


@pytest.fixture
def tiny(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create the only experiment, change to another folder, and return the experiment's."""
    folder = tmp_path / "experiments" / "tiny-sum"
    folder.mkdir(parents=True)
    files = {"run.toml": RUN, "expect.toml": EXPECT, "experiment.py": PROGRAM, "README.md": README}
    for name, text in files.items():
        (folder / name).write_text(text)
    monkeypatch.setattr("experiments.tools.reproduce.experiment.HOME", folder.parent)
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return folder


def reproduce(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["reproduce", *arguments])


def figures(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "figures.json").read_text())
    return found


def test_the_list_names_experiments_and_claims(tiny: Path) -> None:
    done = reproduce("--list")
    assert done.exit_code == 0
    assert "tiny-sum" in done.stdout
    assert "Twice two is four." in done.stdout
    [entry] = json.loads(reproduce("--list", "--json").stdout)
    assert entry["name"] == "tiny-sum"


def test_a_full_run_writes_results_and_the_page(tiny: Path) -> None:
    done = reproduce("tiny-sum")
    assert done.exit_code == 0, done.output
    assert "ok      twice two: 4, expected 4 ± 0.1" in done.stdout
    assert "multiplying" in done.stderr
    found = figures(tiny / "results")
    assert found["figures"]["products"] == [4]
    assert found["settings"] == {"factor": 2, "other": "kept"}
    assert (tiny / "results" / "products.svg").read_text().startswith("<?xml")
    page = (tiny / "README.md").read_text()
    assert "| factor | product |\n| --: | --: |\n| 2 | 4 |" in page
    assert page.endswith("The end.\n")
    assert "old" not in page


def test_plots_are_reproducible_to_the_byte(tiny: Path) -> None:
    reproduce("tiny-sum", "-o", "one")
    reproduce("tiny-sum", "-o", "two")
    assert Path("one/products.svg").read_bytes() == Path("two/products.svg").read_bytes()


@pytest.mark.parametrize(
    ("arguments", "folder"),
    [(["--fast"], "runs/reproduce-tiny-sum-fast"), (["-o", "there"], "there")],
)
def test_other_runs_leave_the_page_alone(tiny: Path, arguments: list[str], folder: str) -> None:
    assert reproduce("tiny-sum", *arguments).exit_code == 0
    assert figures(Path(folder))["fast"] is (arguments == ["--fast"])
    assert (tiny / "README.md").read_text() == README
    assert not (tiny / "results").exists()


def test_the_outcome_as_json(tiny: Path) -> None:
    found = json.loads(reproduce("tiny-sum", "--fast", "--json").stdout)
    assert found["ok"] is True
    assert found["figures"]["products"] == [2]
    assert found["checks"][0]["value"] == 2


@pytest.mark.parametrize("file", ["expect.toml", "run.toml"])
def test_an_unexpected_figure_fails_the_run(tiny: Path, file: str) -> None:
    with (tiny / file).open("a") as checks:
        checks.write(EXPECT.replace("4.0", "5.0").replace('"kept"', '"gone"'))
    done = reproduce("tiny-sum")
    assert done.exit_code == 1
    assert "MISSED  twice two: 4, expected 5 ± 0.1" in done.stdout
    assert "missing, expected ≥ 1" in done.stdout


def test_an_unknown_name_is_refused_with_a_suggestion(tiny: Path) -> None:
    done = reproduce("tiny-sun")
    assert done.exit_code == 2
    assert "experiment 'tiny-sun'" in done.stderr
    assert "Did you mean tiny-sum?" in done.stderr


def test_an_experiment_is_found_by_its_folder(tiny: Path) -> None:
    own = tiny.rename(tiny.parents[1] / "own")
    assert reproduce(str(own), "--fast").exit_code == 0


@pytest.mark.parametrize(
    ("file", "text", "message"),
    [
        ("run.toml", "title = 1", "run.toml"),
        ("expect.toml", EXPECT.replace("within", "without"), "without"),
        (
            "expect.toml",
            EXPECT.replace("within = 0.1", ""),
            "cannot be bounded by about. Use at_least",
        ),
        ("experiment.py", "measure = None", "no attribute 'plot'"),
        ("README.md", "# Tiny\n", "no place for the table"),
    ],
)
def test_a_broken_folder_is_refused(tiny: Path, file: str, text: str, message: str) -> None:
    (tiny / file).write_text(text)
    done = reproduce("tiny-sum")
    assert done.exit_code == 2
    assert message in done.stderr
    assert not (tiny / "results").exists()


def test_a_folder_that_cannot_be_created_is_refused_before_the_run(tiny: Path) -> None:
    Path("file").write_text("precious")
    done = reproduce("tiny-sum", "-o", "file/out")
    assert done.exit_code == 2
    assert "multiplying" not in done.stderr
    assert Path("file").read_text() == "precious"


def test_an_interrupted_run_writes_nothing(tiny: Path) -> None:
    (tiny / "experiment.py").write_text(PROGRAM + "    raise KeyboardInterrupt\n")
    assert reproduce("tiny-sum").exit_code == 130
    assert not (tiny / "results").exists()
    assert (tiny / "README.md").read_text() == README


def test_cells_are_formatted() -> None:
    values = [True, 1234567, 0.123456, 12345.6, 1e-9, None, float("nan"), "ring"]
    expected = ["yes", "1,234,567", "0.123", "12,346", "1e-09", "–", "–", "ring"]
    assert [format_cell(value) for value in values] == expected
    measured = [(0.77612, 0.0012), (64.8, 12.3), (1.72, 0.0)]
    cells = [format_cell({"mean": mean, "spread": spread}) for mean, spread in measured]
    assert cells == ["0.776 ± 0.001", "65 ± 12", "1.72"]


def test_figures_are_found_by_their_path() -> None:
    assert find_figure({"a": [{"b": 3}]}, "a.0.b") == 3
    assert find_figure({"a": [{"b": 3}]}, "a.1.b") is None
    assert find_figure({"a": 1}, "a.b") is None


def test_a_figure_that_is_not_a_number_fails_its_check(tmp_path: Path) -> None:
    path, experiment = tmp_path / "expect.toml", Experiment(tmp_path)
    path.write_text('[[check]]\nfigure = "a"\nat_most = 1\nsays = "small"\nfast = false\n')
    checks = experiment.checks()
    for value in (float("nan"), "0", None):
        assert not check_figures(checks, {"a": value}, fast=False)[0].ok
    assert check_figures(checks, {"a": 0}, fast=True) == []
    path.write_text("check = 1")
    with pytest.raises(ConfigError, match=r"expect\.toml"):
        experiment.checks()


def test_a_wide_table_loses_no_figure_in_the_terminal(tiny: Path) -> None:
    row = {f"a very long heading number {k}": f"{700 + k} ± 0.25" for k in range(7)}
    program = PROGRAM.replace('"table": table', f'"table": [{row}]')
    (tiny / "experiment.py").write_text(program)
    shown = reproduce("tiny-sum", "--fast").stdout
    assert "…" not in shown
    assert all(str(700 + k) in shown for k in range(7))


def test_a_part_writes_its_own_table_and_leaves_out_what_only_plots_need(tiny: Path) -> None:
    (tiny / "other_sum.py").write_text(PROGRAM)
    (tiny / "other_sum.toml").write_text('plot_only = ["products"]' + RUN + EXPECT)
    (tiny / "README.md").write_text(README + "<!-- other-sum -->\n<!-- /other-sum -->\n")
    assert reproduce("other-sum").exit_code == 0
    page = (tiny / "README.md").read_text()
    assert page.startswith(README + "<!-- other-sum -->\n\n| factor | product |")
    assert figures(tiny / "results/other-sum")["figures"].keys() == {"kept", "table"}
    assert (tiny / "results/other-sum/products.svg").exists()
    assert reproduce("other-sum", "-o", "out").exit_code == 0
    assert "products" in figures(Path("out"))["figures"]
