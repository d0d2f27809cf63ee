"""The small rules that the state machine is made of."""

import ast
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.files.machines import MembershipRecord, ParticipationSpan, read_machines, write_machines
from decent.launcher import machine
from decent.launcher.machine import lineage, succession
from decent.launcher.machine.lineage import TrainedStepCounter, trained_steps_at
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.places import free_places
from decent.launcher.machine.roster import Roster
from decent.launcher.machine.stored import best_cut, checkpoints_in_cut

NAMES = st.lists(st.sampled_from(["id", "id+1", "id+7", "id+80", "id+x"]), min_size=1)


def test_the_machine_has_no_clock_and_no_input_or_output() -> None:
    allowed = {"__future__", "collections", "dataclasses", "enum", "math", "statistics", "msgspec"}
    allowed.add("typing")
    records = "errors", "files.machines", "files.records", "launcher.machine", "worker"
    for file in Path(machine.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                module = getattr(node, "module", node.names[0].name)
                is_record = module.removeprefix("decent.").startswith(records)
                assert is_record or module.partition(".")[0] in allowed, (file.name, module)


@given(
    NAMES,
    st.integers(2, 9),
)
def test_names_of_generations_are_new_and_differ(known: list[str], workers: int) -> None:
    names = {succession.next_run_name(known, worker, workers) for worker in range(workers)}
    assert len(names) == workers
    assert all(succession.is_later_restart(name, old) for name in names for old in known)


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("a", "a"),
        ("a b", "a and b"),
        ("a b c", "a, b and c"),
        ("a b c d e e", "a, b, c and 3 more"),
        ("vm " * 31, "vm (31 machines)"),
        ("vm pc vm", "vm (2 machines) and pc"),
    ],
)
def test_a_message_lists_machines_briefly(names: str, expected: str) -> None:
    machines = [MembershipRecord(name=name, id=str(id)) for id, name in enumerate(names.split())]
    assert succession.format_machine_names(machines) == expected


def test_a_newcomer_leaves_the_place_of_the_newest_model_free() -> None:
    gone = [
        MembershipRecord(name="", id=f"{me}", workers=[me], step=step)
        for me, step in ((1, 900), (2, 50))
    ]
    present = [MembershipRecord(name="", id="4", workers=[4], run="id")]
    newcomer = MembershipRecord(name="", id="new")
    assert free_places(range(1, 5), newcomer, gone, present) == [3, 2, 1]
    assert free_places(range(1, 5), gone[0], gone[1:], present)[0] == 1


@pytest.mark.parametrize(
    ("worker", "step", "others", "ends"),
    [
        (1, 10, [(0, "merging", 100)], True),
        (1, 10, [(2, "merging", 100)], True),
        (1, 95, [(0, "merging", 100)], False),  # nearly done
        (1, 10, [(0, "merging", 50)], False),  # the other one had a smaller plan
        (1, 10, [(0, "training", 10), (2, "merging", 100)], False),
        (0, 10, [(1, "merging", 100)], False),
    ],
)
def test_only_slow_friends_end_early(
    worker: int, step: int, others: list[tuple], ends: bool
) -> None:
    own = MembershipRecord(
        name="", id="", workers=[worker], state="training", step=step, steps_per_s=1.0
    )
    present = [
        MembershipRecord(name="", id="", workers=[me], state=state, step=at)
        for me, state, at in others
    ]
    assert succession.keeps_others_waiting(own, 100, present, trained_s=10.0) == ends


@pytest.mark.parametrize("planned", [0, 100])
@pytest.mark.parametrize(
    ("first", "step", "ends"), [(80, 101, True), (80, 95, False), (0, 10, True), (0, 101, False)]
)
def test_a_friend_who_has_joined_late_does_not_make_all_steps(
    planned: int, first: int, step: int, ends: bool
) -> None:
    own = MembershipRecord(
        name="", id="", workers=[1], state="training", step=step, steps_per_s=1.0
    )
    own.visits = [ParticipationSpan(first, step)]
    inviter = MembershipRecord(name="", id="", workers=[0], state="merging", step=100)
    assert succession.keeps_others_waiting(own, planned, [inviter], trained_s=10.0) == ends


