"""Exchange reports with the peers: steps, parts, and what shows whether all do the same job."""

import math
import time
from collections import deque
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from decent.user_scripts import agreement
from decent.user_scripts.division.notices import PartNotices
from decent.user_scripts.fast_forward.handover import SavedTrainingState
from decent.user_scripts.gossip import AttachedGossip
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.random_numbers import GENERATORS
from decent.worker.parts.chooser import PartChooser
from decent.worker.parts.coverage import Coverage
from decent.worker.parts.positions import PeerPosition
from decent.worker.wire.messages import Job, Restore, SharedValue

TELL_S = 0.1
"""between two reports to the peers"""
POLL_S = 0.02


class PartReports:
    """What this worker tells its peers, and what it learns from their reports."""

    def __init__(
        self, gossip: AttachedGossip, chooser: PartChooser, loaders: LoaderTracker, first_job: Job
    ) -> None:
        self.job = first_job._replace(batch_size=0, planned_steps=chooser.planned)
        self.has_other_batches = False
        """whether a peer's loader has given it another batch in the same step"""
        self.agreement = agreement.StepAgreement(gossip.world.me)
        self.stored = SavedTrainingState()
        self.restore = Restore()
        self.shared = deque[SharedValue](maxlen=3)
        self.coverage = Coverage(gossip.world.me)
        self.notices = PartNotices(gossip, chooser)
        self.after_exchange: Callable[[], None] = lambda: None
        self._gossip = gossip
        self._chooser = chooser
        self._positions = chooser.positions
        self._loaders = loaders
        self._is_divided = False
        self._told_s = -math.inf

    def on_new_split(self, is_divided: bool) -> None:
        """Compare the steps anew, and tell the peers at the next chance."""
        self._is_divided = is_divided
        self.agreement = agreement.StepAgreement(self._gossip.world.me)
        self._told_s = -math.inf

    def exchange(self, at_once: bool = False) -> None:
        """Fetch the peers' reports, and send them this worker's."""
        now_s = time.perf_counter()
        gossip = self._gossip
        if not gossip.peer_session or not (at_once or now_s > self._told_s + TELL_S):
            return
        self._told_s = now_s
        peers = gossip.peers(None if at_once else 0.01 * self.step_s)
        if gossip.keeps_in_step:
            self._chooser.hear(peers, now_s)
            self.note_parts()
        if not self.restore.is_waiting:  # it also counts the restores in which it had no part
            numbers = [each.part.restore.number // 2 * 2 for each in peers.values()]
            self.restore = self.restore._replace(number=max([self.restore.number, *numbers]))
        rate = next(iter(self.stored.rates), 0.0)
        own = replace(
            self._chooser.report(),
            rate=max(0.0, rate),
            job=self.job,
            facts=self.agreement.latest,
            shared=tuple(self.shared),
            restore=self.restore,
            trained=self.coverage.latest,
        )
        samples = sum(each.size * max(1, each.per_step) for each in self._loaders.training)
        gossip.send_progress(own, samples if own.is_whole else math.ceil(own.share * samples))
        if self._is_divided:
            agreement.check_jobs(gossip.world.me, self.job, gossip.jobs_to_match())
        self.after_exchange()
        ahead = self._chooser.ahead
        for text in self.agreement.compare(peers, own.is_whole, ahead, own.tenure.since):
            if text == agreement.OTHER_BATCH:
                self.has_other_batches = True
            elif gossip.world.config.work.data != "private":
                self.notices.say_once(text, warns=text == agreement.SAME_BATCH)
        self._loaders.numbers.diverged.update(GENERATORS[k] for k in self.agreement.diverged)

    def exchange_before_meeting(self) -> None:
        """Exchange reports, unless the peers were told a moment ago of a step that has trained."""
        is_told = time.perf_counter() < self._told_s + POLL_S
        self.exchange(at_once=not (is_told and self._chooser.share_at(self._positions.step)))

    @property
    def step_s(self) -> float:
        """The usual time of a step on this worker's part."""
        part = self._chooser.times.of_part
        return part.value if part else POLL_S

    def note_parts(self) -> None:
        """Note which samples the peers have last trained on."""
        for worker, parts in self._gossip.trained_parts():
            self.coverage.hear(worker, parts)

    def note_left_out(self, peers: Mapping[int, PeerPosition]) -> None:
        """Tell the summary how many samples no worker has trained on."""
        # The last report of a distant peer may still be on its way.
        reported = [
            each.part.trained[-1].stop
            for each in peers.values()
            if each.trains and each.part.trained
        ]
        first = self.coverage.first_step
        if first is not None and (steps := range(first, min([self._positions.step, *reported]))):
            share = self.coverage.left_out(steps, self._chooser.grid.items)
            self._gossip.note(samples_left_out={"share": round(share, 5), "first_step": first})
