"""Exchange small statistics between sites, in memos that nobody waits for."""

from decent.learning.site_norms import SiteNorms
from decent.learning.site_statistics import SiteStatistics
from decent.runtime.shared import answers, commands
from decent.runtime.shared.communicator_process import CommunicatorProcess, CommunicatorSpec
from decent.runtime.shared.shared_state import SharedState
from decent.worker.memos import STATISTICS, ReceivedMemo


class SiteMemos:
    """What a worker with private data and the other sites tell each other."""

    def __init__(
        self, spec: CommunicatorSpec, shared: SharedState, communicator: CommunicatorProcess
    ) -> None:
        self._shared = shared
        self._communicator = communicator
        self._others = [each for each in range(spec.topology.n) if each != spec.me]
        self._arrivals = 0
        self.share = 1 / spec.topology.n
        """this site's share of all sites' samples, from its first step on"""
        most_bytes = spec.settings.limits.chunk * shared.state.itemsize
        self.statistics = SiteStatistics(spec.me, self._send, self._take, most_bytes)
        self.norms: SiteNorms | None = None
        """None unless the model has norm layers that need the others' statistics"""

    def _send(self, content: bytes) -> None:
        self._communicator.send(commands.SendMemo(self._others, STATISTICS, content))

    def _take(self) -> list[ReceivedMemo]:
        """Return the sites' new memos. The communicator is asked only if it has some."""
        arrivals = int(self._shared.statistics_arrivals[0])
        if arrivals == self._arrivals:
            return []
        self._arrivals = arrivals
        return self._communicator.ask(commands.AskForStatistics(), answers.ReceivedMemos).memos
