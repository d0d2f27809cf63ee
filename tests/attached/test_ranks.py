"""What a script leaves to its first process happens once, however it asks for that process."""

import sqlite3
from contextlib import closing

import pytest
from real.runs import Project

from attached.compare import Comparison
from attached.scripts import Habits
from attached.test_loops import changed

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]
RANK = "int(os.environ.get('RANK', 0)) == 0"
STATE = "__import__('accelerate').PartialState()"
RANK_ZERO_ONLY = "__import__('lightning').fabric.utilities.rank_zero_only(lambda: True)()"
QUESTIONS = {
    "torchrun": ["dist.get_rank() == 0", RANK],
    "accelerate": [
        *(f"not {each}.process_index" for each in ("accelerator", STATE)),
        *(f"{each}.local_process_index == 0" for each in ("accelerator", STATE)),
        *(f"accelerator.is_{each}_process" for each in ("main", "local_main", "last")),
        *(f"accelerator.on_{each}_process(lambda: True)()" for each in ("local_main", "last")),
        "accelerator.on_process(process_index=0)(lambda: True)()",
        f"{STATE}.on_process(process_index=0)(lambda: True)()",
        f"{STATE}.on_local_process(lambda: True, 0)()",
        RANK,
    ],
    "transformers": [
        "args.process_index == 0",
        "args.local_process_index in (-1, 0)",
        "args.should_log",
        "args.should_save",
        "trainer.is_world_process_zero()",
        "trainer.state.is_world_process_zero",
        "trainer.state.is_local_process_zero",
    ],
    "lightning": [
        *(f"{each}.global_rank == 0" for each in ("trainer", "module")),
        *("module.local_rank == 0", "trainer.is_global_zero", RANK_ZERO_ONLY, RANK),
    ],
    "fabric": ["fabric.global_rank == 0", "fabric.local_rank == 0", RANK_ZERO_ONLY],
}
ASK = """
if {question}:
    toy.note(once={question!r})
    with open("once.txt", "a") as file:
        print({question!r}, file=file)
"""
TRAINERS_SLICE = "toy.note(same=[trainer.accelerator.process_index, args.world_size])"


@pytest.mark.long(unless=["torchrun", "accelerate", "transformers"])
@pytest.mark.parametrize("framework", QUESTIONS)
def test_each_question_has_one_first_process(project: Project, framework: str) -> None:
    """Accelerate's loader for streams reads the index too."""
    sampler = "stream" if framework == "accelerate" else "shuffled"
    script = Habits(framework, sampler=sampler).script()
    script += "".join(ASK.format(question=each) for each in QUESTIONS[framework])
    both = Comparison(project, script + (TRAINERS_SLICE if framework == "transformers" else ""))
    assert both.check_same_job(2).summary["notices"] == []
    both.check_divided(2)
    assert (both.together.folder / "once.txt").read_text().splitlines() == QUESTIONS[framework]


def test_a_seed_by_rank_keeps_the_batches_and_a_barrier_waits(project: Project) -> None:
    script = changed(
        Habits("torchrun").script(),
        *("step = 0", "step = 0; torch.manual_seed(dist.get_rank())"),
        *("os.replace(", "toy.time.sleep(0.5); toy.note(once='saved'); os.replace("),
    )
    both = Comparison(project, script)
    assert both.check_same_job(2).summary["notices"] == []
    both.check_divided(2)


OTHER_USES = {
    "a GPU": ("accelerate", f"['the only one'][{STATE}.process_index]"),
    "a file": ("torchrun", "os.stat(toy.__file__ + dist.get_rank() * '1')"),
    "a shard": (
        "torchrun",
        "rows = toy.rows()[dist.get_rank() :: dist.get_world_size()]\n"
        "loader = toy.data.DataLoader(rows, 8, shuffle=True)",
    ),
    "a broadcast": (
        "torchrun",
        "names = ['chosen' if dist.get_rank() == 0 else None]\n"
        "dist.broadcast_object_list(names)\ntoy.note(same=names)",
    ),
}


@pytest.mark.long(unless=["a shard"])
@pytest.mark.parametrize("use", OTHER_USES)
def test_a_script_that_needs_the_rank_zero_gets_it(project: Project, use: str) -> None:
    framework, lines = OTHER_USES[use]
    script = changed(Habits(framework).script(), "step = 0", f"{lines}\nstep = 0")
    both = Comparison(project, script)
    both.run_alone()
    run = both.run_together(2)
    run.check_merged([0, 1])
    both.check_same_result()
    both.check_divided(2)
    assert both.together.noted("same", 1) == both.alone.noted("same")
    assert "needs the rank 0" in str(run.summary["notices"])


def test_a_large_database_gets_each_row_once(project: Project) -> None:
    script = changed(
        Habits().script(),
        "step = 0",
        "step = 0\nfrom decent.user_scripts import files\nfiles.LARGE_DATABASE = 0\n"
        "log = __import__('sqlite3').connect('log.db', isolation_level=None)\n"
        "log.execute('create table if not exists epochs (number)')",
        *(
            "    model.eval()",
            "    log.execute(f'insert into epochs values ({epoch})'); model.eval()",
        ),
    )
    both = Comparison(project, script)
    with closing(sqlite3.connect(both.together.folder / "log.db")) as log:
        log.execute("create table epochs (number)")
        both.run_together(2).check_merged([0, 1])
        assert log.execute("select * from epochs").fetchall() == [(0,), (1,), (2,)]
