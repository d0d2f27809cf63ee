"""Runs on imitated cards (see `card.py`), and scripts that fail on their parts."""

import shutil
from typing import Any

import pytest
import torch
from real.runs import Project

from attached.compare import TOY, Comparison
from attached.scripts import Habits
from attached.test_loops import KILLED, PLAIN, changed
from attached.time_cards import CARD, covered, notes_in

pytestmark = pytest.mark.real
Notes = list[dict[str, Any]]


def launch(project: Project, arguments: str, **options: Any) -> list[Notes]:
    script = changed(
        "import toy\n" + CARD.read_text(),
        *("sys.argv[1:]", repr(arguments.split())),
        *("shapes.add(", "toy.modelled_s.append(took_s); shapes.add("),
        *("epochs += 1", "epochs += 1; toy.modelled_s.append(card['pause_s'])"),
    )
    shutil.copy(TOY, project.folder)
    run = project.launch(script, 2, **options)
    return [notes_in(run.log(me)) for me in (0, 1)]


def train(project: Project, arguments: str) -> list[Notes]:
    """Return the notes of each worker's steps, after checking that both have saved one model."""
    workers = launch(project, arguments)
    project.run.check_merged([0, 1])
    assert project.run.summary["restarts"] == []
    for notes in workers:
        torch.testing.assert_close(torch.tensor(notes[-1]["saved"]), project.run.merged["weight"])
    return [notes[:-1] for notes in workers]


def sizes(notes: Notes) -> list[int]:
    return [len(each["read"]) for each in notes]


@pytest.mark.long
def test_parts_follow_the_time_of_the_card_in_few_even_sizes(project: Project) -> None:
    fast, slow = train(project, "sample_s=0.003,0.009 new_s=0.6 epochs=7")
    assert 42 <= sorted(sizes(fast)[-5:])[2] <= 52
    assert len({*sizes(fast)}) <= 5
    assert not any(size % 2 for size in sizes(fast + slow))
    assert covered([fast, slow]) == 1
    assert [each["step"] for each in fast] == [each["step"] for each in slow]


@pytest.mark.long(unless=["sample_s=0.002 pause_s=1 epochs=5-pauses"])
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("sample_s=0.0005 fixed_s=0.1 epochs=7", "small batches"),
        ("sample_s=0.002 pause_s=1 epochs=5", "pauses"),
    ],
)
def test_the_summary_names_what_has_limited_the_gain(
    project: Project, arguments: str, expected: str
) -> None:
    train(project, arguments)
    lost = project.run.result_of(0)["lost"]  # on a loaded machine, busy cores may cost even more
    assert max(["small batches", "pauses"], key=lambda cause: lost.get(cause, 0)) == expected
    assert project.run.summary["limited_by"][0] in (expected, "busy cores", "waiting")


def test_a_single_worker_has_nothing_to_complain_of(project: Project) -> None:
    run = project.launch(CARD.read_text().replace("sys.argv[1:]", "['epochs=1']"), 1)
    [message] = [line for line in run.log(0).splitlines() if line.startswith("worker 0")]
    assert message.endswith("it is the only worker")
    assert "limited_by" not in run.summary


def test_a_machine_that_does_not_help_is_left_out(project: Project) -> None:
    fast, _ = train(project, "sample_s=0.0002 fixed_s=0.05,0.3 epochs=8")
    assert {*sizes(fast)[-40:]} == {64}
    [notice] = project.run.summary["notices"]
    assert "worker 1 had no part of the last steps: a step takes" in notice


@pytest.mark.long(unless=["rooms0"])
@pytest.mark.parametrize("rooms", [(64, 40), (20, 64), (40, 40)])
def test_a_small_card_takes_a_small_part(project: Project, rooms: tuple[int, int]) -> None:
    workers = train(project, f"room={rooms[0]},{rooms[1]} epochs=2")
    assert covered(workers) == 1
    assert sum(sum(sizes(each[1:])) for each in workers) <= 20 * 64
    assert project.run.summary["notices"] == []


def test_a_batch_that_fits_on_no_cards_together_ends_the_run(project: Project) -> None:
    launch(project, "room=20,20 epochs=6", may_die=[0, 1])
    assert "have memory for only" in project.run.faults[0]


def test_a_card_with_room_for_only_the_smallest_part_measures_a_summed_loss(
    project: Project,
) -> None:
    train(project, "batch=16 room=64,9 batch_norm=1 summed=1 epochs=3 sample_s=0.005")
    assert "decent assumes" not in project.run.log(0) + project.run.log(1)


