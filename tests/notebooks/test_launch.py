"""Workers run a notebook as a real kernel does."""

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from launcher.jobs import Statuses
from nbformat import NotebookNode, v4

import decent
from decent.execution import Result
from notebooks.common import (
    LEARNED,
    LOOP,
    RESULT,
    SETUP,
    results_in,
    run_in_kernel,
    write_notebook,
)

pytestmark = pytest.mark.real

PLAIN = [
    v4.new_markdown_cell("# Title\nprint('RESULT markdown')"),
    v4.new_raw_cell("print('RESULT raw')"),
    "",
    "from __future__ import annotations",
    "def f(x: Unknown): ...\nprint('RESULT', f.__annotations__, __name__, '__file__' in dir())",
    "import inspect\nprint('RESULT', repr(inspect.getsource(f)))",
    "'RESULT last expression'",
    "'RESULT hidden';",
    "display('RESULT display')",
    "import asyncio\nqueue = asyncio.Queue()\nawait queue.put('RESULT await')",
    "await queue.get()",
    v4.new_code_cell("print('RESULT skipped')", metadata={"tags": ["skip-execution"]}),
    v4.new_code_cell("1 / 0", metadata={"tags": ["raises-exception"]}),
    "import pickle\nclass Own: ...\nprint('RESULT', type(pickle.loads(pickle.dumps(Own()))))",
    "import matplotlib.pyplot as plt\nplt.plot([1]); plt.show(); plt.plot([2])\n"
    "print('RESULT lines', len(plt.gca().lines))",
    "print('RESULT figures', plt.get_fignums())",
]
MAGICS = [
    "%matplotlib inline\n%config InlineBackend.figure_format = 'retina'",
    "%load_ext autoreload\n%autoreload 2",
    "%%capture\n%env COLOUR=green",
    "import os\nprint('RESULT', os.environ['COLOUR'])",
    "def greet(name):\n    !echo RESULT {name} $COLOUR\ngreet('hello')",
    "!exit 3\nprint('RESULT code', _exit_code)",
    "words = !echo one\nprint('RESULT', words)",
    "%%capture\n!echo RESULT captured",
    "%%bash\necho RESULT bash",
    "%%writefile written.py\nvalue = 7",
    "import written\n%time doubled = 2 * written.value\nprint('RESULT', doubled)",
    "len?",
    "  indented = 1\n  print('RESULT', indented)",
    "if os.path.exists('lock'):\n    !echo again >> commands.txt\n!touch lock",
    "!echo once >> commands.txt",
]
AFTER_TRAINING = [
    "!sleep 1; echo after | tee late.txt >> commands.txt\nprint('RESULT', *open('late.txt'))",
    "%%bash\necho bash >> commands.txt",
]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def launch(cells: Sequence[str | NotebookNode], workers: int, **options: object) -> Result:
    return decent.run(write_notebook(Path("a.ipynb"), cells), "run", workers=workers, **options)


def log(worker: int) -> str:
    return Path(f"run/workers/{worker}/log.txt").read_text()


@pytest.mark.long
def test_two_workers_print_what_a_kernel_prints(tmp_path: Path) -> None:
    cells = [*PLAIN, *MAGICS, SETUP, f"%%time\n{LOOP}", *AFTER_TRAINING, RESULT]
    (tmp_path / "kernel").mkdir()
    expected = results_in("".join(run_in_kernel(cells, tmp_path / "kernel")))
    before = write_notebook(Path("a.ipynb"), cells).read_bytes()
    result = decent.run("a.ipynb", "run", workers=2, compare=True)
    assert result.ok, log(0) + log(1)
    assert result.summary["merged_among"] == [0, 1]
    assert results_in(log(0)) == expected
    assert results_in(log(1))[-2:] == expected[-2:]
    assert expected[-1] == LEARNED
    assert result.summary["compare"]
    assert Path("commands.txt").read_text() == "once\nafter\nbash\n"
    assert Path("a.ipynb").read_bytes() == before


