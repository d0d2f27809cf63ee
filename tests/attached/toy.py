"""A regression for scripts that know nothing of decent, with notes of what each process does."""

import json
import os
import sys
import time

import torch
from torch.utils import data

SAMPLES = 120
try:
    ME = int(os.environ["RANK"])
except KeyError:  # the script runs alone
    ME = 0
modelled_s = []
"""the times of the forward passes since the latest step"""


def inject_step_times():
    """Let a worker choose its parts by `modelled_s`, so that they do not depend on the load."""
    chooser = sys.modules["decent.worker.parts.chooser"].PartChooser
    on_step = chooser.on_step

    def on_modelled_step(self, timed, now_s):
        if sum(modelled_s):
            timed = timed._replace(took_s=sum(modelled_s), without_core_s=0.0, growing_s=0.0)
        modelled_s.clear()
        on_step(self, timed, now_s)

    chooser.on_step = on_modelled_step


if "WITHOUT_PAUSES" not in os.environ and "decent.worker.parts.chooser" in sys.modules:
    inject_step_times()


def note(**values):
    with open(f"{os.environ['NOTES']}/{os.getpid()}.jsonl", "a") as file:
        print(json.dumps({"worker": ME, **values}), file=file)


def rows(count=SAMPLES, seed=0):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return [{"i": i, "x": x[i], "labels": x[i].sum(0, keepdim=True)} for i in range(count)]


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(rows())

    def __len__(self):
        return SAMPLES


IN_PROCESS = {"num_workers": 1}
"""for a loader. `Comparison` then gives the script the guards that Python's fork server needs"""


def loader(sampler, size):
    given = rows()
    options = {
        "in order": {},
        "shuffled": {"shuffle": True},
        "weighted": {"sampler": data.WeightedRandomSampler([1.0] * SAMPLES, SAMPLES, False)},
        "subset": {"sampler": data.SubsetRandomSampler(range(13, SAMPLES))},
        "processes": {"shuffle": True, "persistent_workers": True, **IN_PROCESS},
    }
    if sampler == "stream":
        return data.DataLoader(Stream(), size)
    return data.DataLoader(given, size, **options[sampler])


def scheduler(kind, optimizer, steps):
    """Return a scheduler that advances after each step, or after each epoch if it is "halving"."""
    if kind == "halving":
        return torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    return torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1 if kind == "linear" else 1, steps)


def pause(seconds):
    """Let a worker's forward pass take so long. A run alone needs no pauses."""
    if "WITHOUT_PAUSES" not in os.environ:
        modelled_s.append(seconds)
        time.sleep(seconds)


class Sums(torch.nn.Module):
    pause_s = 0.002
    """for each sample, so that dividing a batch pays"""

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def forward(self, i, x, labels):
        if self.training:
            note(read=i.tolist(), noise=torch.rand(()).item())
            pause(self.pause_s * len(i))
        device = self.net.weight.device
        return {"loss": torch.nn.functional.mse_loss(self.net(x.to(device)), labels.to(device))}


def note_loss(model):
    with torch.no_grad():
        note(loss=model.eval()(**data.default_collate(rows(64, 9)))["loss"].item())
