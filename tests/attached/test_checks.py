"""Scripts whose parts do not simply add up: the difference is repaired, or the run names it."""

import pytest
from real.runs import Project

from attached.compare import LONG_STEPS, Comparison
from attached.scripts import Habits
from attached.test_loops import LOSS, PLAIN, changed
from decent.user_scripts import agreement, own_steps

pytestmark = pytest.mark.real
LOADER = "toy.loader('shuffled', 8)"
SGD = Habits(scheduler="none", optimizer="SGD(model.parameters(), lr=0.03)").script()
SQUARES = '(model.net(batch["x"]) - batch["labels"]).square()[:, 0]'
SLOW = "import toy\ntoy.Sums.pause_s = 0.005\n"
BY_HAND = """
import toy, torch
from safetensors.torch import save_file
torch.manual_seed(0)
model = toy.Sums()
for epoch in range(3):
    for batch in toy.loader('shuffled', 8):
        model.zero_grad()
        model(**batch)["loss"].backward()
        with torch.no_grad():
            for each in model.parameters():
                each -= 0.03 * each.grad
save_file(model.state_dict(), "model.safetensors")
toy.note_loss(model)
"""
ONE_ITERATOR = """
import itertools, toy, torch
class Endless(toy.data.DataLoader):
    def __init__(self):
        order = torch.Generator().manual_seed(3)
        epochs = (torch.randperm(120, generator=order).view(-1, 8) for _ in itertools.count())
        batches = (each.tolist() for epoch in epochs for each in epoch)
        super().__init__(toy.rows(), batch_sampler=batches, **toy.IN_PROCESS)
        self.batches = self._get_iterator()
    def __len__(self):
        return 15
    def __iter__(self):
        return (next(self.batches) for _ in range(15))
"""
REPAIRED = {
    "steps by hand": BY_HAND,
    "a loader with one iterator": ONE_ITERATOR + changed(PLAIN, LOADER, "Endless()"),
    "a loss for each sample": changed(
        SGD, LOSS, f"model(**batch) and {SQUARES}, torch.full([len(batch['i'])], 1 / 8)"
    ),
    "gradients without backward()": changed(
        SGD,
        f"torch.Tensor.backward({LOSS})",
        "model(**batch); model.net.weight.grad, model.net.bias.grad = "
        f"torch.autograd.grad({SQUARES}.sum() / 8, model.parameters())",
    ),
    "clipping": changed(
        SGD,
        *("lr=0.03", "lr=0.5"),
        "optimizer.step()",
        "torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1); optimizer.step()",
    ),
    "few labels": changed(
        Habits(sampler="in order", optimizer="SGD(model.parameters(), lr=0.05)").script(),
        *(f"({LOSS})", f"(model(**batch) and {SQUARES}[batch['i'] % 7 < 3].mean())"),
    ),
    "parts that the script skips": changed(
        BY_HAND,
        *("'shuffled'", "'in order'"),
        'model(**batch)["loss"].backward()',
        'model(**batch)\n        has_label = batch["i"] % 7 < 3\n        if not has_label.any():\n'
        f"            continue\n        {SQUARES}[has_label].mean().backward()",
    ),
}


@pytest.mark.long(unless=["gradients without backward()", "parts that the script skips"])
@pytest.mark.parametrize("habit", REPAIRED)
def test_a_habit_is_served(project: Project, habit: str) -> None:
    both = Comparison(project, LONG_STEPS + REPAIRED[habit])
    if habit == "few labels":  # a worker only estimates how many the other part has
        both.margin = 0.2
    run = both.check_same_job(2)
    both.check_divided(2)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []
    assert "estimated from this worker's samples" in run.log(0)


def test_a_plateau_of_the_training_loss_is_that_of_all_workers(project: Project) -> None:
    """The loss of each half rises in every other epoch; that of the whole only at the end."""
    script = changed(
        SGD,
        *("range(3)", "range(5)", "or 3 *", "or 5 *"),
        "step = 0",
        "step = 0\nplateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)",
        "    model.eval()",
        "    own = (-1) ** (epoch + toy.ME) * (8 - len(batch['i'])) / 2\n"
        "    plateau.step([10, 8, 6, 9, 9][epoch] + own)\n    model.eval()",
    )
    both = Comparison(project, script)
    assert agreement.OTHER_RATE not in both.check_same_job(2).log(0)


