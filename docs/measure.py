"""Run the commands whose output the pages link to, and store it in docs/results.

The figures of two sweeps replace those in docs/images.

python docs/measure.py [NAME…]
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from experiments.tools.reproduce.provenance import describe_commit

RESULTS = Path(__file__).resolve().parent / "results"
COMMANDS = {
    "round": ["python -m experiments bench round"],
    "memory": ["python -m experiments bench memory -n 4 --averaging gossip --steps 3"],
    "cards": ["python tests/attached/time_cards.py"],
    "statuses": ["python tests/machine/traffic.py"],
    "demo": ["python examples/demo.py"],
    "experts": ["python examples/diffusion_experts.py clothes-unet"],
    "simulators": ["python -m experiments bench simulate -n 100 -n 1000"],
    "commands": ["python -m experiments bench commands"],
    "slow-links": [
        "decent sweep experiments/baselines/digits.toml",
        "python experiments/baselines/at_time.py runs/digits/curves.csv",
    ],
    "skew": ["decent sweep experiments/baselines/skew.toml"],
    "gallery": [
        "decent sweep experiments/baselines/gallery.toml",
        "decent report runs/gallery --x bytes --x seconds --y local_accuracy --y merged_accuracy",
    ],
    "fashion": ["decent sweep experiments/baselines/fashion.toml"],
}
IMAGES = {"gallery": "gallery.svg", "fashion": "sweep.svg"}


def store(name: str) -> None:
    clone = RESULTS.parents[1]
    parts = [f"Measured at commit {describe_commit()}, on {os.cpu_count()} cores.\n"]
    for command in COMMANDS[name]:
        output = subprocess.check_output(shlex.split(command), cwd=clone, text=True)
        parts.append(f"$ {command}\n{output}".replace(f"{clone}{os.sep}", ""))
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / f"{name}.txt").write_text("\n".join(parts))
    if name in IMAGES:
        shutil.copy(clone / "runs" / name / "figure.svg", clone / "docs/images" / IMAGES[name])


if __name__ == "__main__":
    for name in sys.argv[1:] or COMMANDS:
        store(name)
