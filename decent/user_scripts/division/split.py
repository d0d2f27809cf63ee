"""Decide what the workers divide in each step, and change that when a later step shows more."""

import dataclasses
import math
import time
from collections.abc import Sequence, Sized

from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.learning.fingerprint import fingerprint
from decent.runtime.shared import moved_classes, patching
from decent.user_scripts import agreement, choice, limits
from decent.user_scripts.choice import FrameworkInfo, SplitMode, StepSplit
from decent.user_scripts.division.reports import TELL_S, PartReports
from decent.user_scripts.division.waits import PeerWaits
from decent.user_scripts.gossip import KEPT, AttachedGossip
from decent.user_scripts.loaders.passes import LoaderTracker
from decent.user_scripts.loaders.usage import LoaderUsage
from decent.user_scripts.model import ScriptModel
from decent.worker.parts.bounds import PartSizes
from decent.worker.parts.chooser import PartChooser
from decent.worker.parts.positions import PeerPosition

LATE_LOADER = 3
"""steps within which a script may yet show that its batches come from a loader"""
OTHER_BATCHES = choice.whole_batches(agreement.OTHER_BATCH, agreement.SEED_THE_ORDER)


class StepDivision:
    """Decides what the workers divide, and keeps this worker's `chooser` up to date."""

    def __init__(
        self,
        gossip: AttachedGossip,
        chooser: PartChooser,
        reports: PartReports,
        model: ScriptModel,
        loaders: LoaderTracker,
        framework: FrameworkInfo,
    ) -> None:
        self.way: SplitMode | None = None
        """None until the first step has shown what can be divided"""
        self.has_privacy = gossip.world.has_privacy
        """as it was when the training began"""
        self.gossip = gossip
        self.chooser = chooser
        self.reports = reports
        self.model = model
        self.loaders = loaders
        self.framework = framework
        self.waits = PeerWaits(gossip, chooser, reports)
        self._world = gossip.world
        self._is_site = gossip.world.config.work.data == "private"
        self._positions = chooser.positions
        self._first_step = chooser.positions.step
        self._first_source = loaders.current.source if loaders.current else None
        self._card = limits.Card(model.outline, model.learnable[0].device)
        self._room = 0  # the samples that fit on a card that has spilled
        self._spilled_at = 0  # the step
        self._looked_s = -math.inf  # at its memory
        gossip.keep_if_stored(**{KEPT: reports.stored}, **framework.kept)

    @property
    def is_divided(self) -> bool:
        return self.way in (SplitMode.BATCH, SplitMode.ACCUMULATION)

    @property
    def skips_current_step(self) -> bool:
        """True if this worker skips the current step, because it has no part of the batch."""
        return not self.chooser.share_at(self._positions.step)

    @property
    def width(self) -> int:
        """The values in each sample of the latest step; 1 unless its batches were divided."""
        if self.way is not SplitMode.BATCH:
            return 1
        return sum(each.latest.width for each in self.loaders.training) or 1

    def after_step(self) -> None:
        """Decide how the workers divide each step, or fall back to whole batches if that fails."""
        sources = self.loaders.training
        if sources:
            source = sources[0]
            per_step = max(1, source.per_step or source.first_step)
            self.chooser.ahead = 1 + (source.prefetched + source.prefetched_batches) // per_step
            self.chooser.steps_in_pass = source.batches // per_step
            job = self.reports.job
            # After a checkpoint of the script's own, the first step may be a short one.
            if not (job.accumulated_batches or self._first_step):
                told = self.framework.accumulated
                batches = told if told > 1 else source.per_step
                size = min(each.size for each in sources)  # a larger one may have been given up
                self.reports.job = job._replace(batch_size=size, accumulated_batches=batches)
            self._notice_spilling(source)
        if self.way is None:
            is_early = self._positions.step < self._first_step + LATE_LOADER
            if sources or not is_early or self.framework.accumulated > 1:
                self._return_to_batch_of_peers()
                self._announce_data()
                self._set_split(self._choose_present_split())
        elif self.is_divided:
            self._review_split()
        self._limit_spilling()

    def _notice_spilling(self, source: LoaderUsage) -> None:
        """Estimate the room on the card, if the latest step has spilled into host memory."""
        now_s = time.perf_counter()
        is_due = now_s > self._looked_s + TELL_S
        if not (is_due and self.gossip.keeps_in_step) or self.way is SplitMode.NOTHING:
            return
        self._looked_s = now_s
        if not self._card.has_spilled:
            return
        size = source.latest.size
        if size <= (self._room or size):
            room = min(self._card.room(max(size, *source.borne, 1)), int(limits.CEILING * size))
            chosen = self._choose_split(self.loaders.training, accumulated=1)
            if chosen.way is SplitMode.BATCH and room >= max(2, chosen.least):
                self._room = room
                self._spilled_at = self._positions.step
                self.reports.notices.say_once(
                    f"its GPU is full and slow with {size} samples; about {room} fit"
                )
        if 0 < self._room < size and size != self.chooser.offer.most:
            self._card.free_cache()

    def _limit_spilling(self) -> None:
        if not self._room or self.way is not SplitMode.BATCH:
            return
        chooser = self.chooser
        grid = chooser.grid
        others = [  # a peer that has not got further may be about to spill too
            each.part.offer.most or (0 if each.step > self._spilled_at else grid.items)
            for each in self._positions.peers.values()
        ]
        most = limits.limit_of_spilling_card(self._room, chooser.offer.most, grid, others)
        chooser.limit(min(most, self._world.limits.get("ceiling", most)), time.perf_counter())

    def _return_to_batch_of_peers(self) -> None:
        """Start again with a part of the peers' batch, if the script has tried and left that size.

        Scripts do that when they catch a lack of memory. If all have done so, their choice stays.
        """
        world = self._world
        source = self._first_source
        tried = self.loaders.beginning.tried
        peers = self._positions.peers.values()
        whole = max((each.part.job.batch_size for each in peers), default=0)
        if source is None or len(world.phases) > 1 or whole not in tried or whole <= source.size:
            return
        size = source.size
        chosen = self._choose_split([dataclasses.replace(source, size=whole)], accumulated=1)
        found = limits.after_smaller_batch(size, whole, tried)
        can_take_part = chosen.way is SplitMode.BATCH and size >= chosen.least
        if can_take_part and size < world.limits.get("most", whole):
            why = f"the script has lowered its batch size to {size}, so it starts again"
            limits.restart(world, found, f"{why} with a part of the others' {whole}")

    def _announce_data(self) -> None:
        sources = self.loaders.training
        may_differ = self.reports.has_other_batches or not sources
        if sources and isinstance(sources[0].dataset, Sized):
            self.gossip.set_data(fingerprint(sources[0].dataset))
        elif self._world.n > 1 and not self._is_site and may_differ:
            self.reports.notices.say_once(agreement.DATA_UNSEEN)

    @property
    def _lacks_memory(self) -> bool:
        """True if any worker has no room for a whole batch."""
        offers = [each.part.offer for each in self._positions.peers.values()]
        return bool(self._room) or any(each.most for each in [self.chooser.offer, *offers])

    def _choose_present_split(self) -> StepSplit:
        accumulated = 1 if self._lacks_memory else self.framework.accumulated
        return self._choose_split(self.loaders.training, accumulated)

    def _choose_split(self, sources: Sequence[LoaderUsage], accumulated: int) -> StepSplit:
        world = self._world
        if self._is_site:
            return choice.OWN_DATA
        earlier = world.limits.get("whole_because", world.whole_because)
        because = self.reports.stored.whole_because or earlier
        if because or world.config.work.batches == "whole":
            return choice.whole_batches(because or 'work.batches is "whole"')
        moved_classes.check()  # lazy libraries load their classes after their import
        if patching.missing:
            return choice.whole_batches(patching.missing[0])
        if world.config.apart and world.n > 1:
            return choice.whole_batches("the workers are kept apart")
        if self.has_privacy:
            return choice.whole_batches(
                "the noise of differential privacy is made for a whole batch"
            )
        if self.reports.has_other_batches:
            return OTHER_BATCHES
        return choice.choose_step_split(
            sources, accumulated, self.model.has_batch_norm, world.n, self.framework.prefers_batch
        )

    def _review_split(self) -> None:
        peers = self._positions.peers
        losses = [each.losses for each in self.loaders.training]
        needed = choice.why_whole(self.loaders.training)
        has_parts = self.way is SplitMode.BATCH and self._world.n > 1
        if self.way is SplitMode.BATCH and self.loaders.has_skipped_parts:
            self._set_split(choice.whole_batches("the script skips smaller batches"))
        elif self.way is SplitMode.BATCH and needed:
            self._set_split(needed)
        elif has_parts and losses and all(each.is_unseen for each in losses):
            self._set_split(choice.whole_batches("decent sees no loss", choice.STATE_LOSS))
        elif self.reports.has_other_batches:
            self._set_split(OTHER_BATCHES)
        elif self.reports.stored.whole_because:
            self._set_split(choice.whole_batches(self.reports.stored.whole_because))
        elif any(each.part.is_whole for each in peers.values()):
            self._set_split(choice.whole_batches("another worker cannot divide them"))
        elif self.gossip.keeps_in_step and not peers and self.gossip.peers_with_other_data():
            # The check at the start sees only one loader, and only if the first step has used it.
            self._set_split(choice.whole_batches("the workers have different data", choice.SMALLER))
        elif self.way is SplitMode.ACCUMULATION and self._lacks_memory:
            chosen = self._choose_present_split()
            if chosen.way is SplitMode.BATCH:
                self._set_split(chosen)
        else:
            self.reports.notices.explain_parts()
            for text in (text for each in losses for text in each.differences):
                self.reports.notices.say_once(text)

    def _set_split(self, chosen: StepSplit) -> None:
        world = self._world
        if chosen.way is SplitMode.NOTHING:
            self._take_whole_batches(chosen.because)
        else:
            self._divide(chosen)
        is_shuffled = all(each.is_shuffled for each in self.loaders.training)
        if chosen.remedy.startswith(choice.FEWER_STEPS) and not is_shuffled:
            chosen = chosen._replace(remedy=f"shuffle the data, and {chosen.remedy}")
        text = chosen.because if self._is_site else chosen.describe(world.n)
        if world.n == 1:
            text = "it is the only worker"
        if self.way is None:
            text = f"attached to {self.framework.name}; {text}"
        if world.folder is not None:  # or else the script only passes through an earlier training
            say(f"worker {world.me}: {text}")
        self.way = chosen.way
        self.reports.on_new_split(self.is_divided)

    def _take_whole_batches(self, because: str) -> None:
        world = self._world
        if "most" in world.limits:
            raise ConfigError(
                f"a batch does not fit in the memory of worker {world.me}, and it cannot be "
                f"divided, because {because}",
                remedy="use a smaller batch on all machines",
            )
        self.chooser.offer = self.chooser.offer._replace(most=0)
        self.chooser.take_whole(time.perf_counter())
        if self.framework.can_skip and world.rejoins:
            self.chooser.skips_to = max(self.chooser.skips_to, self._positions.lead)
        if world.n > 1 and not self._is_site:
            self.reports.stored.whole_because = because
            is_expected = world.config.work.batches == "whole" or world.config.apart
            if not (is_expected or self.has_privacy):
                self.gossip.note(whole_because=because)

    def _divide(self, chosen: StepSplit) -> None:
        world = self._world
        chooser = self.chooser
        if chosen.way is SplitMode.BATCH:
            grid = PartSizes.of_samples(chosen.items, chosen.least, world.n)
        else:
            grid = PartSizes.of_batches(chosen.items)
        chooser.divide(grid, time.perf_counter(), 0 if self.gossip.weighs_parts else world.n)
        if "most" in world.limits:
            room = max(world.limits["most"], self._card.room(world.limits["most"]))
            chooser.offer = chooser.offer._replace(most=min(room, world.limits["ceiling"]))

    def follow_peers(self) -> bool:
        """Exchange reports with the peers, and wait or skip ahead to stay at their step.

        Return whether it has waited.
        """
        self.reports.exchange()
        has_deadline = self._world.config.work.until is not None
        if self.framework.can_skip and (self.way is SplitMode.NOTHING or has_deadline):
            self.chooser.skips_to = max(self.chooser.skips_to, self.gossip.catch_up_step)
        return self.waits.wait_for_laggards()

    def warn_after_merge(self) -> None:
        """Warn if this worker did not help, or the scripts ended at different steps."""
        me = self._world.me
        if not (self.is_divided and self.gossip.keeps_in_step):
            return
        if why := self.reports.notices.why_no_part():
            self.gossip.warn(f"worker {me} had no part of the last steps: {why}")
        peers = self.gossip.peers(None)
        own = PeerPosition(self.gossip.steps, self.chooser.report())
        if text := agreement.describe_unequal_ends({**peers, me: own}):
            self.gossip.warn(text)
        self.reports.note_parts()
        self.waits.note_shares()
        self.reports.note_left_out(peers)