def test_all_take_the_rate_of_the_first_worker(project: Project) -> None:
    note = "optimizer.register_step_post_hook(lambda o, *_: toy.note(lr=o.param_groups[0]['lr']))"
    script = changed(SGD, "lr=0.03", "lr=0.03 / (1 + 9 * toy.ME)", "step = 0", f"step = 0\n{note}")
    both = Comparison(project, SLOW + script)
    assert agreement.OTHER_RATE in both.run_together(2).log(0)
    assert both.together.noted("lr", 1)[-10:] == pytest.approx([0.03] * 10)


def test_the_same_whole_batches_are_named(project: Project) -> None:
    batches = "[toy.data.default_collate(toy.rows(8, seed)) for seed in range(15)]"
    run = Comparison(project, SLOW + changed(BY_HAND, LOADER, batches)).run_together(2)
    run.check_merged([0, 1])
    assert agreement.SAME_BATCH in run.summary["notices"]


def test_steps_inside_the_backward_pass_are_named_at_once(project: Project) -> None:
    hook = "lambda p: p.data.sub_(0.03 * p.grad) is p or None"
    script = changed(
        SGD,
        *("step = 0", f"step = 0\nmodel.net.weight.register_post_accumulate_grad_hook({hook})"),
        *("optimizer.step()", "print('made', step, flush=True); step > 9 and optimizer.step()"),
    )
    log = Comparison(project, script).run_together(2).log(0)
    assert log.index(own_steps.STEPS_IN_BACKWARD) < log.index("made 4")


TRIALS = """
import os, random, numpy, torch, unittest.mock
with unittest.mock.patch('os.environ', dict(RANK=os.getpid())):  # it does not know its rank
    import toy
random.seed(0), numpy.random.seed(0), torch.manual_seed(0)

class Buckets(list):
    def __iter__(self):
        return iter(random.sample(self[:], len(self)))

class Augmented(list):
    def __getitem__(self, index):
        return super().__getitem__(index) | {"noise": numpy.random.rand()}

rows = toy.rows(48)
DataLoader = toy.data.DataLoader
for loader in (
    DataLoader(rows, 8, True),
    DataLoader(rows, batch_sampler=Buckets(torch.arange(48).view(6, 8).tolist())),
    DataLoader(Augmented(rows), 8, True, worker_init_fn=numpy.random.seed, **toy.IN_PROCESS),
    [toy.data.default_collate(rows)] * 2,
):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(3):
        for number, batch in enumerate(loader):
            optimizer.zero_grad()
            (model(batch["x"]) - batch["labels"]).square().mean().backward()
            optimizer.step()
            if "noise" in batch and not number:
                toy.note(noise=batch["noise"][0].item())
        with torch.no_grad():
            list(DataLoader(rows, 16))
    toy.note(same=[random.random(), numpy.random.rand(), torch.randperm(9).tolist()])
"""


@pytest.mark.long
def test_trials_are_those_alone_and_augmentations_differ(project: Project) -> None:
    both = Comparison(project, TRIALS)
    both.run_alone()
    both.run_together(2).check_merged([0, 1])
    first, second = {*both.together.noted("worker")}
    for worker in (first, second):
        assert both.together.noted("same", worker) == both.alone.noted("same")
    assert not {*both.together.noted("noise", first)} & {*both.together.noted("noise", second)}


def test_workers_agree_on_a_split_after_one_has_drawn_more(project: Project) -> None:
    script = changed(
        PLAIN, "    model.eval()", "    torch.rand(toy.ME * (not epoch)); model.eval()"
    )
    both = Comparison(project, f"{SLOW}{script}\ntoy.note(split=torch.randperm(9).tolist())")
    assert agreement.OTHER_NUMBERS in both.check_same_job(2).log(0)
    both.check_divided(2)
    assert both.together.noted("split", 0) == both.together.noted("split", 1)
