"""The parts that workers choose, on generated machines in virtual time."""

import math
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.worker.parts.bounds import PartSizes
from decent.worker.parts.chooser import PartChooser, TimedStep
from decent.worker.parts.planner import balance
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Claim, Division, Offer, Part, PartStage, StepCost

from .generated_machines import Machine, Run, compare

PACES = st.builds(StepCost, st.integers(0, 1000), st.integers(1, 1000))
OFFERS = st.builds(Offer, most=st.integers(0, 16), pace=PACES)


def sizes(run: Run, worker: int) -> list[int]:
    return [*map(len, run.parts[worker])]


@given(st.lists(OFFERS, min_size=1, max_size=2), PACES, st.sampled_from([2, 4]))
def test_no_division_is_faster_than_the_balanced_one(
    others: list[Offer], pace: StepCost, least: int
) -> None:
    offers = [*others, Offer(pace=pace)]

    def step_s(sizes: dict[int, int]) -> float:
        return max(offers[k].pace.step_s(size / 16) for k, size in sizes.items() if size)

    allowed = ([0, *range(least, (each.most or 16) + 1, 2)] for each in offers)
    divisions = [dict(enumerate(each)) for each in product(*allowed) if sum(each) == 16]
    found = balance(PartSizes(16, least, 2), dict(enumerate(offers)))
    assert dict.fromkeys(range(len(offers)), 0) | found in divisions
    assert step_s(found) == min(map(step_s, divisions))


@given(st.lists(st.integers(1, 20), min_size=1, max_size=5), st.sampled_from([1, 2, 8]), st.data())
def test_slices_cover_each_batch(units: list[int], unit: int, data: st.DataObject) -> None:
    grid = PartSizes(unit * sum(units), unit, unit)
    cuts = [grid.cut(unit * sum(units[:k]), unit * each, 0) for k, each in enumerate(units)]
    full = [range(grid.items)[each.to_indices(grid.items)] for each in cuts]
    assert [*map(len, full)] == [unit * each for each in units]
    count = data.draw(st.integers(1, grid.items))
    short = [range(count)[each.to_indices(count)] for each in cuts]
    assert set().union(*short) == {*range(count)}
    assert all(each and len(each) % unit in (0, count % unit) for each in short)


def test_accumulated_batches_are_taken_in_turns() -> None:
    grid = PartSizes.of_batches(3)
    half = grid.items / 2
    parts = [
        [range(3)[grid.cut(start, half, step).to_indices(3)] for start in (0, half)]
        for step in range(100)
    ]
    assert all([*first, *second] == [0, 1, 2] for first, second in parts)
    assert sum(len(first) for first, _ in parts) == pytest.approx(150, abs=2)


