"""What a script sums over a pass is the figure that it has alone, or its batches are whole."""

from typing import Any

import pytest
import torch
from real.runs import Project

from attached.compare import Comparison
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.sums.passes import PassSums

SIZE = 16
BATCHES = 40
LOOP = """
import collections, time, types
import numpy as np, torch
from torch.nn import functional as f
class Meter:
    def __init__(self):
        self.val = self.avg = self.sum = self.count = 0
    def update(self, value, count=1):
        self.val = value
        self.sum += value * count
        self.count += count
        self.avg = self.sum / self.count
def train():
    {start}
    for number, (x, y) in enumerate(loader()):
        z = model(x)
        loss = f.cross_entropy(z, y, reduction=REDUCTION)
        backward(loss)
        {add}
    return {figure}
"""
HITS = "(z.argmax(1) == y)"
DIVIDED = {
    "a count": ("n = 0", f"n += {HITS}.sum().item()", "n / 640"),
    "a count by int": ("n = 0", f"n += int({HITS}.sum())", "n / 640"),
    "a count in a tensor": ("n = 0", f"n += torch.sum({HITS})", "n.double() / 640"),
    "a count in place": ("n = torch.zeros(1)", f"n += {HITS}.float().sum()", "n / 640"),
    "a count by NumPy": ("n = 0.0", f"n += np.sum({HITS}.numpy())", "n / 640"),
    "a count of its own": ("n = m = 0", f"n += {HITS}.sum().item(); m += len(y)", "n / m"),
    "a count that starts late": (
        "n = m = 0",
        f"n += {HITS}.sum().item() * (number > 19); m += len(y)",
        "n / m",
    ),
    "tokens": ("n = 0", "n += x.numel()", "n"),
    "the latest size": ("n = 0", "n = len(x)", "n == len(x)"),
    "a size that is cleared": ("n = 0", "n = len(x) * (number % 2)", "n == len(x)"),
    "steps": ("n = 0", "n += 1", "n"),
    "samples by the nominal size": ("n = 0", "n += 16", "n"),
    "the step of an event": ("n = 0", "n = number if number % 7 == 0 else n", "n"),
    "a weighted loss": ("s = 0.0", "s += loss.item() * x.size(0)", "s / 640"),
    "a weighted loss in a tensor": ("s = 0", "s += loss.detach() * len(x)", "s / 640"),
    "a share of the mean": ("s = 0", "s += loss.item() * len(x) / 640", "s"),
    "a loss by the nominal size": ("s = 0", "s += loss.item() * 16", "s / 640"),
    "a mean loss": ("s = 0", "s += loss.item()", "s / 40"),
    "a loss that is a sum": ("s = 0", "s += loss.item()", "s / 640"),
    "a sum with a graph": ("s = 0", "e = z.abs().sum(); s += e.item()", "s / 640"),
    "a mean accuracy": ("s = 0", f"s += {HITS}.float().mean().item()", "s / 40"),
    "a fraction of the epoch": ("s = 0", "s += 1 / 40", "s"),
    "a sum that starts again": ("n = 0", "n = n * (number % 25 > 0) + len(x)", "n"),
    "a dictionary": ("d = collections.defaultdict(int)", "d['n'] += len(x)", "d['n']"),
    "a meter": ("m = Meter()", "m.update(loss.item(), len(x))", "m.sum / 640 + m.avg"),
    "meters": (
        "d = {'a': Meter(), 't': Meter()}",
        "d['a'].update(loss.item(), len(x)); time.sleep(1e-3); d['t'].update(number / 1e5)",
        "d['a'].sum / 640",
    ),
    "a list of losses": ("s = []", "s.append(loss.item())", "np.mean(s)"),
    "a list of steps": ("s = []", "s.append(number + 1)", "s[-1]"),
}
WHOLE = {
    "a sum without a name": ("s = 0", "s += z.abs().sum().item()", "s / 640"),
    "steps that vary": ("s = 0", "s += 3 - number % 3", "s"),
    "a list of weighted losses": ("s = []", "s.append(loss.item() * len(x))", "sum(s) / 640"),
    "a list of counts": ("s = []", f"s.append({HITS}.sum().item())", "sum(s) / 640"),
    "predictions": ("s = []", f"s.extend({HITS}.tolist())", "sum(s) / 640"),
    "batches of predictions": ("s = []", f"s.append({HITS})", "torch.cat(s).sum() / 640"),
    "a confusion matrix": ("s = np.zeros((2, 2))", "np.add.at(s, (y, z.argmax(1)), 1)", "s.sum()"),
}


