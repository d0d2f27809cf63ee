"""Memos reach the worker of an unchanged script, and take only a limited room there."""

from decent.worker import memos
from decent.worker.wire.messages import Memo, Part, Training

from .test_continuous import make


def test_only_a_worker_that_will_take_memos_keeps_them() -> None:
    c = make(3).run(1)
    c.workers[1].run_progress.training = Training(part=Part())
    c.workers[0].memos.send([1, 2], 2**64 - 1, b"result")
    c.workers[0].memos.send([1, 2], 5, bytes(memos.ROOM))  # fits into no message
    c.run(2)
    assert c.workers[1].memos.take() == [(0, 2**64 - 1, b"result")]
    assert c.workers[1].memos.take() == c.workers[2].memos.take() == []


def test_a_peer_fills_only_its_own_room() -> None:
    kept = make(3).workers[0].memos
    for sender in [1] * 10 + [2]:
        kept.receive(Memo(sender, 0, 0, name=0), bytes(memos.ROOM // 4))
    assert [each.sender for each in kept.take()] == [1, 1, 1, 2]


def test_statistics_of_sites_are_kept_apart_and_by_any_worker() -> None:
    c = make(3).run(1)
    c.workers[1].run_progress.training = Training(part=Part())
    c.workers[0].memos.send([1, 2], memos.STATISTICS, b"means")
    c.workers[0].memos.send([1, 2], 5, b"result")
    c.run(2)
    assert c.workers[1].memos.take() == [(0, 5, b"result")]
    for me in 1, 2:
        assert c.workers[me].memos.statistics.take() == [(0, memos.STATISTICS, b"means")]
