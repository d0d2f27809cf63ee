"""After a removal, only the machines that stay get the run's new key."""

from hypothesis import given
from hypothesis import strategies as st

from decent.transport.keyring import Handover, Keyring


@given(st.permutations(range(4)), st.lists(st.tuples(st.integers(0, 3), st.integers(0, 2))))
def test_each_machine_reads_the_keys_from_before_its_removal(
    order: list[int], deliveries: list[tuple[int, int]]
) -> None:
    """Three of four are removed in turn. They hear of that in any order, again, or not at all."""
    inviter = Keyring()
    friends = [Keyring(inviter=inviter.public) for _ in order]
    keys = [""]
    handovers = []
    for removed in range(1, 4):
        inviter.renew(friends[each].public for each in order[removed:])
        keys.append(inviter.key)
        handovers.append(inviter.handover)
    for friend, handover in deliveries:
        friends[friend].receive(handovers[handover])
    for stays, friend in enumerate(order):
        heard = [0, *(handover + 1 for reader, handover in deliveries if reader == friend)]
        readable = max(number for number in heard if number <= stays)
        assert friends[friend].key == keys[readable]
        assert friends[friend].handover == [Handover(), *handovers][readable]
        assert friends[friend].is_shut_out == (max(heard) > stays)


def test_only_the_machine_that_has_invited_can_change_the_key() -> None:
    friend = Keyring(inviter=Keyring().public)
    removed = Keyring()
    removed.renew([friend.public])
    friend.receive(removed.handover)
    assert not friend.key


def test_a_newcomer_passes_the_copies_on_and_invalid_keys_get_none() -> None:
    inviter = Keyring()
    inviter.renew([inviter.public, "", "nonsense", "00" * 32])
    assert [*inviter.handover.copies] == [inviter.public]
    newcomer = Keyring(inviter.key)
    newcomer.receive(inviter.handover)
    assert newcomer.handover == inviter.handover
    assert not newcomer.is_shut_out
