"""Every schedule follows an intensity, and so does the momentum."""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent import schedule
from decent.dynamics import Acid
from decent.errors import ScheduleError
from decent.schedule import EVERYONE, Clock, Contact, Everyone, Modulated, OnePeer, Poisson, View
from decent.schedule.intensity import SHAPES
from decent.schedule.preview import preview
from decent.testing import Limits, cluster, contacts
from decent.topology import family

RING = family("ring", 8, rate=2.0)
BASES = ["poisson", "periodic", "one_peer", {"name": "everyone", "every": 3.0}]
rates = st.lists(st.sampled_from([0.0, 0.5, 1.0, 7.0]), min_size=1, max_size=6)


@settings(deadline=None)
@given(rates, st.lists(st.floats(0, 30), min_size=1, max_size=8))
def test_when_is_the_inverse_of_tau(speeds: list[float], times: list[float]) -> None:
    clock = Clock([5.0 * k for k in range(len(speeds))], speeds)
    own = clock.tau(np.array(times))
    when = clock.when(own)
    assert (when <= np.array(times) + 1e-9).all()  # where it stands still, the first of them
    np.testing.assert_allclose(clock.tau(when), own, atol=1e-9)
    assert (np.diff(clock.tau(np.sort(times))) >= 0).all()


@pytest.mark.parametrize("base", BASES)
def test_every_schedule_follows_a_table(base: Any) -> None:
    """The rate is doubled for a fifth of the run, 0 for two fifths, and halved for the rest."""
    table = [[0.0, 2.0], [0.2, 0.0], [0.6, 0.5]]
    made = [
        time
        for me in range(8)
        for time, _ in contacts(Modulated(base, table), RING, 1000.0, worker=me, steps=1000)
    ]
    plain = sum(len(contacts(schedule.get(base), RING, 1000.0, worker=me)) for me in range(8))
    found = np.histogram(made, [0, 200, 600, 1000])[0]
    expected = plain * np.array([0.4, 0, 0.2])
    assert found[1] <= 8  # on the dot
    assert (np.abs(found - expected) <= 16 + 5 * np.sqrt(expected)).all()


@pytest.mark.parametrize("shape", SHAPES)
def test_a_shape_keeps_the_budget(shape: str) -> None:
    sent = preview(Modulated("periodic", shape), RING, 400, parts=20)
    assert sent.sum() == pytest.approx(400 * RING.models_per_worker(), rel=0.02)
    middle = (np.arange(20) + 0.5) / 20
    assert np.corrcoef(sent, SHAPES[shape](middle))[0, 1] > 0.95


def test_keep_budget_scales_the_intensity() -> None:
    late = Modulated("periodic", [[0.0, 1.0], [0.9, 11.0]], keep_budget=True)
    sent = preview(late, RING, 500)
    assert sent.sum() == pytest.approx(500 * RING.models_per_worker(), rel=0.02)
    assert sent[-1] == pytest.approx(11 * sent[0], rel=0.1)


def doubled(view: View) -> float:
    """Double the rate in the second half of the run."""
    return 1.0 + (view.progress >= 0.5)


def test_an_intensity_function_is_called_at_every_step() -> None:
    made = contacts(Modulated("periodic", doubled), RING, 100.0, steps=100)
    early, late = np.histogram([time for time, _ in made], [0, 50, 100])[0]
    assert abs(late - 2 * early) <= 4


def test_momentum_follows_the_current_intensity() -> None:
    """The rate is five times as high in the last fifth of the run, and momentum follows."""
    rule = Modulated("poisson", [[0.0, 0.2], [0.8, 5.0]])
    limits = Limits(beat_s=4.0, silent_s=20.0, dead_s=60.0)
    c = cluster(RING, Acid(), rule, 4, steps=200, learner=lambda worker: None, limits=limits)
    c.run(158.0)
    assert all(0.1 < worker.momentum.pace < 0.4 for worker in c.workers.values())
    c.run(163.0)
    assert all(2.5 < worker.momentum.pace < 7.5 for worker in c.workers.values())


def test_means_come_at_the_same_time_everywhere() -> None:
    rule = Everyone(10.0, Poisson())
    seen = [contacts(rule, RING, 100.0, worker=me, steps=100) for me in range(8)]
    for made in seen:
        assert [time for time, peer in made if peer == EVERYONE] == [10.0 * k for k in range(1, 11)]
    plain = contacts(Poisson(), RING, 100.0, steps=100)
    assert [pair for pair in seen[0] if pair[1] != EVERYONE] == plain


class Counting:
    """An iterator of contacts that stores its own state."""

    def contacts(self, view: View) -> Iterator[Contact]:
        return Counted(next(iter(view.rates)))


class Counted:
    def __init__(self, peer: int) -> None:
        self.peer, self.made = peer, 0

    def __iter__(self) -> Counted:
        return self

    def __next__(self) -> Contact:
        self.made += 1
        return float(self.made), self.peer

    def state_dict(self) -> dict[str, int]:
        return {"made": self.made}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.made = state["made"]


@pytest.mark.parametrize("rule", [Poisson(), OnePeer(), Modulated("poisson", "late"), Counting()])
def test_the_state_of_a_schedule_does_not_grow(rule: Any) -> None:
    def agenda() -> schedule.Agenda:
        return schedule.Agenda(schedule.get(rule), View.of(RING, 0, 0, 1000))

    first, second = agenda(), agenda()
    assert len(list(first.due(900.0, 0.9))) > 100
    state = first.state()
    assert np.size(state.get("moments", ())) == 0
    second.restore(state)
    assert list(first.due(1000.0, 1.0)) == list(second.due(1000.0, 1.0)) != []


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("lat", "late"),
        (-1.0, "-1.0"),
        ([[0.5, 1.0]], "must increase from 0"),
        ([[0.0, 1.0], [0.5, math.nan]], "nan"),
        ([1.0, 2.0], "pairs of a fraction"),
        ([], "must increase from 0"),
        ("math:nothing", "math:nothing"),
    ],
)
def test_invalid_intensities_are_refused(given: Any, words: str) -> None:
    with pytest.raises(ScheduleError, match=words):
        schedule.get("poisson", intensity=given)
