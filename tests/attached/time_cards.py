"""Time `card.py` on imitated unequal cards: `python tests/attached/time_cards.py [CHECKOUT]`.

A run lasts from the end of its first step until both workers have saved the model.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

CARD = Path(__file__).resolve().with_name("card.py")
CASES = {
    "speeds 2:1": "sample_s=0.004,0.008",
    "room for 40 of 64": "sample_s=0.004 room=64,40",
    "batches of 64 and 32": "batch=64,32",
    "2 s for a new shape": "sample_s=0.003,0.006 new_s=2 epochs=15",
    "fixed costs": "sample_s=0.0005,0.001 fixed_s=0.1,0.2 epochs=15",
    "early overflows": "sample_s=0.002 overflows=2,4",
    "loading meanwhile": "sample_s=0.002 loading_s=0.002 epochs=15",
}


def notes_in(log: str) -> list[dict[str, Any]]:
    return [json.loads(line[5:]) for line in log.splitlines() if line.startswith("NOTE ")]


def covered(workers: list[list[dict[str, Any]]]) -> float:
    """Return the share of the samples of all epochs that a worker has read."""
    steps = [each for notes in workers for each in notes if "read" in each]
    read = {(each["step"] // 10, sample) for each in steps for sample in each["read"]}
    return len(read) / (64 * len({each["step"] for each in steps}))


def measure(arguments: str, checkout: Path, folder: Path) -> str:
    script = [str(CARD), *arguments.split()]
    alone = notes_in(subprocess.check_output([sys.executable, *script], text=True))
    command = [sys.executable, "-m", "decent", "launch", "-n", "2", "-o", "run", *script]
    variables = os.environ | {"PYTHONPATH": str(checkout), "DECENT_NO_DISCOVERY": "1"}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    if done.returncode:
        return f"exit code {done.returncode}: {done.stderr.strip()[-330:]}"
    workers = [notes_in((folder / f"run/workers/{me}/log.txt").read_text()) for me in (0, 1)]
    took_s = max(each[-1]["at_s"] for each in workers) - workers[0][0]["at_s"]
    sooner = json.loads((folder / "run/summary.json").read_text()).get("sooner")
    told = f"{sooner['alone_s'] / sooner['took_s']:.2f}" if sooner else "nothing"
    sizes = [*dict.fromkeys(len(each["read"]) for each in workers[0][:-1])]
    return (
        f"{(alone[-1]['at_s'] - alone[0]['at_s']) / took_s:.2f} times as fast, reported {told}, "
        f"{covered(workers):.0%} of the samples, sizes at worker 0 {sizes}, "
        f"{'one model' if workers[0][-1]['saved'] == workers[1][-1]['saved'] else 'TWO MODELS'}"
    )


if __name__ == "__main__":
    checkout = Path(sys.argv[1]).resolve() if sys.argv[1:] else CARD.parents[2]
    for name, arguments in CASES.items():
        with TemporaryDirectory() as folder:
            print(f"{name}: {measure(arguments, checkout, Path(folder))}", flush=True)
