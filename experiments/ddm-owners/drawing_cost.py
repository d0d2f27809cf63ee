"""Compare the memory and time of eight experts with those of the base in diffusers alone.

python drawing_cost.py ENSEMBLE STEPS base|experts      prints the peak memory of one drawing
python drawing_cost.py ENSEMBLE STEPS both              prints the ratio of their times
"""

import json
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch

PICTURES = 16
PAIRS = 7


def by_base(folder: Path, steps: int) -> Callable[[], object]:
    from diffusers import DDIMPipeline

    name = json.loads((folder / "ensemble.json").read_text())["base"]
    pipeline = DDIMPipeline.from_pretrained(name)
    return partial(pipeline, PICTURES, num_inference_steps=steps, output_type="np")


def by_experts(folder: Path, steps: int) -> Callable[[], object]:
    from decent.experts.owners import drawing, ensemble
    from decent.experts.owners.base import BasePipeline
    from decent.experts.owners.mixture import STRATEGY

    mixture = ensemble.open_mixture(folder, BasePipeline(ensemble.name_of_base(folder)))
    given = (mixture, STRATEGY, PICTURES, PICTURES, 0, lambda message: None)
    return lambda: [*drawing.draw_batches(*given, steps=steps, ddim=True)]


def seconds(draw: Callable[[], object]) -> float:
    begun_s = time.process_time()
    draw()
    return time.process_time() - begun_s


def peak_memory() -> float:
    """Return that of this process in kB. `getrusage` would include its parent's."""
    return float(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


def main(folder: Path, steps: int, what: str) -> float:
    torch.set_num_threads(1)
    if what != "both":
        draw = by_base(folder, steps) if what == "base" else by_experts(folder, steps)
        draw()
        return peak_memory()
    base = by_base(folder, steps)
    experts = by_experts(folder, steps)
    return statistics.median(seconds(experts) / seconds(base) for _ in range(PAIRS))


if __name__ == "__main__":
    print(main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]))