@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("fixed", [0, 0.5])
@pytest.mark.parametrize("noise", [0, 0.05, 0.15])
def test_equal_machines_keep_equal_parts(workers: int, fixed: float, noise: float) -> None:
    run = Run([Machine(0.3, fixed, noise=noise)] * workers, steps=500).train()
    assert {*sizes(run, 0)} == {64, 64 // workers}
    assert run.missed == 0


def test_generated_machines_are_near_their_best_fixed_division() -> None:
    outcomes = [compare(seed) for seed in range(20)]
    assert sum(each.to_best <= 1.05 for each in outcomes) >= 19
    assert max(each.to_alone for each in outcomes) <= 1.03
    assert max(each.missed for each in outcomes) < 0.002


@pytest.mark.parametrize(("steps", "changes"), [(150, False), (2000, True)])
def test_a_new_shape_has_to_pay_before_the_end(steps: int, changes: bool) -> None:
    machines = [Machine(0.2, new_s=8), Machine(0.3, new_s=8)]
    run = Run(machines, steps=steps, is_planned=True).train()
    assert len({*sizes(run, 0)}) == 2 + changes
    assert run.missed == 0


@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("pause_s", [30, math.inf])
def test_the_others_take_the_part_of_a_silent_worker(lost: int, pause_s: float) -> None:
    machines = [Machine(0.3)] * 3
    machines[lost] = Machine(0.3, pause=(100, pause_s))
    run = Run(machines, batch=48, steps=600).train()
    assert sorted(sizes(run, 2)[200:210])[5] == 24
    assert sorted(sizes(run, 2)[-10:])[5] == (24 if pause_s == math.inf else 16)
    assert run.missed < 0.03
    assert run.end_s < 600 * 0.15


@pytest.mark.long(unless=["large1"])
@pytest.mark.parametrize("large", [Machine(3, 0.7, slowdown=4), Machine(1, 0.7, pause=(50, 30))])
def test_a_small_card_waits_for_the_one_that_has_room(large: Machine) -> None:
    assert Run([Machine(0.3, most=16), large], steps=200).train().missed == 0


def test_late_reports_make_nobody_wait() -> None:
    run = Run([Machine(0.2)] * 2, steps=500, delay_s=2).train()
    assert run.end_s < 1.04 * 500 * 0.1
    assert run.missed == 0


@pytest.mark.long(unless=["own0-0.4", "own1-0.02", "own1-0.4", "own2-0.02", "own2-0.08"])
@pytest.mark.parametrize("noise", [0.02, 0.08, 0.4])
@pytest.mark.parametrize("own", [Machine(0.3), Machine(0.3, 0.5, 3), Machine(0.3, slowdown=2)])
def test_the_speedup_is_true_or_not_reported(own: Machine, noise: float) -> None:
    run = Run([own._replace(noise=noise), Machine(0.4, 0.2)], steps=800).train()
    estimate = run.choosers[0].speedup.estimate(run.end_s)
    alone_s = 400 * 0.3 * (1 + own.slowdown)
    assert estimate or noise > 0.05
    assert estimate in (None, pytest.approx((run.end_s - run.began_s, alone_s), rel=0.1))


COUNTS = st.integers(0, 20) | st.just(2**52)
LISTS = st.lists(COUNTS, max_size=3).map(tuple)
REPORTS = st.builds(
    Part,
    share=st.floats(0, 1),
    claims=st.lists(st.builds(Claim, COUNTS, st.floats(0, 1)), max_size=2).map(tuple),
    first_s=st.floats(0, 1e200),
    stage=st.sampled_from(PartStage),
    offer=st.builds(
        Offer,
        st.just(16) | COUNTS,
        COUNTS,
        COUNTS,
        LISTS,
        st.none() | st.builds(StepCost, *[COUNTS] * 5),
    ),
    version=COUNTS,
    divisions=st.lists(st.builds(Division, COUNTS, LISTS), max_size=2).map(tuple),
)


@given(st.lists(st.dictionaries(st.sampled_from([0, 2]), st.builds(PeerPosition, COUNTS, REPORTS))))
def test_no_report_gives_an_empty_batch(heard: list[dict[int, PeerPosition]]) -> None:
    chooser = PartChooser(1, 1, 0, 0.1, Offer())
    chooser.divide(PartSizes(16, 2, 2), 0.0)
    for step, peers in enumerate(heard):
        chooser.hear(peers, step)
        chooser.must_wait(step)
        part = range(16)[chooser.bounds_at(step).to_indices(16)]
        assert part
        assert 0 <= chooser.report().share <= 1
        chooser.on_step(TimedStep(len(part) / 16, 0.1), step)


@pytest.mark.parametrize(("peer_step", "share"), [(98, 0.5), (20, 1.0)])
def test_a_peer_that_is_about_to_reach_the_checkpoint_keeps_its_part(
    peer_step: int, share: float
) -> None:
    chooser = PartChooser(1, 1, 99, 0.1, Offer())
    chooser.skips_to = 100
    chooser.hear({0: PeerPosition(0, Part(1.0))}, 0.0)
    chooser.divide(PartSizes(16, 2, 2), 0.0)
    chooser.on_step(TimedStep(0.0, 0.1), 0.0)
    chooser.hear({0: PeerPosition(peer_step, Part(0.0, stage=PartStage.CATCHING_UP))}, 0.0)
    assert chooser.share_at(100) == share


def test_a_worker_whose_first_step_was_far_too_slow_is_not_tried() -> None:
    chooser = PartChooser(0, 0, 0, 4.0, Offer())
    for step in range(20):
        offer = Offer(pace=StepCost(0, 4 * 10**6) if step > 2 else None)
        peers = {k: PeerPosition(step, Part(first_s=4.0, offer=offer)) for k in range(1, 7)}
        chooser.hear(peers | {7: PeerPosition(step, Part(first_s=400.0))}, step)
        if not step:
            chooser.divide(PartSizes(256, 2, 2), 0.0)
        assert chooser.latest_sizes.keys() == {*range(7)}
        chooser.on_step(TimedStep(chooser.share_at(step), 4 * chooser.share_at(step)), step)


@pytest.mark.parametrize("arrives_at", range(200, 208))
def test_a_newcomer_has_a_part_two_steps_after_it_was_heard(arrives_at: int) -> None:
    grid = PartSizes.of_samples(64, 1, 2)
    chooser = PartChooser(0, 0, 0, 1.0, Offer())
    chooser.divide(grid, 0.0)
    for step in range(arrives_at):
        chooser.hear({}, step)
        chooser.on_step(TimedStep(1.0, 1.0), step + 1)
    ready = Part(0.0, stage=PartStage.DIVIDING, offer=Offer(items=grid.items))
    chooser.hear({1: PeerPosition(arrives_at, ready)}, arrives_at)
    assert chooser.sizes_at(arrives_at + 1) == (64,)
    assert chooser.sizes_at(arrives_at + 2) == (32, 32)
