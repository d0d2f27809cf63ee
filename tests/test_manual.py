"""Run the console blocks of each users' page in one shell, as a reader would paste them."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from sklearn.datasets import dump_svmlight_file

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]
ROOT = Path(__file__).resolve().parents[1]
SHORTER = {
    "experts partition": "--set expert.steps=20 --set router.steps=20",
    "diffusion_experts.py": (
        "--set expert.steps=20 --set router.steps=20 --set partition.experts=2 "
        "--set sampling.steps=2 --set data.validation=0.01"
    ),
    "simulate digits -n 16": "--set steps=100",
    "experts evaluate": "--drawn 50",
    "experts learn": "--steps 3 --batch-size 2",
    "experts combine": "--examples 1",
    "--method ddim": "-n 2 --steps 2",
    "launch finetune": (
        "--set batch_size=1 --set steps=1 --set context=16 --set answers=0 --set test_tokens=32"
    ),
}
"""options that are added to commands which would take minutes"""
NOT_RUN_HERE = {
    "make ": "`make test-all` covers both targets",
    ". .venv/bin/activate": "the tests run in that environment",
    r".venv\Scripts\activate": "it is for Windows",
    "decent launch --invite 1 --wait 1": "launcher/test_friends.py runs it with a second machine",
    "decent experts run clothes --hosts": "experts/test_on_hosts.py runs it with hosts",
}
"""beginnings of commands, with the reason"""
CELL = """
import torch
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for batch in torch.utils.data.DataLoader(torch.randn(64, 4), 8):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
"""
SFT_SETTINGS = """
model_name_or_path: EleutherAI/pythia-14m
dataset_name: chats
output_dir: tuned
max_steps: 3
use_cpu: true
bf16: false
report_to: none
"""


def commands_of(page: Path) -> list[str]:
    blocks = re.findall(r"^```console\n(.*?)^```$", page.read_text(), re.M | re.S)
    return [line for block in blocks for line in block.splitlines()]


def pages_with_commands() -> list[Path]:
    for_users, _ = (ROOT / "docs/index.md").read_text().split("## For developers")
    pages = [ROOT / "docs" / name for name in re.findall(r"\]\(([\w-]+\.md)\)", for_users)]
    return [page for page in (ROOT / "README.md", *pages) if commands_of(page)]


def adapted(command: str) -> str:
    """Return a command in the form that the test runs."""
    if "decent simulate" not in command:  # no other site joins here
        command = command.replace(" --private", " --private --wait 0 --set work.min_sites=1")
    if "pip install" in command:  # it must not change the environment of the tests
        return f'(cd "{ROOT}" && {command} --dry-run)'
    return " ".join([command, *(more for words, more in SHORTER.items() if words in command)])


def write_files_of_reader(page: Path, folder: Path) -> None:
    """Write the files that the page shows, those of the clone, and the reader's own data."""
    for name, text in re.findall(
        r"^```\w+\n# (\w+\.\w+)\n(.*?)^```$", page.read_text(), re.M | re.S
    ):
        (folder / name).write_text(text)
    shutil.copytree(ROOT / "examples", folder / "examples")
    shutil.copy(ROOT / "CHANGELOG.md", folder)
    draws = np.random.default_rng(0)
    for label in ("photos/cat", "photos/dog", "later/fox"):
        (folder / label).mkdir(parents=True)
        for number in range(100):
            pixels = draws.integers(256, size=(32, 32, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / label / f"{number}.png")
    features = draws.uniform(-1, 1, (270, 13))
    dump_svmlight_file(features, features[:, 0] > 0, str(folder / "heart_scale"), zero_based=False)
    cell = {"cell_type": "code", "metadata": {}, "source": CELL}
    notebook = {"nbformat": 4, "metadata": {}, "cells": [cell]}
    (folder / "train.ipynb").write_text(json.dumps(notebook))
    (folder / "sft.yaml").write_text(SFT_SETTINGS)
    (folder / "chats").mkdir()
    rows = [json.dumps({"text": f"Twice {number} is {2 * number}."}) for number in range(40)]
    (folder / "chats/train.jsonl").write_text("\n".join(rows))


@pytest.mark.parametrize("page", pages_with_commands(), ids=lambda page: page.stem)
@pytest.mark.long
def test_every_command_of_a_page_succeeds(page: Path, tmp_path: Path) -> None:
    write_files_of_reader(page, tmp_path)
    commands = [
        adapted(each) for each in commands_of(page) if not each.startswith((*NOT_RUN_HERE,))
    ]
    script = "\n".join([*commands, "wait $!"])  # for the exit code of a command in the background
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    shell = subprocess.Popen(
        ["bash", "-exc", script],
        cwd=tmp_path,
        env=environment,
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        assert shell.wait() == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGTERM)
