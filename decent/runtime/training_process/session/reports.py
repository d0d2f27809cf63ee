"""Tell the peers of a worker's progress, and learn of theirs."""

import math

from decent.runtime.data.leases import PeerProgress
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import CommunicatorProcess
from decent.runtime.shared.shared_state import SharedState
from decent.worker.wire import messages as m


class Reports:
    """The progress reports of a worker without peers; the base of `PeerReports`."""

    _is_finishing = False

    @property
    def leader_progress(self) -> float:
        """The fraction of its planned steps that the most advanced peer has done."""
        return 0.0

    @property
    def waits_from_step(self) -> float:
        """The step from which training pauses, because its steps are dropped; inf if none."""
        return math.inf

    @property
    def is_finishing(self) -> bool:
        """Whether a user has asked to end the run now, at any worker."""
        return self._is_finishing

    def finish(self) -> None:
        """Ask all workers to end their training now."""
        self._is_finishing = True

    def tell(self, training: m.Training, at_once: bool) -> bool:
        """Send the progress to the communicator without blocking. Return whether it was sent."""
        return True

    def ask(self, wait_s: float | None) -> tuple[m.Progress, dict[int, PeerProgress]] | None:
        """Return this worker's progress report and its peers' status; None on a timeout.

        After a timeout, a later call returns the answer.
        """
        return None


class PeerReports(Reports):
    """The progress reports of a worker with a communicator."""

    def __init__(self, shared: SharedState, communicator: CommunicatorProcess) -> None:
        self._shared = shared
        self._communicator = communicator
        self.latest = m.Training()
        """what `tell` was given last"""
        self._has_asked = False
        """whether an answer about the peers is under way"""

    @property
    def leader_progress(self) -> float:
        return self._shared.leader_progress

    @property
    def waits_from_step(self) -> float:
        return self._shared.waits_from_step

    @property
    def is_finishing(self) -> bool:
        return self._is_finishing or bool(self._shared.finishing)

    def finish(self) -> None:
        super().finish()
        self._communicator.send(commands.Finish())

    def tell(self, training: m.Training, at_once: bool) -> bool:
        self.latest = training
        return self._communicator.try_send(commands.ReportProgress(training, at_once))

    def ask(self, wait_s: float | None) -> tuple[m.Progress, dict[int, PeerProgress]] | None:
        communicator = self._communicator
        if self._has_asked and wait_s is None:  # that answer may be old
            communicator.wait_for(answers.PeerList)
            self._has_asked = False
        answer: answers.PeerList | None
        if wait_s is None:
            answer = communicator.ask(commands.AskForPeers(), answers.PeerList)
        else:
            self._has_asked = self._has_asked or communicator.try_send(commands.AskForPeers())
            answer = communicator.receive_message(answers.PeerList, wait_s)
        if answer is None:
            return None
        self._has_asked = False
        return answer.own, answer.peers
