"""A script's output looks as it does alone. tmux says what a terminal makes of it."""

import cProfile
import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.observe.terminal.screen import HIDE_CURSOR, Screen
from observe.tmux import open_terminal

pytestmark = pytest.mark.real
PIECES = ["ab", "xyz█", "\n", "\r", "\b", "\x1b[K", "\x1b[2K", "\x1b[2D", "\x1b[3G", "\x1b[32m"]
PIECES += ["\n\n\x1b[A", "\n\x1b[F", "\n\n\x1b[2A", "\x1b[B"]
SCRIPT = """
import os, sys, time, torch
from rich.progress import BarColumn, Progress
from torch.utils.data import DataLoader
from tqdm import tqdm

print("BEGIN", os.get_terminal_size(), sys.stdout.isatty(), "long " * 30)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
form = {"bar_format": "{l_bar}{bar}|{n}", "mininterval": 0, "disable": None}
for epoch in tqdm(range(3), "epochs", **form):
    for x in tqdm(DataLoader(torch.ones(64, 2), 8), "steps", leave=False, **form):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        time.sleep(0.03)
    tqdm.write(f"epoch\\t{epoch}")
with Progress("{task.description}", BarColumn(None), "{task.completed}") as bars:
    tasks = [bars.add_task(name, total=5) for name in ("first", "second")]
    for task in tasks * 5:
        bars.advance(task)
        time.sleep(0.1)
with tqdm(total=2, initial=1, desc="halfway", **form):
    while not os.path.exists("seen"):
        time.sleep(0.1)
torch.save(model.state_dict(), "model.pt")
print("END")
"""


@settings(max_examples=60, deadline=None)
@given(st.lists(st.sampled_from(PIECES), min_size=4, max_size=10), st.integers(1, 9))
def test_codes_have_the_effect_that_they_have_in_a_terminal(
    tmp_path_factory: pytest.TempPathFactory, pieces: list[str], size: int
) -> None:
    output = "".join([HIDE_CURSOR, *pieces, "!"])
    folder = tmp_path_factory.mktemp("codes")
    (folder / "output").write_bytes(f"\x1b[H\x1b[2J\x1b[3J{output}".encode())
    with open_terminal(folder) as terminal:
        terminal.type("cat output; read")
        expected = terminal.wait_for("!").string
    screen = Screen()
    lines = []
    for start in range(0, len(output), size):
        screen.feed(output[start : start + size])
        lines += screen.take_finished_lines()
    assert "\n".join(each.plain.rstrip() for each in lines + screen.open_lines) == expected


@pytest.mark.parametrize("turn", ["\x1b[32m.\x1b[0m|\b", "\x1b[32m.\x1b[0m|\x1b[D\x1b[K"])
def test_the_work_for_a_spinner_grows_with_its_length(turn: str) -> None:
    calls = []
    for turns in (100, 400):
        screen = Screen()
        with cProfile.Profile() as profile:
            screen.feed(turn * turns)
            [line] = screen.open_lines
        calls.append(sum(each.callcount for each in profile.getstats()))
        assert line.markup.rstrip("|") == f"[color(2)]{'.' * turns}[/color(2)]"
    assert calls[1] < 5 * calls[0]


def watch(command: str, folder: Path) -> tuple[str, str]:
    """Return the terminal's text while the script's last bar is open, and after the command."""
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    with open_terminal(folder) as terminal:
        terminal.type(f"{command} train.py; echo exit $?")
        meanwhile = terminal.wait_for(r"halfway: +50%.*\|1").string
        (folder / "seen").touch()
        return meanwhile, terminal.wait_for(r"exit \d").string


@pytest.mark.long
def test_lines_and_bars_are_those_of_the_script_alone(tmp_path: Path) -> None:
    _, alone = watch("python", tmp_path / "alone")
    meanwhile, together = watch("decent launch -n 2", tmp_path / "together")
    assert "\nworker 0: attached to" in together
    own = re.sub(r"(?m)^worker 0.*\n(  .*\n)*", "", together)
    assert (
        own[own.index("BEGIN") : own.index("END")]
        == alone[alone.index("BEGIN") : alone.index("END")]
    )
    assert re.search(r"the script's files:\n +[\d.]+ kB  model.pt\nmerged model", together)
    assert together.count("train loss") == 1
    assert "exit 0" in together
    assert not re.search("graph|means|sent|exchanges|distance", meanwhile + together)