@pytest.mark.long
def test_a_small_fast_card_takes_as_much_as_its_memory_allows(project: Project) -> None:
    fast, _ = train(project, "room=48,64 tells_memory=1 sample_s=0.002,0.006 epochs=5")
    assert 40 <= max(sizes(fast)) <= 48
    assert project.run.log(0).count("do not fit in memory") == 1


def test_samples_that_no_card_has_room_for_are_named(project: Project) -> None:
    train(project, "room=20 epochs=1")
    [notice] = project.run.summary["notices"]
    assert "memory for only 32 of the 64 samples" in notice


@pytest.mark.long
def test_a_later_lack_of_memory_lowers_the_part(project: Project) -> None:
    _, small = train(project, "room=64,24 shrinks_at=12 sample_s=0.003")
    assert sizes(small)[-1] == 16


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [
        "room=20,64",
        "room=64,20 batch=256",
        "room=64,24 shrinks_at=12",
        "room=64,24 shrinks_at=12 plain_error=1",
    ],
)
def test_a_script_that_halves_its_batch_keeps_that_of_the_largest_card(
    project: Project, arguments: str
) -> None:
    workers = launch(project, f"{arguments} retries=1 sample_s=0.003")
    project.run.check_merged([0, 1])
    assert project.run.summary["notices"] == []
    assert workers[0][-1]["saved"] == workers[1][-1]["saved"]
    assert [each[-2]["step"] for each in workers] == [99, 99]
    # A trial takes whole batches for up to two steps, which may be the last ones.
    step = min((-2, -3, -4), key=lambda step: len(workers[0][step]["read"]))
    last = [each[step]["read"] for each in workers]
    assert len({*last[0], *last[1]}) == 64
    assert all(1 < len(each) < 64 for each in last)


FINDS_BATCH = """
import json, os, time, torch, transformers
ME = int(os.environ["RANK"])

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        step = trainer.state.global_step
        if ME and len(x) > 6 and step >= FULL_AT:
            raise RuntimeError("CUDA out of memory.")
        print("NOTE", json.dumps({"size": len(x), "step": step}))
        is_alone = len(x) == 16 and step > 5
        time.sleep(1 if is_alone else 0.01 * len(x))
        return {"loss": (super().forward(x) - labels).square().mean()}

rows = [{"x": torch.ones(1) * k / 64, "labels": torch.zeros(1)} for k in range(64)]
args = transformers.TrainingArguments(
    "out", max_steps=80, per_device_train_batch_size=16, auto_find_batch_size=True,
    report_to=[], disable_tqdm=True, use_cpu=True, save_strategy="no",
)
trainer = transformers.Trainer(Model(1, 1), args, train_dataset=rows)
trainer.train()
"""


@pytest.mark.long
@pytest.mark.parametrize("full_at", [0, 5])
@pytest.mark.usefixtures("preloaded")
def test_a_trainer_that_finds_its_batch_size_takes_part(project: Project, full_at: int) -> None:
    """Worker 0 is slow until worker 1 is back."""
    script = FINDS_BATCH.replace("FULL_AT", str(full_at))
    run = project.launch(script, 2)
    run.check_merged([0, 1])
    assert run.summary["notices"] == []
    large, small = (notes_in(run.log(me)) for me in (0, 1))
    assert large[-1]["step"] == small[-1]["step"] == 79
    step = -2 if large[-1]["size"] == 16 else -1  # the last one may be a trial on a whole batch
    assert large[step]["size"] + small[step]["size"] == 16


def test_a_batch_that_all_scripts_halve_stays_halved(project: Project) -> None:
    workers = train(project, "room=64 batch=256 retries=1 epochs=2")
    assert covered(workers) == 1
    assert "starts again" not in project.run.log(0) + project.run.log(1)
    assert project.run.summary["notices"] == []


def test_a_halved_batch_that_decent_cannot_replace_is_named(project: Project) -> None:
    script = CARD.read_text().replace(
        "sys.argv[1:]", "['room=64,40', 'shrinks_at=5', 'retries=1', 'epochs=1']"
    )
    [notice] = project.launch(script, 2, "work.batches=whole").summary["notices"]
    assert "worker 1 has lacked memory, and decent could not give it a smaller part" in notice