def figure_of(past: Past, habit: str, part: int, seed: int, alone: int = 1) -> tuple[float, str]:
    """Return a loop's figure on a `part` of each batch, and why its batches became whole.

    The first `alone` batches are whole.
    """
    torch.manual_seed(seed)
    sums = PassSums(past)
    size = SIZE
    is_sum = habit == "a loss that is a sum"
    x = torch.randn(BATCHES, SIZE, 2)
    y = (x + 0.3 * torch.randn_like(x)).argmax(2)

    def loader() -> Any:
        nonlocal size
        sums.begin_pass()
        for number in range(BATCHES):
            is_trial = sums.needs_other_size and size < SIZE
            is_whole = number < alone or sums.whole_because or is_trial
            size = SIZE if is_whole else part
            yield x[number, :size], y[number, :size]
            sums.after_batch(size, SIZE)

    scale = torch.ones((), requires_grad=True)
    names = {
        "__name__": "__main__",
        "loader": loader,
        "model": lambda x: scale * x,
        "backward": lambda loss: sums.on_loss(loss, is_sum and size < SIZE),
        "REDUCTION": "sum" if is_sum else "mean",
    }
    start, add, figure = (DIVIDED | WHOLE)[habit]
    exec(compile(LOOP.format(start=start, add=add, figure=figure), "train.py", "exec"), names)
    return float(names["train"]()), sums.whole_because


@pytest.fixture(autouse=True)
def only_the_loop_is_own_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent.user_scripts.sums.variables.is_own_file", "train.py".__eq__)


@pytest.mark.parametrize("part", [4, 8, 13])
@pytest.mark.parametrize("habit", DIVIDED | WHOLE)
def test_a_figure_is_that_of_whole_batches(past: Past, habit: str, part: int) -> None:
    for seed in range(3):
        figure, because = figure_of(past, habit, part, seed)
        assert figure == pytest.approx(figure_of(past, habit, SIZE, seed)[0], rel=0.12)
        assert bool(because) == (habit in WHOLE), because
        assert not because or "`s` in the loop at train.py:15" in because


@pytest.mark.parametrize("habit", [each for each in DIVIDED | WHOLE if "a list" in each])
def test_a_list_is_judged_alike_if_the_batches_are_divided_late(past: Past, habit: str) -> None:
    figure, because = figure_of(past, habit, 8, 0, alone=20)
    assert figure == pytest.approx(figure_of(past, habit, SIZE, 0)[0], rel=0.12)
    assert bool(because) == (habit in WHOLE), because


SCRIPT = """
import toy, torch
from accelerate import Accelerator
torch.manual_seed(0)
model = toy.Sums()
optimizer = torch.optim.SGD(model.parameters(), lr=0.03)
loader = toy.loader({sampler!r}, {size})
accelerator = Accelerator(gradient_accumulation_steps={accumulated})
if {prepares}:
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for epoch in range(3):
    seen = positive = total = 0
    rows = []
    for batch in loader:
        with accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        seen += len(batch["i"])
        total += loss.item()
        {more}
    toy.note(same=[seen, len(rows)])
toy.note_loss(model)
"""
DEFAULTS = {"sampler": "shuffled", "size": 8, "accumulated": 1, "prepares": False, "more": ""}
RUNS = {
    "a plain loop": ({}, ""),
    "processes that load": ({"sampler": "processes"}, ""),
    "one batch in a pass": ({"size": 120}, ""),
    "a stream": ({"sampler": "stream"}, ""),
    "Accelerate": ({"prepares": True}, ""),
    "accumulated batches": ({"prepares": True, "size": 1, "accumulated": 4}, "adds up its losses"),
    "a list": ({"more": "rows += batch['i'].tolist()"}, "`rows` in the loop at train.py:14"),
    "a place in the data": ({"sampler": "in order"}, "`seen` in the loop at train.py:14"),
}


@pytest.mark.real
@pytest.mark.long(unless=["a plain loop", "Accelerate", "a list"])
@pytest.mark.parametrize("name", RUNS)
def test_every_worker_counts_all_samples(project: Project, name: str) -> None:
    options, because = RUNS[name]
    both = Comparison(project, SCRIPT.format(**DEFAULTS | options))
    run = both.check_same_job(2)
    if because:
        assert because in run.log(0)
    else:
        assert both.together.last_batch_sizes(0, 1) & {8, 120}
