"""Write notebooks with Jupyter's library, and run them in a real kernel."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from nbformat import NotebookNode, v4

DECENT = f"{sys.executable} -m decent"
SETUP = """\
import torch
from torch.utils.data import DataLoader, TensorDataset
torch.manual_seed(0)
x = torch.randn(64, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=16, shuffle=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)"""
LOOP = """\
for epoch in range(15):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()"""
RESULT = 'print("RESULT weights", model.weight.round().tolist())'
LEARNED = "RESULT weights [[1.0, 1.0, 1.0, 1.0]]"


def make_notebook(cells: Sequence[str | NotebookNode]) -> NotebookNode:
    """Return a notebook. A string is a cell with that code."""
    nodes = [v4.new_code_cell(each) if isinstance(each, str) else each for each in cells]
    return v4.new_notebook(cells=nodes)


def write_notebook(file: Path, cells: Sequence[str | NotebookNode]) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    nbformat.write(make_notebook(cells), file)
    return file


def run_in_kernel(cells: Sequence[str | NotebookNode], folder: Path) -> list[str]:
    """Run the cells in `folder`, and return the text that each cell with code has shown."""
    notebook = make_notebook(cells)
    client = NotebookClient(notebook, timeout=200, startup_timeout=200, kernel_name="python3")
    variables = os.environ | {"IPYTHONDIR": str(folder / ".ipython")}
    variables.pop("MPLBACKEND", None)
    client.execute(cwd=str(folder), env=variables)
    return [
        "".join(each.get("text") or _plain_data(each) for each in cell.outputs)
        for cell in notebook.cells
        if cell.cell_type == "code"
    ]


def _plain_data(output: NotebookNode) -> str:
    return output.get("data", {}).get("text/plain", "") + "\n"


def results_in(text: str) -> list[str]:
    """Return what follows each word RESULT in an output, with that word."""
    return [line[line.index("RESULT") :] for line in text.splitlines() if "RESULT" in line]