@pytest.mark.long(unless=["12"])
@pytest.mark.parametrize("shrinks_at", [0, 12])
def test_a_card_that_spills_takes_what_fits(project: Project, shrinks_at: int) -> None:
    arguments = f"room=64,20 spills=8 shrinks_at={shrinks_at} tells_memory=1"
    _, small = train(project, f"{arguments} sample_s=0.004 epochs=4")
    assert all(8 <= size <= 20 for size in sizes(small)[-15:])
    assert "starts again" not in project.run.log(1)
    assert project.run.summary["notices"] == []


@pytest.mark.long(unless=["20"])
@pytest.mark.parametrize("room", [1, 20])
def test_cards_that_need_to_spill_lose_no_samples(project: Project, room: int) -> None:
    workers = train(project, f"room={room} spills=2 tells_memory=1 epochs=3")
    assert covered(workers) == 1
    assert project.run.summary["notices"] == []


@pytest.mark.long
def test_a_size_that_the_script_cannot_bear_ends_no_run(project: Project) -> None:
    workers = train(project, "multiple=32 sample_s=0.002,0.0035")
    assert "starts again with multiples of 32" in project.run.log(0) + project.run.log(1)
    assert workers[0][-1]["loss"] < 0.01


@pytest.mark.long
def test_workers_that_all_fail_on_their_parts_keep_their_training(project: Project) -> None:
    fails = "if step == 30 and len(batch['i']) < 8: toy.time.sleep(1); raise ValueError"
    script = changed(PLAIN, "optimizer.step()", f"{fails}\n            optimizer.step()")
    both = Comparison(project, script)
    both.run_alone()
    run = both.run_together(2)
    run.check_merged([0, 1])
    assert all("starts again with whole ones" in run.log(me) for me in (0, 1))
    both.check_same_result()
    both.check_saved_is_merged()


def test_different_batch_sizes_stop_the_run(project: Project) -> None:
    workers = launch(project, "batch=64,32 sample_s=0.004", may_die=[0, 1])
    assert "the batch size is 64 at worker 0, but 32 at worker 1" in project.run.faults[0]
    assert "the batch size is 32 at worker 1, but 64 at worker 0" in project.run.faults[1]
    assert not any("saved" in each[-1] for each in workers if each)


@pytest.mark.long(unless=["0"])
@pytest.mark.parametrize("shorter", [0, 1])
def test_different_numbers_of_steps_are_named(project: Project, shorter: int) -> None:
    workers = launch(project, "sample_s=0.002 epochs=" + ("2,6", "6,2")[shorter])
    project.run.check_merged([0, 1])
    [notice] = project.run.summary["notices"]
    assert f"the script ended after 20 steps at worker {shorter}, but worker" in notice
    assert (len(workers[1 - shorter]) > 60) == bool(shorter), "the first worker ends the run"


def test_early_overflows_lose_no_samples(project: Project) -> None:
    assert covered(train(project, "overflows=2,4 epochs=3")) == 1


def test_an_error_that_is_not_due_to_the_part_ends_the_run(project: Project) -> None:
    script = changed(PLAIN, "optimizer.step()", "assert step < 9, 'a bug'; optimizer.step()")
    run = Comparison(project, script).run_together(2, may_die=[0, 1])
    assert all("AssertionError: a bug" in run.faults[me] for me in (0, 1))


@pytest.mark.long(unless=["plain"])
@pytest.mark.parametrize("framework", ["plain", "transformers"])
@pytest.mark.usefixtures("preloaded")
def test_the_files_of_another_worker_replace_those_of_a_dead_first(
    project: Project, framework: str
) -> None:
    both = Comparison(project, KILLED.replace("ME == 1", "ME == 0") + Habits(framework).script())
    run = both.run_together(2, may_die=[0])
    run.check_merged([1], failed=[0])
    assert "The script's files are those of worker 1" in run.faults[0]
    both.check_saved_is_merged()


def test_a_process_group_needs_no_store_that_windows_lacks(project: Project) -> None:
    script = changed(
        Habits("torchrun").script(),
        "alone = dict(store=dist.HashStore(), ",
        "del dist.HashStore\nalone = dict(",
    )
    Comparison(project, script).run_together(2).check_merged([0, 1])


def test_loader_processes_that_start_slowly_start_once(project: Project) -> None:
    slow = "def start(_): toy.note(started=1), toy.time.sleep(2)\n"
    slow += "loader.worker_init_fn = start\nstep = 0"
    script = changed(
        Habits(sampler="processes", limit=9).script(),
        "step = 0",
        "loader.__dict__['persistent_workers'] = False\n" + slow,
    )
    both = Comparison(project, script)
    both.run_together(2).check_merged([0, 1])
    assert len(both.together.noted("started")) == 2
