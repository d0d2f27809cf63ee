"""Generators without a seed give all workers one split, and each its own augmentations."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from real.runs import Project
from torch.utils import data

from attached.compare import Comparison
from attached.scripts import Habits
from attached.test_loops import PLAIN, changed, press_ctrl_c_at
from decent.learning.fingerprint import fingerprint_of_attributes
from decent.user_scripts import agreement

LOADER = "toy.loader('shuffled', 8)"
SOURCES = """
import os, random, secrets, tempfile, uuid, numpy as np, torch, toy

MAKERS = {
    "default_rng": lambda: np.random.default_rng().random,
    "np.random.seed": lambda: (np.random.seed(), np.random.rand)[1],
    "random.seed": lambda: (random.seed(), random.random)[1],
    "torch.seed": lambda: (torch.seed(), lambda: torch.rand((), dtype=torch.float64).item())[1],
}

def draw():
    return {name: make()() for name, make in MAKERS.items()}
"""
FOLDS = """
class Augmented(toy.data.Dataset):
    def __init__(self):
        self.rows = toy.rows(32)
        self.kept = {name: make() for name, make in MAKERS.items()}
    def __len__(self):
        return 32
    def __getitem__(self, index):
        kept = {f"kept {name}": each() for name, each in self.kept.items()}
        return self.rows[index] | {"noise": kept | (draw() if MAKES_NEW else {})}

class Shuffled:
    def __init__(self, has_own):
        self.numbers = np.random.default_rng() if has_own else None
    def __iter__(self):
        rest = [*range(32)]
        numbers = self.numbers or np.random.default_rng()
        while rest:
            yield rest.pop(numbers.integers(len(rest)))

splits = np.random.default_rng()
for fold, (processes, MAKES_NEW) in enumerate([(0, False), (0, True), (1, False), (1, True)]):
    toy.note(split=[draw(), splits.random()])
    options = {"num_workers": 1, "multiprocessing_context": "fork"} if processes else {}
    loader = toy.data.DataLoader(Augmented(), 8, sampler=Shuffled(fold % 2), **options)
    model = toy.Sums()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(3):
        for number, batch in enumerate(loader):
            noise = {name: each.tolist() for name, each in batch.pop("noise").items()}
            toy.note(**{f"epoch {fold} {epoch}": batch["i"].tolist()})
            # A whole batch may be the same at both, and two steps show what the steps use.
            if len(batch["i"]) < 8 and (epoch or number > 1):
                toy.note(augmented=noise)
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
        if not toy.ME and not epoch:
            np.random.default_rng()  # as a library does that draws a plot
name = os.path.basename(tempfile.mkdtemp(dir="."))
toy.note(secret=[name, os.urandom(8).hex(), secrets.token_hex(), str(uuid.uuid4())])
"""
NEW_PROCESSES = """
IMPORTED = {name: make() for name, make in MAKERS.items()}

class Augmented(toy.data.Dataset):
    def __init__(self):
        self.rows = toy.rows(32)
        self.pickled = np.random.default_rng()
    def __len__(self):
        return 32
    def __getitem__(self, index):
        kept = {f"kept {name}": each() for name, each in IMPORTED.items()}
        return self.rows[index] | {"noise": kept | {"pickled": self.pickled.random()}}

if __name__ == "__main__":
    loader = toy.data.DataLoader(Augmented(), 8, num_workers=1)
    model = toy.Sums()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(2):
        for batch in loader:
            noise = {name: each.tolist() for name, each in batch.pop("noise").items()}
            if len(batch["i"]) < 8:
                toy.note(augmented=noise)
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
"""


def numbers_in(notes: list[dict[str, list[float]]]) -> set[float]:
    return {number for note in notes for each in note.values() for number in each}


@pytest.mark.real
def test_splits_and_samplers_are_common_and_augmentations_are_not(project: Project) -> None:
    both = Comparison(project, SOURCES + FOLDS)
    run = both.run_together(2)
    noted = both.together.noted
    assert run.summary["notices"] == []
    assert noted("split", 0) == noted("split", 1)
    assert len({number for each, _ in noted("split", 0) for number in each.values()}) == 4 * 4
    for fold in range(4):
        epochs = [noted(f"epoch {fold} {epoch}") for epoch in (1, 2)]
        assert epochs[0] != epochs[1]
        for batches in epochs:
            assert {sample for each in batches for sample in each} == {*range(32)}
    assert len(noted("augmented")) > 16
    assert not numbers_in(noted("augmented", 0)) & numbers_in(noted("augmented", 1))
    assert not {*noted("secret", 0)[0]} & {*noted("secret", 1)[0]}


@pytest.mark.real
def test_no_augmentation_repeats_in_processes_that_import_the_script(project: Project) -> None:
    """That is how Python starts a loader's processes by default."""
    both = Comparison(project, SOURCES + NEW_PROCESSES)
    both.run_together(2)
    notes = both.together.noted("augmented")
    numbers = [number for note in notes for each in note.values() for number in each]
    assert len(notes) > 8
    assert len({*numbers}) == len(numbers)


@pytest.mark.long
@pytest.mark.real
def test_a_resumed_run_has_its_split(project: Project) -> None:
    script = SOURCES + "print('split', draw())\n" + press_ctrl_c_at(20) + PLAIN
    Comparison(project, script).stop_and_resume(2)
    first, *others = re.findall("^split .*", project.run.log(0) + project.run.log(1), re.MULTILINE)
    assert others == [first] * 3


