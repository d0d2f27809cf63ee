"""The arguments, the data and the clock that the three scripts share."""

import argparse
import json
import os
import random
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

REVIEWS = Path(os.environ.get("NLTK_DATA", Path.home() / "nltk_data"), "corpora/sentence_polarity")
SPLITS = {"train": slice(4265), "test": slice(4798, None)}
"""of each class, as in the data set `rotten_tomatoes` of Hugging Face"""

_steps_s: list[float] = []
register_optimizer_step_post_hook(lambda *_: _steps_s.append(time.time()))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", required=True)
    parser.add_argument("--lr", type=float, required=True)
    for name in ("--samples", "--held-out", "--batch", "--seed"):
        parser.add_argument(name, type=int, required=True)
    return parser.parse_args()


def read_reviews(split: str, count: int) -> list[dict[str, str | int]]:
    """Return some sentences of Pang and Lee's reviews from Rotten Tomatoes, always the same."""
    rows: list[dict[str, str | int]] = []
    for label, name in enumerate(["rt-polarity.neg", "rt-polarity.pos"]):
        lines = (REVIEWS / name).read_bytes().splitlines()[SPLITS[split]]
        rows += [{"text": line.decode(errors="replace").strip(), "label": label} for line in lines]
    return random.Random(0).sample(rows, count)


def print_result(loss: float, accuracy: float) -> None:
    """Print the held-out figures, and the times at which each step and the script have ended."""
    times = {"steps_s": _steps_s, "end_s": time.time()}
    print("\nRESULT", json.dumps({"loss": loss, "accuracy": accuracy, **times}), flush=True)
