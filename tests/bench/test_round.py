"""The measurement of a round's cost."""

import numpy as np
import pytest

from decent.runtime.communicator.trial import ONE_BIT, TrialPair
from decent.schedule import stream
from decent.worker.costs import run_here

VALUES = 1 << 20


@pytest.mark.long
def test_a_round_of_gossip_is_one_exchange_of_the_whole_model_in_one_bit() -> None:
    pair = TrialPair(VALUES, ONE_BIT, run_here, gossips=True)
    stats = pair.workers[0].context.stats
    for step in range(1, 4):
        for me, shared in enumerate(pair.states):
            shared.state[0] += 1e-4 * stream(me, "steps", step).standard_normal(VALUES, np.float32)
        sent = stats.bytes_sent
        mixed = stats.values_mixed
        pair.round()
        assert stats.values_mixed - mixed == VALUES
        assert 8 * (stats.bytes_sent - sent) / VALUES == pytest.approx(1.125, abs=0.01)
