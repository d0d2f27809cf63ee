"""Workers divide only what all of them have, and batches keep an order that a script can know."""

import pytest
from real.runs import Project

from attached.compare import Comparison
from attached.test_checks import LOADER
from attached.test_loops import PLAIN, changed
from decent.errors import InputError
from decent.user_scripts import agreement

pytestmark = pytest.mark.real
OTHER_SPLIT = """
import random, toy
ROWS = toy.rows()
train = random.Random(toy.ME).sample(range(120), 96)
NAMES = [f"{k}.png" for k in random.Random(toy.ME).sample(range(120), 120)]
class Own:
    def __init__(self, chosen):
        self.rows = [ROWS[k] for k in chosen]
    def __len__(self):
        return len(self.rows)
    def __getitem__(self, index):
        return self.rows[index]
class Files:
    def __len__(self):
        return 96
    def __getitem__(self, index):
        return ROWS[int(NAMES[index][:-4])]
class Stream(toy.Stream):
    def __init__(self):
        self.files = NAMES[:96]
"""
OTHER_DATA = {
    "a subset": "toy.data.Subset(ROWS, train), 8, True",
    "a class of the script": "Own(train), 8, True",
    "a subset of other files": "toy.data.Subset(Files(), range(64)), 8, True",
    "a stream of other files": "Stream(), 8",
    "a sampler": "ROWS, 8, sampler=toy.data.SubsetRandomSampler(train)",
}


@pytest.mark.long(unless=["a subset of other files"])
@pytest.mark.parametrize("kind", OTHER_DATA)
def test_other_training_sets_are_refused_before_the_first_step(project: Project, kind: str) -> None:
    loader = f"toy.data.DataLoader({OTHER_DATA[kind]})"
    both = Comparison(project, OTHER_SPLIT + changed(PLAIN, LOADER, loader))
    with pytest.raises(InputError, match="have different training sets"):
        both.run_together(2, may_die=[0, 1])
    assert both.together.noted("same") == []


def test_other_hyperparameters_are_refused(project: Project) -> None:
    both = Comparison(project, changed(PLAIN, "lr=0.1", "lr=0.1, weight_decay=toy.ME"))
    with pytest.raises(InputError, match="weight_decay is 1 at worker 1, but 0 at worker 0"):
        both.run_together(2, may_die=[0, 1])


@pytest.mark.long
def test_private_data_may_differ(project: Project) -> None:
    loader = f"toy.data.DataLoader({OTHER_DATA['a subset']})"
    both = Comparison(project, OTHER_SPLIT + changed(PLAIN, LOADER, loader))
    both.run_together(2, "work.data=private").check_merged([0, 1])


STREAM = """
import random, toy
class Stream(toy.Stream):
    def __iter__(self):
        rows = toy.rows()
        later = rows[{same}:]
        random.Random(toy.ME).shuffle(later)
        return iter(rows[:{same}] + later)
"""
OTHER_ORDER = {
    "a sampler": ("", "toy.rows(), 8, True, generator=torch.Generator().manual_seed(toy.ME)"),
    "a stream": (STREAM.format(same=0), "Stream(), 8"),
    "a stream in a process": (STREAM.format(same=0), "Stream(), 8, **toy.IN_PROCESS"),
    "a stream that differs later": (STREAM.format(same=16), "Stream(), 8"),
}


@pytest.mark.long(unless=["a stream"])
@pytest.mark.parametrize("kind", OTHER_ORDER)
def test_other_batches_are_taken_whole(project: Project, kind: str) -> None:
    start, arguments = OTHER_ORDER[kind]
    script = start + changed(PLAIN, LOADER, f"toy.data.DataLoader({arguments})")
    both = Comparison(project, "import toy\ntoy.Sums.pause_s = 0.01\n" + script)
    run = both.check_same_job(2)
    assert f"not divided, because {agreement.OTHER_BATCH}" in run.log(0) + run.log(1)
    assert len(both.together.noted("read", 0)[-1]) == 8
    if "later" not in kind:
        assert both.together.read(0) == both.alone.read()


CACHE = """
import toy, torch
torch.manual_seed(0)
model = toy.Sums()
optimizer = torch.optim.SGD(model.parameters(), lr=0.03)
generator = torch.Generator()
loader = toy.data.DataLoader({arguments})
{seed}
cache = [batch["i"].tolist() for batch in loader]
for epoch in range(3):
    {seed}
    for step, batch in enumerate(loader):
        toy.note(same=batch["i"].tolist() == cache[step])
        model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
toy.note_loss(model)
"""
KNOWN_ORDER = {
    "in order": ("toy.rows(), 8", "pass"),
    "a stream": ("toy.Stream(), 8", "pass"),
    "a seeded generator": ("toy.rows(), 8, True, generator=generator", "generator.manual_seed(1)"),
    "a global seed": ("toy.rows(), 8, True", "torch.manual_seed(1)"),
}


@pytest.mark.long(unless=["in order"])
@pytest.mark.parametrize("kind", KNOWN_ORDER)
def test_whole_batches_keep_a_known_order(project: Project, kind: str) -> None:
    arguments, seed = KNOWN_ORDER[kind]
    both = Comparison(project, CACHE.format(arguments=arguments, seed=seed))
    assert "shuffle the data" in both.check_same_job(2, "work.batches=whole").log(0)
    assert all(both.alone.noted("same"))
