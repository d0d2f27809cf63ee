"""The packets that the workers of a replay send to each other, within one process."""

import threading

from decent.worker import Packet


class ReplayEnded(Exception):
    """Raised to stop a worker's replay, at the requested point or after another worker failed."""


class Mailbox:
    """The packets in flight between the `n` workers of a replay, by their fingerprints.

    Only the worker whose thread holds `lock` runs. It releases the lock while it waits for a
    packet.
    """

    def __init__(self, n: int) -> None:
        self.lock = threading.Condition()
        self.ended = False
        self.error: Exception | None = None
        self._running = n
        self._sent: dict[int, list[Packet]] = {}
        self._awaited: dict[int, int] = {}  # marks by worker

    def put(self, mark: int, packet: Packet) -> None:
        """Send a packet."""
        self._sent.setdefault(mark, []).append(packet)
        self.lock.notify_all()

    def leave(self) -> None:
        """Note that one worker has ended."""
        self._running -= 1
        self.lock.notify_all()

    def end(self, error: Exception | None = None) -> None:
        """End the replay at all workers."""
        self.ended = True
        self.error = self.error or error

    def take(self, me: int, mark: int) -> Packet | None:
        """Wait for the packet with the fingerprint `mark`, and return it; None on a deadlock.

        Raises ReplayEnded if the replay has ended.
        """
        self._awaited[me] = mark
        while self.ended or mark not in self._sent:
            if self.ended:
                raise ReplayEnded
            all_wait = len(self._awaited) == self._running
            if all_wait and not self._sent.keys() & self._awaited.values():
                return None
            self.lock.wait()
        del self._awaited[me]
        packet = self._sent[mark].pop()
        if not self._sent[mark]:
            del self._sent[mark]
        return packet
