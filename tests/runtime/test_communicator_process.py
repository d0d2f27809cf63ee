"""The training process's side of the channel to its communicator, without a communicator."""

import socket
import time
from multiprocessing.connection import Connection
from unittest.mock import Mock

import pytest

from decent.errors import CommunicatorError
from decent.runtime.shared import communicator_process
from decent.system.channel import can_send_without_blocking
from decent.worker import Limits

SPEC = Mock(settings=Mock(limits=Limits(dead_s=5.0)))


def test_training_never_waits_to_wake_a_communicator(monkeypatch: pytest.MonkeyPatch) -> None:
    """A suspended communicator does not read; the channel holds some messages."""
    ours, theirs = socket.socketpair()
    line = Connection(ours.detach())
    monkeypatch.setattr(communicator_process, "start", lambda *spec: (Mock(), line))
    communicator = communicator_process.CommunicatorProcess(SPEC, Mock(), lambda: None)
    for _ in range(10_000):
        communicator.wake()
    assert not can_send_without_blocking(line)
    heard = len(theirs.recv(1 << 22))
    assert heard > 100
    assert can_send_without_blocking(line)
    line.close()
    theirs.close()


def test_a_suspended_communicator_is_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its peers count it as dead by then. If this process was suspended too, it is not killed."""
    process, board, now_s = Mock(poll=lambda: None), Mock(pulse=0), [0.0]
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(
        communicator_process, "start", lambda *spec: (process, Connection(ours.detach()))
    )
    monkeypatch.setattr(time, "perf_counter", lambda: now_s[0])
    communicator = communicator_process.CommunicatorProcess(SPEC, board, lambda: None)
    for step in range(200):  # it starts, and then it comes round
        board.pulse = max(0, step - 100)
        now_s[0] += 0.5
        communicator.check()
    now_s[0] += 1000.0
    for _ in range(28):
        communicator.check()
        now_s[0] += 0.5
    assert not process.kill.called
    now_s[0] += 0.5
    with pytest.raises(CommunicatorError, match="made no progress for 15 s"):
        communicator.check()
    assert process.kill.called
    theirs.close()
