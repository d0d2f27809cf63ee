"""decent in a cell of a real kernel prints plain lines, asks nothing, and leaves plots alone."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from real.runs import Command, wait_until

from decent.files.run_folder import RunFolder
from decent.inputs.keyboard import OF_JUPYTER
from decent.launcher.rendezvous import RendezvousAddress
from decent.transport.rendezvous_server import RendezvousServer
from notebooks.common import DECENT, LEARNED, LOOP, RESULT, SETUP, run_in_kernel, write_notebook

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_a_cell_joins_the_run_of_a_notebook(tmp_path: Path, place: RendezvousAddress) -> None:
    home = tmp_path / "home"
    write_notebook(home / "a.ipynb", ["import helper\n%matplotlib inline", SETUP, LOOP, RESULT])
    (home / "helper.py").write_text("")
    options = "--invite", "1", "--wait", "1", "--rendezvous", f"{place.host}:{place.port}"
    with closing(RendezvousServer(place.host, place.port, "the secret of a test")):
        inviting = Command(["launch", *options, "-o", "run", "a.ipynb"], home, tmp_path / "output")
        try:
            invitation = RunFolder(home / "run").invitation
            wait_until(invitation.exists, lambda: inviting.output)
            join = f"{DECENT} join {invitation.read_text().strip()} -o run"
            cells = [f"!env -u {OF_JUPYTER} {join}", f"!{join} --yes"]  # first as in an editor
            refused, joined = run_in_kernel(cells, tmp_path)
            assert "# cell 1" in refused
            assert "add --yes" in refused
            assert LEARNED in joined
            assert "\x1b" not in refused + joined
            assert inviting.process.wait(100) == 0, inviting.output
        finally:
            inviting.kill()
    assert RunFolder(tmp_path / "run").merged.read_bytes() == (
        RunFolder(home / "run").merged.read_bytes()
    )


def test_a_run_and_its_report_in_a_kernel(tmp_path: Path) -> None:
    write_notebook(tmp_path / "a.ipynb", [SETUP, LOOP])
    report = "decent.execution.write_report(result);"
    cells = [
        "import decent.execution\nresult = decent.run('a.ipynb', 'run', workers=2)\nresult.ok",
        report,
        f"from matplotlib import pyplot\npyplot.subplots(figsize=(1, 2), dpi=100)\n{report}",
    ]
    shown = run_in_kernel(cells, tmp_path)
    assert shown == ["True\n", "", "<Figure size 100x200 with 1 Axes>\n"]

    # as in an environment that lacks the kernel's backend
    (tmp_path / "run/report.html").unlink()
    for backend in ("inline_of_another_environment", "module://missing.backend_inline"):
        command = [sys.executable, "-m", "decent", "report", "run"]
        variables = os.environ | {"MPLBACKEND": backend}
        subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=200)
    assert "<svg" in (tmp_path / "run/report.html").read_text()
