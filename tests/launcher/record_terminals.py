"""Records both terminals of a run on two hosts, and draws the README's picture from that.

    pytest -s tests/launcher/record_terminals.py

It writes to docs/images. It needs root, tmux and two idle cores, so no part of the tests runs it.
Each host is a network namespace with one core. Halfway, the second one is unplugged for a while.
"""

import os
from html import escape
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download
from observe.tmux import COLUMNS, LINES, open_terminal
from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from launcher.homes import Homes

pytestmark = pytest.mark.real
ROOT = Path(__file__).parents[2]
MODEL = "EleutherAI/pythia-14m"
WITH_TQDM = (
    (ROOT / "examples/distorted_digits.py")
    .read_text()
    .replace("\n\nBATCH_SIZE", "\nfrom tqdm import tqdm\n\nBATCH_SIZE")
    .replace("enumerate(loader)", "enumerate(tqdm(loader))")
    .replace("default=250", "default=1000")
) + 'torch.save(model.state_dict(), "digits.pt")\n'
WITH_TRAINER = f"""\
from pydoc_data.topics import topics

from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

model = AutoModelForCausalLM.from_pretrained("{MODEL}").float()
tokenizer = AutoTokenizer.from_pretrained("{MODEL}")
tokens = tokenizer("".join(topics.values()), return_tensors="pt").input_ids[0]
data = [dict(input_ids=row, labels=row) for row in tokens.unfold(0, 64, 64)]
arguments = TrainingArguments(
    "tuned", max_steps=120, per_device_train_batch_size=16, logging_steps=20, use_cpu=True
)
trainer = Trainer(model, arguments, train_dataset=data)
trainer.train()
trainer.save_model()
"""
MOMENTS = "at the start", "halfway", "after a machine is lost", "at the end"
CELL, ROW, MARGIN = 8.4, 18, 16
"""the width of a character, the height of a line, and the margin of the picture"""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["tqdm", "trainer"])
def test_two_terminals(three: Homes, tmp_path: Path, name: str) -> None:
    snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"])
    three.add_computer(1, "b", 3)
    shells = []
    for host, core in zip("1b", os.sched_getaffinity(0), strict=False):
        (tmp_path / host).mkdir()
        words = "taskset", "-c", str(core), "env", "DECENT_NO_DISCOVERY=", "HF_HUB_OFFLINE=1"
        shells.append(open_terminal(tmp_path / host, three.on_host(host, *words)))
    (tmp_path / "1/train.py").write_text(WITH_TQDM if name == "tqdm" else WITH_TRAINER)
    screens = []
    with shells[0] as desk, shells[1] as laptop:

        def record(at_desk: str, at_laptop: str) -> None:
            desk.wait_for(at_desk)
            laptop.wait_for(at_laptop)
            screens.append((desk.screen, laptop.screen))

        desk.type("decent launch --invite 1 --wait 1 --name desk train.py")
        laptop.type(desk.wait_for(r"decent join \w{20,}")[0] + " --name laptop")
        record("training begins when", r"Run it\?")
        laptop.type("y")
        record(r"(?m)^ 5\d%\|", "")
        three.run("r1", "ip", "link", "set", "to-b", "down")
        record("laptop +lost", "desk +lost")
        three.run("r1", "ip", "link", "set", "to-b", "up")
        record(r"\n\$$", r"\n\$$")
        print(desk.text, laptop.text, sep=f"\n{'=' * COLUMNS}\n")

    with (ROOT / f"docs/images/terminals-{name}.txt").open("w") as file:
        for moment, pair in zip(MOMENTS, screens, strict=True):
            for machine, screen in zip(("desk", "laptop"), pair, strict=True):
                text = Text.from_ansi(screen).plain.replace(str(tmp_path / "b"), "~").rstrip()
                print(f" {machine}, {moment} ".center(COLUMNS, "="), text, "", sep="\n", file=file)
    if name == "tqdm":
        (ROOT / "docs/images/terminal.svg").write_text(draw([pair[0] for pair in screens]))


def draw(screens: list[str]) -> str:
    """Return an SVG that shows the screens in turn. Without animation, it shows the second."""
    width = COLUMNS * CELL + 2 * MARGIN
    height = (LINES + 2) * ROW + 2 * MARGIN
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:g}" height="{height}" '
        f'viewBox="0 0 {width:g} {height}" fill="#ddd">',
        "<style>text{font:14px Menlo,Consolas,'DejaVu Sans Mono',monospace;white-space:pre}"
        "g{animation:show 20s step-end infinite}"
        "@keyframes show{0%{opacity:1}25%,100%{opacity:0}}</style>",
        '<rect width="100%" height="100%" rx="8" fill="#1b1d22"/>',
    ]
    for number, (moment, screen) in enumerate(zip(MOMENTS, screens, strict=True)):
        parts.append(f'<g opacity="{int(number == 1)}" style="animation-delay:{5 * number - 20}s">')
        title = Text.assemble((f"desk, {moment}".center(COLUMNS), "dim"))
        for row, line in enumerate([title, Text(), *Text.from_ansi(screen).split()]):
            parts += draw_line(line, MARGIN + (row + 1) * ROW)
        parts.append("</g>")
    return "\n".join([*parts, "</svg>\n"])


def draw_line(line: Text, y: int) -> list[str]:
    parts = []
    x: float = MARGIN
    for text, style, _ in line.render(Console()):
        look = ""
        if style and style.color and not style.color.is_default:
            look += f"fill:{style.color.get_truecolor(MONOKAI).hex};"
        if style and (style.bold or style.dim):
            look += "font-weight:bold" if style.bold else "opacity:.6"
        if text.strip():
            place = f'x="{x:g}" y="{y}" textLength="{len(text) * CELL:g}"'
            parts.append(f'<text {place} style="{look}">{escape(text)}</text>')
        x += len(text) * CELL
    return parts
