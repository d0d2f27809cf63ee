"""A script that restores earlier weights, or draws new ones, trains on from them."""

import pytest
from real.runs import Project

from attached.compare import Comparison
from attached.test_loops import changed, press_ctrl_c_at
from decent.user_scripts.training.restores import RestoreDetector

START = """
import copy, torch, toy
torch.manual_seed(0)
model = toy.Sums()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = toy.loader("shuffled", 12)
saved = copy.deepcopy(model.state_dict())

def step(batch, rate=0.1):
    optimizer.param_groups[0]["lr"] = rate
    optimizer.zero_grad()
    loss = model(**batch)["loss"]
    loss.backward()
    optimizer.step()
    return loss.item()
"""
EXPLODE = """
for number, batch in enumerate(loader):
    step(batch, 0.1 if number < 3 else 8.0)
    if number == 5 + toy.ME % 2:  # as if each watched its own loss
        break
"""
SPIKE = """
for epoch in range(4):
    for number, batch in enumerate(loader):
        if step(batch, 1e4 if (epoch, number) == (2, 2) else 0.01) > 100:
            for name, each in model.named_parameters():
                each.data.copy_(saved[name])
"""
TRAIN = """
for epoch in range(3):
    for batch in loader:
        step(batch)
        toy.note(**{f"epoch {epoch}": batch["i"].tolist()})
toy.note_loss(model)
"""
ONLY_WEIGHT = "\nmodel.net.bias.register_hook(torch.zeros_like)"
BY_HAND = """
del optimizer
def step(batch, rate=0.1):
    model.zero_grad()
    model(**batch)["loss"].backward()
    for each in model.parameters():
        each.data -= rate * each.grad
"""
HABITS = {
    "a range test": EXPLODE + "model.load_state_dict(saved)",
    "a new start": EXPLODE + "model.net.reset_parameters()",
    "a roll-back": SPIKE,
    "one layer": ONLY_WEIGHT + EXPLODE + "model.net.weight.data.copy_(saved['net.weight'])",
    "steps by hand": BY_HAND + EXPLODE + "model.load_state_dict(saved)",
}


@pytest.mark.long(unless=["a new start-gossip-2", "a roll-back-gossip-2"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("habit", "averaging", "workers"),
    [
        ("a range test", "all", 2),
        ("a range test", "gossip", 6),
        ("a range test", "local-sgd", 2),
        ("a new start", "gossip", 2),
        ("a roll-back", "all", 3),
        ("one layer", "all", 2),
        ("steps by hand", "gossip", 2),
        ("a roll-back", "gossip", 2),
    ],
)
def test_the_script_ends_as_alone(
    project: Project, habit: str, averaging: str, workers: int
) -> None:
    # Steps of 0.1 s leave time for exchanges. On busy cores, shorter ones make a worse model.
    pause = f"model.pause_s = {0.1 * workers / 12}"
    both = Comparison(project, START + pause + HABITS[habit] + TRAIN)
    run = both.check_same_job(workers, f"averaging={averaging}")
    assert {sample for batch in both.together.noted("epoch 1") for sample in batch} == {*range(120)}
    run.audit()


@pytest.mark.real
def test_a_resumed_script_does_not_restore_over_its_checkpoint(project: Project) -> None:
    habit = HABITS["a range test"].replace(" + toy.ME % 2", "")
    learns_early = changed(TRAIN, "(batch)", "(batch, 0.2 * (epoch < 2))", "range(3)", "range(8)")
    both = Comparison(project, press_ctrl_c_at(28) + START + habit + learns_early)
    both.run_alone()
    both.stop_and_resume(2)
    both.check_loss()


@pytest.mark.parametrize(
    ("usual", "writes", "restores"),
    [
        (0.0, {20: 1.0, 21: 1.0, 50: 0.001}, [20, 21]),
        (0.05, {}, []),
        (0.05, {30: 0.2, 60: 1.0}, [60]),
        (0.0, dict.fromkeys(range(2, 40, 2), 1.0), [2, 6, 10, 18, 26, 38]),
    ],
    ids=["roll-backs", "a clamp", "a clamp and a roll-back", "frequent writes"],
)
def test_restores_are_large_and_rare(
    usual: float, writes: dict[int, float], restores: list[int]
) -> None:
    detector = RestoreDetector()
    assert [k for k in range(1, 100) if detector.is_restore(writes.get(k, usual), k)] == restores
