"""Notebooks are read as Jupyter reads them, and only their code is compared and sent."""

import json
import sys
from pathlib import Path

import nbformat
import pytest
from hypothesis import given
from hypothesis import strategies as st
from nbformat import v4

from decent import config as configs
from decent.cli.launch import config_and_script
from decent.config import Config
from decent.errors import ConfigError
from decent.inputs import notebook
from decent.inputs.script import IN_WORKER, Script
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends.invitation import OfferedRun
from decent.process.attaching import names_used_in_file
from notebooks.common import make_notebook, write_notebook

SOURCES = st.text(st.sampled_from("x=1 é\n\t%!#'\\"), max_size=20)
CELLS = st.tuples(
    st.sampled_from([v4.new_code_cell, v4.new_markdown_cell, v4.new_raw_cell]), SOURCES
)


@given(
    st.lists(CELLS, max_size=6),
    st.sampled_from(["lists", "strings", "format 3"]),
    st.sampled_from(["utf-8", "utf-8-sig"]),
)
def test_the_code_is_what_jupyter_reads(cells: list, form: str, encoding: str) -> None:
    made = make_notebook([kind(source) for kind, source in cells])
    text = json.dumps(made)
    if form != "strings":
        text = nbformat.writes(made, version=3 if form == "format 3" else 4)
    theirs = [each.source for each in nbformat.reads(text, 4).cells if each.cell_type == "code"]
    ours = notebook.parse_cells(text.encode(encoding), "a.ipynb")
    assert [each.source for each in ours] == [each for each in theirs if each.strip()]
    assert [each.number for each in ours] == [*range(1, len(ours) + 1)]
    assert notebook.parse_cells(notebook.only_code(text.encode(), "a"), "a") == ours


def stored(**changes: object) -> str:
    return json.dumps(make_notebook(["x = 1"]) | changes)


UNUSABLE = {
    "empty": ("", "line 1 column 1"),
    "cut off": (stored()[:-20], "line 1"),
    "conflict of git": ('{\n<<<<<<< HEAD\n"cells": []', "line 2"),
    "web page": ("<!DOCTYPE html>", "line 1"),
    "other JSON": ("[1, 2]", "is not a notebook"),
    "deep JSON": ("[" * 100_000, "is not a notebook"),
    "number as source": (stored(cells=[v4.new_code_cell() | {"source": 1}]), "is not a notebook"),
    "format 5": (stored(nbformat=5), "version 5"),
    "R": (stored(metadata={"kernelspec": {"name": "ir", "language": "R"}}), "notebook in R"),
    "Julia": (stored(metadata={"language_info": {"name": "julia"}}), "notebook in julia"),
    "only text": (stored(cells=[v4.new_markdown_cell("x = 1")]), "has no code"),
}


@pytest.mark.parametrize(("text", "why"), UNUSABLE.values(), ids=UNUSABLE)
def test_an_unusable_notebook_is_refused(tmp_path: Path, text: str, why: str) -> None:
    (tmp_path / "a.ipynb").write_text(text)
    with pytest.raises(ConfigError, match=r"a\.ipynb") as raised:
        Script(file=str(tmp_path / "a.ipynb")).check()
    assert why in str(raised.value)


@pytest.mark.parametrize("line", ["%matplotlib inline", "!pip install x", "y = !ls", "x?"])
def test_magics_need_ipython(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    file = write_notebook(tmp_path / "a.ipynb", ["await f('''\n!text''')", f"x = 1\n{line}"])
    Script(file=str(file)).check()
    monkeypatch.setitem(sys.modules, "IPython", None)
    with pytest.raises(ConfigError, match=r"cell 2, line 2 is not plain.*pip install ipython"):
        Script(file=str(file)).check()


def test_a_notebook_cannot_launch_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(file="a.ipynb", arguments=("--fast",))
    assert config_and_script(("a.ipynb",), None, ("--fast",))[1] == script
    monkeypatch.setenv(IN_WORKER, "run")
    with pytest.raises(ConfigError, match="skip-execution"):
        config_and_script(("a.ipynb",), None, ())


def test_names_are_found_next_to_magics_and_errors(tmp_path: Path) -> None:
    cells = ["!ls\nimport decent", "no Python", "%%time\ndecent.Gossip()", "await later()"]
    names = names_used_in_file(write_notebook(tmp_path / "a.ipynb", cells))
    assert {"decent", "Gossip", "later"} <= names


def load(file: Path) -> Config:
    return configs.load({"workers": 2, "script": {"file": str(file)}})


def test_machines_compare_only_the_code(tmp_path: Path) -> None:
    def settings(*cells: object) -> LaunchSettings:
        return LaunchSettings.of(load(write_notebook(tmp_path / "a.ipynb", cells)), [0])

    has_run = v4.new_code_cell("x = 1", outputs=[v4.new_output("stream", text="1")])
    assert settings("x = 1") == settings(v4.new_markdown_cell("Title"), has_run)
    assert settings("x = 1") != settings("x = 2")


def test_an_invitation_has_the_code_and_its_modules_but_no_output(tmp_path: Path) -> None:
    output = v4.new_output("stream", text="private " * 1_000_000)
    cells = [
        v4.new_markdown_cell("private"),
        v4.new_code_cell("private()", metadata={"tags": ["skip-execution"]}),
        v4.new_code_cell("%%time\n!ls\nimport helper", outputs=[output]),
    ]
    (tmp_path / "helper.py").write_text("import scipy")
    offer = OfferedRun.of(load(write_notebook(tmp_path / "a.ipynb", cells)))
    assert [*offer.files] == ["a.ipynb", "helper.py"]
    assert b"private" not in offer.files["a.ipynb"]
    nbformat.validate(json.loads(offer.files["a.ipynb"]))
    shown = notebook.readable_text(offer.files["a.ipynb"], "a.ipynb")
    assert shown == "# cell 2\n%%time\n!ls\nimport helper\n"
    required = {each.module for each in offer.requirements.libraries if each.required}
    assert {"IPython", "scipy"} <= required


@pytest.mark.parametrize(
    "cell",
    [
        '\npassword = "k9x2m4q7"',
        "\n%env WANDB_API_KEY=k9x2m4q7",
        "\n%env HF_TOKEN k9x2m4q7",
        "\n!tool --password 'k9x2m4q7'",
        f"\n!wandb login {'0a1b2c3d' * 5}",
        "%%bash\nexport API_KEY=k9x2m4q7",
    ],
)
def test_an_invitation_sends_no_secret(tmp_path: Path, cell: str) -> None:
    harmless = "%env HF_TOKEN=$token\npassword = getpass()\n!tool --password {password}"
    with pytest.raises(ConfigError, match=r"a\.ipynb, cell 2, line 2, has a value for"):
        OfferedRun.of(load(write_notebook(tmp_path / "a.ipynb", [harmless, cell])))