@pytest.mark.real
def test_data_that_cannot_be_compared_are_named(project: Project) -> None:
    script = changed(PLAIN, LOADER, "[*toy.loader('in order', 8)]")
    assert agreement.DATA_UNSEEN in Comparison(project, script).run_together(2).log(0)


EVALUATES_FIRST = {
    "plain": ("step = 0", "step = 0\nmodel.eval(); [model(**each) for each in loader]"),
    "accelerate": ("step = 0", "step = 0\nmodel.eval(); [model(**each) for each in loader]"),
    "transformers": ("trainer.train()", "trainer.evaluate(); trainer.train()"),
    "lightning": ("trainer.fit(", "trainer.validate(module, loader); trainer.fit("),
}
AFTER_EACH_STEP = """
import torch, numpy, toy
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(lambda *_: toy.note(late=numpy.random.rand()))
"""


@pytest.mark.long(unless=["accelerate"])
@pytest.mark.real
@pytest.mark.parametrize("framework", EVALUATES_FIRST)
@pytest.mark.usefixtures("preloaded")
def test_workers_are_no_twins_after_an_evaluation(project: Project, framework: str) -> None:
    script = changed(Habits(framework).script(), *EVALUATES_FIRST[framework])
    both = Comparison(project, AFTER_EACH_STEP + script)
    both.check_same_job(2)
    both.check_divided(2)
    for name in ("noise", "late"):
        same = {*both.together.noted(name, 0)} & {*both.together.noted(name, 1)}
        assert len(same) <= 3  # two steps show what is used, and a later pass may begin whole


@pytest.mark.real
def test_numbers_that_are_drawn_between_a_step_and_a_sampler_differ(project: Project) -> None:
    sampler = "type('Own', (toy.data.RandomSampler,), {})(range(120))"
    script = changed(
        PLAIN,
        *(LOADER, f"toy.data.DataLoader(toy.rows(), 8, sampler={sampler})"),
        *("step += 1", "step += 1; toy.note(late=random.random())"),
    )
    both = Comparison(project, "import random" + script)
    both.run_together(2)
    assert not {*both.together.noted("late", 0)[1:]} & {*both.together.noted("late", 1)[1:]}


IN_ONE_PROCESS = """
import copy, multiprocessing, pickle, sys
from decent.runtime.shared import patching
from decent.runtime.training_process import seeding, unseeded
from decent.runtime.world import World
seeding.seed_script(World())
assert not patching.missing

def after_restart(function):
    unseeded.SEEDS.restart(7)
    return function()

assert after_restart(draw) == after_restart(draw)
assert after_restart(draw) == after_restart(lambda: np.random.RandomState(42) and draw())

def seeded():
    return [random.Random(42), np.random.default_rng(42), np.random.RandomState(42)]

copies = copy.deepcopy(seeded())
unseeded.CREATED.update()
unseeded.CREATED.reseed()
assert [each.random() for each in copies] == [each.random() for each in seeded()]

if "fork" in multiprocessing.get_all_start_methods():
    def in_fork():
        with multiprocessing.get_context("fork").Pool(1) as pool:
            return pool.apply(draw)
    first, second = after_restart(lambda: [in_fork(), in_fork()])
    assert first != second and first == after_restart(in_fork)

saved = torch.Generator(), torch.seed, random.seed, np.random.default_rng, np.random.default_rng()
assert b"decent" not in pickle.dumps(saved)

def with_opacus():
    unseeded.SEEDS.is_on = True
    kept = {name: make() for name, make in MAKERS.items() if not name.endswith("random.seed")}
    sys.modules.pop("opacus", None)
    import opacus
    return {*(each() for each in kept.values()), *draw().values()}

assert not after_restart(with_opacus) & after_restart(with_opacus)
"""


def test_seeded_generators_forks_and_private_noise(tmp_path: Path) -> None:
    (tmp_path / "opacus.py").touch()
    script = changed(SOURCES, ", toy", "") + IN_ONE_PROCESS
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=300)


class Holder(data.Dataset[Any]):
    def __init__(self, held: Any) -> None:
        self.held = held
        self.cache = [None] * 40 + [np.random.default_rng().random()] * 10

    def __len__(self) -> int:
        return 50


HELD = {
    "a tensor": lambda rows, folder: torch.tensor(rows),
    "numbers": lambda rows, folder: np.array(rows),
    "paths": lambda rows, folder: [Path(folder, f"{each}.png") for each in rows],
    "an array of paths": lambda rows, folder: np.array([f"{folder}/{each}.png" for each in rows]),
    "pairs": lambda rows, folder: [(f"{folder}\\{each}.png", 0) for each in rows],
    "columns": lambda rows, folder: {"tokens": [[1, each] for each in rows]},
    "a subset": lambda rows, folder: data.Subset(Holder(None), rows),
    "tensors": lambda rows, folder: data.TensorDataset(torch.tensor(rows)),
    "joined": lambda rows, folder: data.ConcatDataset([Holder(rows), Holder(None)]),
}


@pytest.mark.parametrize("kind", HELD)
def test_the_samples_of_any_class_are_compared(kind: str) -> None:
    def digest(first: int, folder: str) -> int:
        return fingerprint_of_attributes(Holder(HELD[kind]([*range(first, first + 50)], folder)))

    assert digest(0, "here") == digest(0, "there") != digest(1, "here")