@pytest.mark.parametrize(
    ("own", "others", "cut", "resume"),
    [
        ({0: [(0, 1), (1, 2)]}, [{1: [(0, 1), (1, 2)]}], 2, [0]),
        ({0: [(0, 1), (1, 2)]}, [{1: [(0, 1)]}], 1, [0]),  # it was killed while it wrote
        ({0: [(4, 5)]}, [{1: [(0, 1)], 2: [(0, 1)]}], 5, [0]),  # two have left long before
        ({0: [(0, 1)], 1: [(4, 5)], 2: [(0, 1)]}, [], 5, [1]),
        ({0: [(2, 5)], 1: [(2, 3), (3, 4)]}, [], 4, [0, 1]),
    ],
)
def test_the_cut_to_resume_at(own: dict, others: list[dict], cut: int, resume: list[int]) -> None:
    assert best_cut(own, others) == cut
    assert [*checkpoints_in_cut(own, cut)] == resume


def test_a_peer_counts_only_as_it_was_before_an_exchange() -> None:
    own = MembershipRecord(name="", id="own")
    peer = MembershipRecord(name="", id="peer", workers=[1], trained=100)
    counter = TrainedStepCounter(own, trained=5)
    counter.update(1, [peer], {1: 0.0}, now_s=1.0)
    peer.trained = 200
    counter.update(2, [peer], {1: 0.0}, now_s=2.0)
    assert own.trained == 7
    counter.update(3, [peer], {1: 2.5}, now_s=4.0)
    assert own.trained == 100
    counter.update(4, [], {1: 2.5}, now_s=5.0)
    assert own.trained == 101
    counter.update(5, [peer], {1: 5.9}, now_s=6.0)  # statuses are older than this exchange
    assert own.trained == 200


def test_the_training_of_a_checkpoint_is_never_overestimated() -> None:
    """Also after more steps than there is room for milestones."""
    own = MembershipRecord(name="", id="own")
    peer = MembershipRecord(name="", id="peer", workers=[1])
    counter = TrainedStepCounter(own, trained=0)
    counts = []
    for step in range(3 * lineage.MOST_MILESTONES):
        own.step = step
        peer.trained = 10 * step
        counter.update(step, [peer], {1: step}, now_s=step)
        counts.append(own.trained)
    assert len(own.milestones) <= lineage.MOST_MILESTONES
    found = [trained_steps_at(own.milestones, step) for step in range(len(counts))]
    assert all(map(int.__le__, found, counts))
    assert found[-50:] == counts[-50:]
    assert trained_steps_at([], 400) == 400  # the folder of an earlier release


def states(roster: Roster, now_s: float) -> list[str]:
    for second in range(int(roster._now_s), int(now_s) + 1):
        roster.advance(second)
    return [each.state for each in roster.others]


def test_a_machine_falls_silent_and_is_lost() -> None:
    roster = Roster(0.0, lost_s=15.0)
    roster.record_status(
        MembershipRecord(name="", id="a", workers=[1], state="training"), True, 0.0
    )
    assert [states(roster, at) for at in (4, 6, 16)] == [["training"], ["silent"], ["lost"]]


def test_time_in_which_this_machine_did_not_run_is_no_silence() -> None:
    roster = Roster(0.0)
    roster.record_status(MembershipRecord(name="", id="a", state="training"), True, 0.0)
    roster.advance(600.0)
    assert states(roster, 602) == ["training"]


def test_exchanges_keep_a_machine_from_being_lost_unless_it_was_replaced() -> None:
    roster = Roster(0.0)
    roster.record_status(
        MembershipRecord(name="", id="old", workers=[1], state="training"), True, 0.0
    )
    for second in range(60):
        if second == 30:
            assert states(roster, second) == ["silent"]
        if second >= 30:
            roster.record_status(
                MembershipRecord(name="", id="new", workers=[1], state="training"), True, second
            )
        roster.advance(second)
        roster.confirm_alive([1])
    assert states(roster, 60) == ["lost", "training"]


def test_a_description_is_read_as_it_was_written(tmp_path: Path) -> None:
    own = MembershipRecord(
        name="", id="", here=True, checkpoints={2: [(0, 1)]}, milestones=[(30, 400)]
    )
    write_machines(tmp_path, [own])
    assert read_machines(tmp_path) == [own]


def test_steps_speed_and_visits_follow_the_workers() -> None:
    own = OwnMachine(MembershipRecord(name="", id=""))
    for second in range(5):
        status = {"worker": 0, "pid": 7, "state": "training", "loss": 2.0, "steps_before": 100}
        own.update([status | {"step": 110 + 10 * second, "own_steps": 110 + 10 * second}], second)
    own.end("stopped")
    member = own.member
    assert (member.step, member.own_steps, member.steps_per_s, member.loss) == (150, 50, 10, 2)
    assert [(each.first, each.last, each.end) for each in member.visits] == [(100, 150, "stopped")]
