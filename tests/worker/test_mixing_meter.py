"""The corrections of Adam and clipping count as many workers as the links mix in time."""

import pytest

from decent.worker.methods.mixing_meter import MixingMeter

from .linked import LinkedRun


@pytest.mark.parametrize(
    ("method", "bits", "workers"),
    [("all", 32, 4), ("gossip", 32, 4), ("all", 0.1, 2), ("gossip", 0.1, 2), ("local-sgd", 32, 2)],
)
def test_only_frequent_exchanges_count_all_workers(method: str, bits: float, workers: int) -> None:
    run = LinkedRun(f"averaging={method}", bits=bits)
    run.cluster.run(25)
    assert {min(4, each.mixing.workers) for each in run.workers} == {workers}


def test_exchanges_before_a_checkpoint_do_not_count() -> None:
    meter = MixingMeter()
    for _ in range(20):
        meter.on_steps(1, total=1000)
    assert meter.workers == 2
