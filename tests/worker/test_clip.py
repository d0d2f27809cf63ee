"""Clipping limits what one peer can do to another."""

import numpy as np
import pytest

from decent.dynamics import Acid, PlainGossip
from decent.observe.audit.balance import audit
from decent.schedule import Poisson, stream
from decent.testing import cluster
from decent.topology import family
from decent.worker.codes import codecs

from .ledgers import Ledgers, as_written

CLIP, VALUES = 0.5, 40


@pytest.mark.parametrize(("name", "dynamics"), [("exact", Acid()), ("bf16", PlainGossip())])
def test_steps_are_bounded_and_the_sum_stays(name: str, dynamics: PlainGossip | Acid) -> None:
    ledgers: Ledgers = {}
    start = 10 * stream(0, "start").normal(size=(4, VALUES)).astype("f4")
    c = cluster(
        family("ring", 4, rate=0.2), dynamics, Poisson(), initial=start, merge=False,
        codec=codecs.get(name, clip=CLIP), ledgers=ledgers,
    )  # fmt: skip
    before = c.total()
    c.run(40.0)
    for me, worker in c.workers.items():
        stats = worker.context.stats
        moved = np.linalg.norm(worker.slots.in_original_basis()[0] - start[me])
        assert 0 < moved <= 1.01 * CLIP * (stats.completed + stats.answered)
    np.testing.assert_allclose(c.total(), before, atol=1e-3)
    c.close()
    assert audit(as_written(ledgers)).balanced


def test_close_models_are_not_clipped() -> None:
    line = family("line", 2)
    plain, clipped = (
        cluster(
            line, PlainGossip(), Poisson(), 4, merge=False, codec=codecs.get("exact", clip=clip)
        )
        for clip in (0.0, 1e6)
    )
    for each in (plain, clipped):
        each.run(10.0)
    for a, b in zip(plain.workers.values(), clipped.workers.values(), strict=True):
        assert np.array_equal(a.slots.array, b.slots.array)


def test_both_ends_need_the_same_clip() -> None:
    assert codecs.get("exact").title == "exact"
    assert codecs.get("exact", clip=0.5).title == "exact clip = 0.5"