def test_a_plain_notebook_needs_no_ipython(tmp_path: Path) -> None:
    write_notebook(Path("a.ipynb"), PLAIN)
    program = """
import sys
sys.modules["IPython"] = None
from decent.inputs.script import Script
from decent.process.program import run_main
Script(file="a.ipynb").check()
run_main(Script(file="a.ipynb"))
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=200)
    assert results_in(output) == results_in("".join(run_in_kernel(PLAIN, tmp_path)))


NEEDS_A_BROWSER_OR_A_FORK = [
    "%matplotlib widget\n!read answer",
    "from tqdm.notebook import tqdm, trange\nsum(tqdm(trange(3), desc='bar', ncols='100%'))",
    "import torch\nfrom dataclasses import dataclass\nFACTOR = 3",
    "@dataclass\nclass Batch:\n    values: list",
    "class Numbers(torch.utils.data.Dataset):\n"
    "    def __len__(self): return 2\n"
    "    def __getitem__(self, i): return FACTOR * i",
    "for method in ('fork', 'forkserver', 'spawn'):\n"
    "    [batch] = torch.utils.data.DataLoader(Numbers(), 2, num_workers=1,\n"
    "        collate_fn=lambda values: Batch(values), multiprocessing_context=method)\n"
    "    print('RESULT', batch == Batch([0, 3]))",
    "@torch.jit._script.script\ndef double(x): return 2 * x",
]


def test_bars_are_text_and_loaders_get_the_classes_of_the_notebook() -> None:
    assert launch([*NEEDS_A_BROWSER_OR_A_FORK, SETUP, LOOP], 1).ok, log(0)
    assert results_in(log(0)) == ["RESULT True"] * 3
    assert "bar: 100%" in log(0)


def test_a_notebook_with_a_gossip_may_run_commands() -> None:
    cells = [
        "!echo once >> commands.txt\nimport decent",
        SETUP,
        "%%time\ngossip = decent.Gossip(model, optimizer)",
        f"{LOOP}\n        gossip.step()\n        if decent.world().me:\n            !true",
        "gossip.merge();",
    ]
    assert launch(cells, 2).summary["merged_among"] == [0, 1]
    assert Path("commands.txt").read_text() == "once\n"


ERRORS = {
    "plain": ("x = 1\nfail()", 2),
    "after blank lines and a magic": ("\n\n%env A=1\nfail()", 4),
    "timed": ("\n%%time\n\nx = 1\nfail()\nx = 2", 5),
    "timed, at the end": ("%%time\nx = 1\nfail()", 3),
    "awaited": ("import asyncio\nawait asyncio.sleep(0)\nfail()", 3),
    "captured": ("%%capture\nfail()", None),
    "in a script": ("%run -i script.py", None),
}


@pytest.mark.long(unless=["timed", "in a script"])
@pytest.mark.parametrize(("cell", "line"), ERRORS.values(), ids=ERRORS)
def test_an_error_ends_the_worker_and_names_its_cell(cell: str, line: int | None) -> None:
    Path("script.py").write_text("fail()")
    first = "def fail():\n    raise ValueError('wrong')"
    result = launch([first, v4.new_markdown_cell("text"), cell, "print('RESULT')"], 1)
    assert "ValueError: wrong" in result.summary["faults"][0]["what"]
    assert "a.ipynb, cell 1\", line 2, in fail\n    raise ValueError('wrong')" in log(0)
    if line is not None:
        assert f'a.ipynb, cell 2", line {line}, in <module>\n    fail()' in log(0)
    assert "cells.py" not in log(0)
    assert results_in(log(0)) == []


def test_a_syntax_error_names_its_cell() -> None:
    assert not launch(["print('RESULT')", "x = 1\nx = = 2"], 1).ok
    assert results_in(log(0)) == ["RESULT"]
    assert 'a.ipynb, cell 2", line 2\n    x = = 2' in log(0)


@pytest.mark.long
def test_an_interrupted_notebook_resumes() -> None:
    def interrupt(statuses: Statuses) -> None:
        if not Path("go").exists() and all(each["step"] > 5 for each in statuses):
            Path("go").touch()
            os.kill(os.getpid(), signal.SIGINT)

    slow = f"%%time\n{LOOP}\n        time.sleep(0 if os.path.exists('fast') else 0.2)"
    cells = ["!true\nimport os, time", SETUP, slow, RESULT]
    with pytest.raises(KeyboardInterrupt):
        launch(cells, 2, settings={"runtime.checkpoint_every": 1000}, on_status=interrupt)
    assert results_in(log(0)) == []
    Path("fast").touch()
    write_notebook(Path("a.ipynb"), [v4.new_markdown_cell("saved again"), *cells])
    assert decent.run(resume="run").ok, log(0)
    assert results_in(log(0)) == [LEARNED]
