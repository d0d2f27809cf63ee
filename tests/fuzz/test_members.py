"""The list of members under attack: strangers do not enter it, and liars cannot break a worker."""

from random import Random

import msgspec
import pytest
from worker.test_members import assert_one_model, swarm

from decent import testing
from decent.worker import Packet
from decent.worker.wire import messages as m

from . import mutations
from .hostile import GOSSIP, Liar

N = 6
UNTIL_S = 15.0
COUNT = max(1000, round(3000 * mutations.share()))


def test_a_stranger_does_not_enter_the_list() -> None:
    """It has a free number, or none of the run, and does not know what a greeting has to say."""
    c = swarm(N, 20)
    random = Random(mutations.seed())
    for number in range(COUNT):
        victim = c.run(UNTIL_S * (number + 1) / COUNT).workers[number % N]
        stranger = Liar(random.choice([N, N + 1, 999, 2**53 - 1]), victim, random)
        packet = stranger.packet(m.Beat, m.Hello, m.Probe, m.Gone, m.Show, m.Memo)
        if isinstance(packet.message, m.Hello):
            packet = Packet(msgspec.structs.replace(packet.message, identity={}))
        victim.receive(packet, c.now_s)
        assert victim.peers.members.count == N
        assert all(each.payload is None for each in victim.outbox)
    assert_one_model(c.run(100))
    assert all(each.peers.members.entries.keys() == {*range(N)} for each in c.workers.values())


@pytest.mark.parametrize("graph", ["", "ring"])
def test_false_news_raise_no_exception_and_take_bounded_memory(graph: str) -> None:
    c = swarm(N, 20, testing.rejoin(1, 5), graph=graph)
    random = Random(mutations.seed())
    for number in range(COUNT):
        victim = c.run(1 + UNTIL_S * number / COUNT).workers[random.choice([1, 3])]
        kinds = m.Beat, m.Beat, m.Beat, m.Probe, m.Show, m.Rounded, m.Memo, *GOSSIP
        victim.receive(Liar(2, victim, random, tame=True).packet(*kinds), c.now_s)
    for worker in c.run(40).workers.values():
        members = worker.peers.members
        probed = [peer for peer, _ in worker.context.probed_s]
        stored = members.entries, worker.peers, worker.run_progress.reports, probed
        assert set().union(*stored) <= {*range(members.places)}
