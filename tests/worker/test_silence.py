"""Which silence counts: not that of a busy machine, and not that of a peer which has finished."""

from typing import Any

import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Never
from decent.testing import Cluster, Fault, Network, cluster, kill, pause
from decent.topology import Link, family
from decent.worker import Limits

Trace = list[dict[str, Any]]
THREE = family("complete", 3)
DEFAULTS = Limits()


def start(trace: Trace, faults: list[Fault], **options: Any) -> Cluster:
    """Return three workers with the default limits, which only send heartbeats."""
    network = Network(THREE, Link(0.01))
    options |= {"network": network, "limits": DEFAULTS, "trace": trace, "faults": faults}
    return cluster(THREE, PlainGossip(), Never(), **options)


def alarms(trace: Trace) -> Trace:
    return [event for event in trace if event["event"] == "fault"]


@pytest.mark.parametrize("stall_s", [1.0, 2.0, 2.8, 3.2, 20.0])
def test_a_machine_that_stalls_again_and_again_raises_no_alarm(stall_s: float) -> None:
    """All its workers stand still, and then run for a moment."""
    trace: Trace = []
    period_s = stall_s + 0.005
    faults = [pause(me, 2.4 + k * period_s, stall_s) for k in range(20) for me in range(3)]
    start(trace, faults, merge=False).run(30 * period_s)
    assert alarms(trace) == []


def test_a_stall_during_long_work_does_not_count() -> None:
    """Then heartbeats are sent between its slices, and no poll comes late."""
    trace: Trace = []
    worker = start(trace, [], merge=False).run(2.0).workers[0]
    worker.context.now_s = 30.0
    worker.membership.send_heartbeats()
    worker.poll(30.5)
    assert alarms(trace) == []


@pytest.mark.parametrize("slept_s", [2.0, 600.0])
def test_a_death_after_a_sleep_is_noticed_in_time(slept_s: float) -> None:
    trace: Trace = []
    woke_s = 2.005 + slept_s  # the sleeper first reads the heartbeats that were under way
    faults = [*(pause(me, 2.005, slept_s) for me in range(3)), kill(1, woke_s + 0.001)]
    c = start(trace, faults, merge=False).run(woke_s + DEFAULTS.dead_s + 1.5)
    assert c.workers[0].peers[1].state == c.workers[2].peers[1].state == "dead"


@pytest.mark.parametrize("ended", [0, 1])
@pytest.mark.parametrize("closed", [False, True], ids=["before the others know", "after"])
def test_a_worker_that_has_finished_is_not_called_dead(ended: int, closed: bool) -> None:
    """The others stay for a long time, as if their scripts evaluated the merged model."""
    trace: Trace = []
    c = start(trace, [], steps=3, learner=lambda worker: None)
    if closed:
        c.run(60.0)
    else:
        c.run(60.0, until=lambda c: ended in c.merges and c.merges[ended].closed)
    c.kill(ended)
    c.run(c.now_s + 60.0, until=lambda c: False)
    assert c.finished()
    assert {merge.among for merge in c.merges.values()} == {(0, 1, 2)}
    assert alarms(trace) == []
    assert [worker.context.stats.silent for worker in c.workers.values()] == [0, 0, 0]
