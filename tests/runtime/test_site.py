"""In which ticks a site makes its steps."""

from hypothesis import given
from hypothesis import strategies as st

from decent.runtime.training_process.site import Spread

SIZES = st.lists(st.integers(1, 60), min_size=2, max_size=2).map(sorted)


@given(SIZES, st.booleans(), st.integers(0, 99), st.integers(0, 99))
def test_each_step_has_a_tick_of_its_own_and_is_found_by_it(
    sizes: list[int], is_pass: bool, first_step: int, first_tick: int
) -> None:
    steps, ticks = sizes
    spread = Spread(steps, ticks, is_pass, first_step, first_tick)
    used = [spread.tick_of(first_step + made) for made in range(3 * steps + 1)]
    assert used == sorted({*used})
    assert used[::steps] == [first_tick + passes * ticks for passes in range(4)]
    for tick in range(first_tick, used[-1] + 1):
        assert spread.step_at(tick) == first_step + sum(each < tick for each in used)


@given(SIZES.filter(lambda sizes: sizes[0] > 1), st.integers(1, 9))
def test_a_small_site_trains_in_the_last_tick_of_each_pass(sizes: list[int], passes: int) -> None:
    steps, ticks = sizes
    assert Spread(steps, ticks, is_pass=True).tick_of(passes * steps - 1) == passes * ticks - 1


@given(SIZES, st.integers(1, 9))
def test_sites_with_a_plan_end_each_pass_in_the_same_tick(sizes: list[int], passes: int) -> None:
    steps, ticks = sizes
    spread = Spread(passes * steps, passes * ticks)
    assert all(spread.tick_of(done * steps) == done * ticks for done in range(passes + 1))


@given(SIZES, st.data())
def test_a_pass_that_ends_early_leaves_the_next_in_step(
    sizes: list[int], data: st.DataObject
) -> None:
    steps, ticks = sizes
    spread = Spread(steps, ticks, is_pass=True)
    made = data.draw(st.integers(1, steps))
    assert spread.tick_of(made) <= ticks
    spread.restart_after(made)
    assert spread.tick_of(made) == ticks
