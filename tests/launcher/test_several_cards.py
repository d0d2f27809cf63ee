"""A friend with several cards joins a run, in real processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from system.imitated_cards import imitate_cards

from decent.files.writing import read_json
from launcher.test_project import write
from launcher.test_second_machine import Person

pytestmark = [pytest.mark.real, pytest.mark.long]
SCRIPT = """
import os, time, torch
card = os.environ.get("CUDA_VISIBLE_DEVICES")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
loader = torch.utils.data.DataLoader(torch.linspace(-1, 1, 240)[:, None], 24, shuffle=True)
for epoch in range(60):
    for x in loader:
        (model(x) - 3 * x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0 if os.path.exists("../enough") else 0.008 * len(x))
print("trained on card", card)
torch.save(model.state_dict(), "result.pt")
"""
LACKS_ROOM = "can run 3 workers, but the run has room for 2"
TRAINS = r"training: .*steps? \d\d"


@pytest.fixture
def people(tmp_path: Path) -> Iterator[tuple[Person, Person]]:
    """An inviter without a card, and a friend with three."""
    write(tmp_path / "inviter", {"fit.py": SCRIPT})
    (tmp_path / "friend").mkdir()
    inviter = Person(tmp_path / "inviter", CUDA_VISIBLE_DEVICES="")
    friend = Person(tmp_path / "friend", **imitate_cards(tmp_path / "cards", 3))
    yield inviter, friend
    for person in (inviter, friend):
        if person.process is not None:
            person.process.kill()
            person.process.wait()


@pytest.mark.parametrize(
    ("before", "options", "workers"),
    [(["-n", "1"], [], 2), ([], ["-n", "1"], 1)],
    ids=["one more after a break", "one fewer after a break"],
)
def test_each_card_gets_a_worker_if_the_run_has_room(
    people: tuple[Person, Person], before: list[str], options: list[str], workers: int
) -> None:
    inviter, friend = people
    inviter.start("launch", "--invite", "2", "--wait", "1", "fit.py")
    code = inviter.reads(r"decent join (\w+)\s")
    friend.start("join", code, "--yes", *before)
    friend.reads(TRAINS)
    friend.presses_ctrl_c()
    assert (LACKS_ROOM in friend.screen) == (not before)
    assert len([*friend.runs[-1].glob("workers/*/log.txt")]) == (1 if before else 2)
    friend.start("join", code, "--yes", *options)
    friend.reads(TRAINS)
    (inviter.folder.parent / "enough").touch()
    for person in people:
        person.ends()
        assert read_json(person.runs[-1] / "summary.json")["merged_among"] == [*range(workers + 1)]
    for card in range(workers):
        log = friend.runs[-1] / f"workers/{card + 1}/log.txt"
        assert f"trained on card {card}" in log.read_text()
    assert (LACKS_ROOM in friend.screen) == (not options)
    ours, theirs = (torch.load(each.folder / "result.pt")["weight"].item() for each in people)
    assert ours == theirs == pytest.approx(3, abs=0.05)
