"""Divide the steps of one training: connect a `PartChooser` to the script and the peers."""

import dataclasses
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

from msgspec.structs import replace

from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.learning.fingerprint import fingerprint
from decent.runtime.shared import moved_classes, patching
from decent.runtime.shared.waiting import Reminder, Stalls, name_workers
from decent.user_scripts import agreement, choice, limits
from decent.user_scripts.choice import FrameworkInfo, SplitMode, StepSplit
from decent.user_scripts.fast_forward.handover import State
from decent.user_scripts.gossip import KEPT, AttachedGossip
from decent.user_scripts.loaders import LoaderTracker, LoaderUsage
from decent.user_scripts.main_process import first_local_worker
from decent.user_scripts.meetings import CREDIT_S, CREDIT_SHARE
from decent.user_scripts.model import ScriptModel
from decent.user_scripts.random_numbers import GENERATORS
from decent.worker.parts.chooser import PartChooser
from decent.worker.parts.coverage import Coverage
from decent.worker.parts.positions import PeerPosition, expected_step_s
from decent.worker.parts.slices import PartSizes
from decent.worker.wire.messages import Job, Restore, SharedValue

TELL_S = 0.1
"""between two reports to the peers"""
POLL_S = 0.02
LATE_LOADER = 3
"""steps within which a script may yet show that its batches come from a loader"""
MOST_SHORT_STEPS = 20
"""in a row that may leave samples out for lack of memory, as while a larger card restarts"""
OTHER_BATCHES = choice.whole_batches(agreement.OTHER_BATCH, agreement.SEED_THE_ORDER)
STALLED = (
    "worker {worker} made no step for a long time, so the others went on without it. If the script "
    "tested or saved its model then, that model lacked this worker's latest steps"
)


@dataclass
class SavedTrainingState:
    """The script's state, and the reason for undivided batches, as stored in a checkpoint."""

    rates: list[float] = field(default_factory=list)
    whole_because: str = ""
    state: State | None = None
    """None in checkpoints before format 9, which have only the `rates`"""
    complete: Callable[[State], State] = lambda state: state
    """adds to `state` what only checkpoints need"""

    def state_dict(self) -> dict[str, Any]:
        state = self.complete(self.state) if self.state else None
        return {
            "rates": self.rates,
            "whole_because": self.whole_because,
            "state": replace(state, tensors=[]).encode() if state else b"-",
            "tensors": state.tensors if state else [],  # which torch writes without a copy
        }

    def load_state_dict(self, stored: dict[str, Any]) -> None:
        self.rates = stored.get("rates", [])
        self.whole_because = stored.get("whole_because", "")
        self.state = State.decode(stored.get("state", b""))
        if self.state is not None:
            self.state.tensors = stored.get("tensors", [])


class StepDivision:
    """Decides what the workers divide, and keeps this worker's `chooser` up to date."""

    def __init__(
        self,
        gossip: AttachedGossip,
        chooser: PartChooser,
        model: ScriptModel,
        loaders: LoaderTracker,
        framework: FrameworkInfo,
        first_job: Job,
    ) -> None:
        self.choice: StepSplit | None = None
        """None until the first step has shown what can be divided"""
        self.has_privacy = False
        """see `ScriptObserver.has_privacy`"""
        self.has_other_batches = False
        """whether a peer's loader has given it another batch in the same step"""
        self.agreement = agreement.StepAgreement(gossip.world.me)
        self.stored = SavedTrainingState()
        self.restore = Restore()
        self.after_exchange: Callable[[], None] = lambda: None
        self.coverage = Coverage(gossip.world.me)
        self._waited_for_s = defaultdict[int, float](float)
        self._awaited_step = -1
        self._awaited_s = -math.inf  # when it last waited for a peer
        self._gossip = gossip
        self._world = gossip.world
        self._is_site = gossip.world.config.work.data == "private"
        self._chooser = chooser
        self._positions = chooser.positions
        self._model = model
        self._loaders = loaders
        self._framework = framework
        self._first_step = chooser.positions.step
        self._job = first_job._replace(batch_size=0, planned_steps=chooser.planned)
        self._first_source = loaders.current.source if loaders.current else None
        self._card = limits.Card(model.outline, model.learnable[0].device)
        self._room = 0  # the samples that fit on a card that has spilled
        self._spilled_at = 0  # the step
        self._looked_s = -math.inf  # at its memory
        self._told_s = -math.inf
        self._polled_s = -math.inf  # in a meeting
        self._sizes: tuple[int, ...] = ()  # of the parts in the latest step
        self._short_steps = 0
        self._said = set[str]()
        self._stalls = Stalls()
        self._shared = deque[SharedValue](maxlen=3)
        self._began_s = time.perf_counter()
        self._waited_s = 0.0  # for shared values
        gossip.keep_if_stored(**{KEPT: self.stored}, **framework.kept)

    @property
    def way(self) -> SplitMode | None:
        """How workers divide a step: by samples, by batches or not at all; None if undecided."""
        return None if self.choice is None else self.choice.way

    @property
    def is_divided(self) -> bool:
        return self.way in (SplitMode.BATCH, SplitMode.ACCUMULATION)

    # what is divided

    def after_step(self) -> None:
        """Decide how the workers divide each step, or fall back to whole batches if that fails."""
        sources = self._loaders.training
        if sources:
            source = sources[0]
            per_step = max(1, source.per_step or source.first_step)
            self._chooser.ahead = 1 + (source.prefetched + source.prefetched_batches) // per_step
            self._chooser.steps_in_pass = source.batches // per_step
            # After a checkpoint of the script's own, the first step may be a short one.
            if not (self._job.accumulated_batches or self._first_step):
                told = self._framework.accumulated
                batches = told if told > 1 else source.per_step
                size = min(each.size for each in sources)  # a larger one may have been given up
                self._job = self._job._replace(batch_size=size, accumulated_batches=batches)
            self._notice_spilling(source)
        if self.choice is None:
            is_early = self._positions.step < self._first_step + LATE_LOADER
            if sources or not is_early or self._framework.accumulated > 1:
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
        if not (is_due and self._gossip.keeps_in_step) or self.way is SplitMode.NOTHING:
            return
        self._looked_s = now_s
        if not self._card.has_spilled:
            return
        size = source.latest.size
        if size <= (self._room or size):
            room = min(self._card.room(max(size, *source.borne, 1)), int(limits.CEILING * size))
            chosen = self._choose_split(self._loaders.training, accumulated=1)
            if chosen.way is SplitMode.BATCH and room >= max(2, chosen.least):
                self._room = room
                self._spilled_at = self._positions.step
                self._say_once(f"its GPU is full and slow with {size} samples; about {room} fit")
        if 0 < self._room < size and size != self._chooser.offer.most:
            self._card.free_cache()

    def _limit_spilling(self) -> None:
        if not self._room or self.way is not SplitMode.BATCH:
            return
        chooser = self._chooser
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
        tried = self._loaders.tried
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
        sources = self._loaders.training
        if sources and isinstance(sources[0].dataset, Sized):
            self._gossip.set_data(fingerprint(sources[0].dataset))
        elif self._world.n > 1 and not self._is_site and (self.has_other_batches or not sources):
            self._say_once(agreement.DATA_UNSEEN)

    @property
    def _lacks_memory(self) -> bool:
        """True if any worker has no room for a whole batch."""
        offers = [each.part.offer for each in self._positions.peers.values()]
        return bool(self._room) or any(each.most for each in [self._chooser.offer, *offers])

    def _choose_present_split(self) -> StepSplit:
        accumulated = 1 if self._lacks_memory else self._framework.accumulated
        return self._choose_split(self._loaders.training, accumulated)

    def _choose_split(self, sources: Sequence[LoaderUsage], accumulated: int) -> StepSplit:
        world = self._world
        if self._is_site:
            return choice.OWN_DATA
        because = self.stored.whole_because or world.limits.get(
            "whole_because", world.whole_because
        )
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
        if self.has_other_batches:
            return OTHER_BATCHES
        return choice.choose_step_split(
            sources, accumulated, self._model.has_batch_norm, world.n, self._framework.prefers_batch
        )

    def _review_split(self) -> None:
        peers = self._positions.peers
        losses = [each.losses for each in self._loaders.training]
        needed = choice.why_whole(self._loaders.training)
        has_parts = self.way is SplitMode.BATCH and self._world.n > 1
        if self.way is SplitMode.BATCH and self._loaders.has_skipped_parts:
            self._set_split(choice.whole_batches("the script skips smaller batches"))
        elif self.way is SplitMode.BATCH and needed:
            self._set_split(needed)
        elif has_parts and losses and all(each.is_unseen for each in losses):
            self._set_split(choice.whole_batches("decent sees no loss", choice.STATE_LOSS))
        elif self.has_other_batches:
            self._set_split(OTHER_BATCHES)
        elif self.stored.whole_because:
            self._set_split(choice.whole_batches(self.stored.whole_because))
        elif any(each.part.is_whole for each in peers.values()):
            self._set_split(choice.whole_batches("another worker cannot divide them"))
        elif self._gossip.keeps_in_step and not peers and self._gossip.peers_with_other_data():
            self._set_split(choice.whole_batches("the workers have different data", choice.SMALLER))
        elif self.way is SplitMode.ACCUMULATION and self._lacks_memory:
            chosen = self._choose_present_split()
            if chosen.way is SplitMode.BATCH:
                self._set_split(chosen)
        else:
            self._explain_parts()
            for text in (text for each in losses for text in each.differences):
                self._say_once(text)

    def _set_split(self, chosen: StepSplit) -> None:
        world = self._world
        if chosen.way is SplitMode.NOTHING:
            self._take_whole_batches(chosen.because)
        else:
            self._divide(chosen)
        is_shuffled = all(each.is_shuffled for each in self._loaders.training)
        if chosen.remedy.startswith(choice.FEWER_STEPS) and not is_shuffled:
            chosen = chosen._replace(remedy=f"shuffle the data, and {chosen.remedy}")
        text = chosen.because if self._is_site else chosen.describe(world.n)
        if world.n == 1:
            text = "it is the only worker"
        if self.choice is None:
            text = f"attached to {self._framework.name}; {text}"
        if world.folder is not None:  # or else the script only passes through an earlier training
            say(f"worker {world.me}: {text}")
        self.choice = chosen
        self.agreement = agreement.StepAgreement(world.me)
        self._told_s = -math.inf

    def _take_whole_batches(self, because: str) -> None:
        world = self._world
        if "most" in world.limits:
            raise ConfigError(
                f"a batch does not fit in the memory of worker {world.me}, and it cannot be "
                f"divided, because {because}",
                remedy="use a smaller batch on all machines",
            )
        self._chooser.offer = self._chooser.offer._replace(most=0)
        self._chooser.take_whole(time.perf_counter())
        if self._framework.can_skip and world.rejoins:
            self._chooser.skips_to = max(self._chooser.skips_to, self._positions.lead)
        if world.n > 1 and not self._is_site:
            self.stored.whole_because = because
            if world.config.work.batches != "whole" and not (
                world.config.apart or self.has_privacy
            ):
                self._gossip.note(whole_because=because)

    def _divide(self, chosen: StepSplit) -> None:
        world = self._world
        chooser = self._chooser
        if chosen.way is SplitMode.BATCH:
            grid = PartSizes.of_samples(chosen.items, chosen.least, world.n)
        else:
            grid = PartSizes.of_batches(chosen.items)
        chooser.divide(grid, time.perf_counter(), 0 if self._gossip.weighs_parts else world.n)
        if "most" in world.limits:
            room = max(world.limits["most"], self._card.room(world.limits["most"]))
            chooser.offer = chooser.offer._replace(most=min(room, world.limits["ceiling"]))

    # what the user is told

    def _say_once(self, text: str, warns: bool = False) -> None:
        if text not in self._said:
            self._said.add(text)
            say(f"worker {self._world.me}, step {self._positions.step}: {text}")
            if warns:
                self._gossip.warn(text)

    def _explain_parts(self) -> None:
        """Say when this worker loses its part. Raise ConfigError if a batch fits nowhere."""
        chooser = self._chooser
        step = self._positions.step
        me = self._world.me
        sizes = chooser.sizes_at(step)
        items = chooser.grid.items
        is_short = 0 < sum(sizes) < items and chooser.share_at(step)
        self._short_steps = self._short_steps + 1 if is_short else 0
        if is_short:
            text = f"the workers have memory for only {sum(sizes)} of the {items} samples"
            if self._short_steps > MOST_SHORT_STEPS:
                self._gossip.take_checkpoint()
                raise ConfigError(text, remedy="use a smaller batch, or resume with more machines")
            self._say_once(f"{text}, so a few steps leave out the others", warns=True)
        has_changed = sizes and sizes != self._sizes and chooser.share_at(step - 1)
        self._sizes = sizes or self._sizes
        if has_changed and (text := self._why_no_part()):
            say(f"worker {me}: the others train on its samples from step {step} on: {text}")

    def _why_no_part(self) -> str:
        """Explain why this worker is better left out; empty if it has a part, or only lags."""
        chooser = self._chooser
        grid = chooser.grid
        pace = chooser.offer.pace
        sizes = chooser.latest_sizes
        if self._world.me in sizes or not self._gossip.keeps_in_step:
            return ""
        if len(sizes) == grid.items // grid.least:
            return "a step is too small for so many workers, so it is a spare. Use a larger batch"
        others_s = [
            each.part.offer.pace.step_s(sizes[worker] / grid.items)
            for worker, each in self._positions.peers.items()
            if each.part.offer.pace and worker in sizes
        ]
        if not (pace and others_s):
            return ""
        own_s = pace.step_s(grid.least / grid.items) + 1e-6 * pace.pause
        if own_s < max(others_s):
            return "its part would save too little time. It may help with a larger batch"
        return (
            f"a step takes {max(others_s):.2g} s without it, and its smallest part about "
            f"{own_s:.2g} s. It may help with a larger batch"
        )

    def warn_after_merge(self) -> None:
        """Warn if this worker did not help, or the scripts ended at different steps."""
        me = self._world.me
        if not (self.is_divided and self._gossip.keeps_in_step):
            return
        if why := self._why_no_part():
            self._gossip.warn(f"worker {me} had no part of the last steps: {why}")
        peers = self._gossip.peers(None)
        own = PeerPosition(self._gossip.steps, self._chooser.report())
        if text := agreement.describe_unequal_ends({**peers, me: own}):
            self._gossip.warn(text)
        self._account_for_steps(peers)

    def _note_slices(self) -> None:
        for worker, slices in self._gossip.trained_slices():
            self.coverage.hear(worker, slices)

    def _account_for_steps(self, peers: Mapping[int, PeerPosition]) -> None:
        """Tell the summary how many samples were left out, and for whom this worker has waited."""
        self._note_slices()
        took_s = time.perf_counter() - self._began_s
        self._gossip.note(
            waited_for={str(k): round(s / took_s, 3) for k, s in self._waited_for_s.items()}
        )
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

    def _count_wait(self, awaited: Sequence[int]) -> None:
        """Blame the time since the last call on the peer that is furthest behind."""
        now_s = time.perf_counter()
        is_same_wait = self._awaited_step == self._positions.step
        if awaited and is_same_wait and self._chooser.share_at(self._positions.step):
            last = min(awaited, key=lambda worker: self._positions.peers[worker].step)
            self._waited_for_s[last] += min(now_s - self._awaited_s, TELL_S)
        self._awaited_s = now_s
        self._awaited_step = self._positions.step

    # the other workers

    def exchange(self, at_once: bool = False) -> None:
        """Fetch the peers' reports, and send them this worker's."""
        now_s = time.perf_counter()
        gossip = self._gossip
        if not gossip.peer_session or not (at_once or now_s > self._told_s + TELL_S):
            return
        self._told_s = now_s
        peers = gossip.peers(None if at_once else 0.01 * self._step_s)
        if gossip.keeps_in_step:
            self._chooser.hear(peers, now_s)
            self._note_slices()
        if not self.restore.is_waiting:  # it also counts the restores in which it had no part
            numbers = [each.part.restore.number // 2 * 2 for each in peers.values()]
            self.restore = self.restore._replace(number=max([self.restore.number, *numbers]))
        rate = next(iter(self.stored.rates), 0.0)
        own = replace(
            self._chooser.report(),
            rate=max(0.0, rate),
            job=self._job,
            facts=self.agreement.latest,
            shared=tuple(self._shared),
            restore=self.restore,
            trained=self.coverage.latest,
        )
        samples = sum(each.size * max(1, each.per_step) for each in self._loaders.training)
        gossip.send_progress(own, samples if own.is_whole else math.ceil(own.share * samples))
        if self.is_divided:
            agreement.check_jobs(self._world.me, self._job, gossip.jobs_to_match())
        self.after_exchange()
        ahead = self._chooser.ahead
        for text in self.agreement.compare(peers, own.is_whole, ahead, own.tenure.since):
            if text == agreement.OTHER_BATCH:
                self.has_other_batches = True
            elif not self._is_site:
                self._say_once(text, warns=text == agreement.SAME_BATCH)
        self._loaders.numbers.diverged.update(GENERATORS[k] for k in self.agreement.diverged)

    def mean_over_workers(self, value: float) -> float:
        """Return the mean of the values that the workers have at this point of the script.

        Returns `value` itself if the script asks after every step, or waiting has cost too much.
        """
        step = self._positions.step
        earlier = self._shared[-1] if self._shared else SharedValue(self._first_step, 0, 0.0)
        own = SharedValue(step, earlier.number + 1 if earlier.step == step else 0, value)
        self._shared.append(own)
        if any(each.step == step - 1 for each in self._shared) or step < 2:
            return value
        start_s = time.perf_counter()
        until_s = start_s + CREDIT_S + CREDIT_SHARE * (start_s - self._began_s) - self._waited_s
        while True:
            self.exchange(at_once=True)
            peers = self._positions.peers
            values = {k: v.value for k in peers for v in peers[k].part.shared if v[:2] == own[:2]}
            is_due = any(peers[k].trains and peers[k].step <= step for k in peers.keys() - values)
            if not is_due or time.perf_counter() > until_s:
                break
            time.sleep(POLL_S / 4)
            self._gossip.poll_while_waiting()
        self._waited_s += time.perf_counter() - start_s
        values[self._world.me] = value
        if len({*values.values()}) == 1:
            return value
        sizes = dict(enumerate(self._chooser.sizes_at(step - 1)))
        return fmean(values.values(), [sizes.get(worker) or 1 for worker in values])

    def exchange_before_meeting(self) -> None:
        """Exchange reports, unless the peers were told a moment ago of a step that has trained."""
        is_told = time.perf_counter() < self._told_s + POLL_S
        self.exchange(at_once=not (is_told and self._chooser.share_at(self._positions.step)))

    @property
    def _step_s(self) -> float:
        part = self._chooser.times.of_part
        return part.value if part else POLL_S

    def follow_peers(self) -> bool:
        """Exchange reports with the peers, and wait or skip ahead to stay at their step.

        Return whether it has waited.
        """
        chooser = self._chooser
        self.exchange()
        has_deadline = self._world.config.work.until is not None
        if self._framework.can_skip and (self.way is SplitMode.NOTHING or has_deadline):
            chooser.skips_to = max(chooser.skips_to, self._gossip.catch_up_step)
        has_waited = False
        with Reminder(self._world.me, self._world.report) as reminder:
            while not self._gossip.is_stopped and chooser.must_wait(time.perf_counter()):
                self._count_wait(self._positions.laggards(0))
                names = name_workers(self._positions.laggards(0))
                reminder.remind(f"waiting for {names} to reach step {self._positions.step}")
                time.sleep(min(POLL_S, max(0.001, self._step_s / 4)))
                self._gossip.poll_while_waiting()
                self.exchange()
                has_waited = True
        return has_waited

    def poll_awaited_peers(self) -> list[int]:
        """Exchange reports, and return the peers that a meeting at this step has to wait for.

        One that has stalled is given up, unless it writes this machine's files.
        """
        self.exchange()
        if time.perf_counter() > self._polled_s + POLL_S:  # the communicator may need the core
            self._gossip.poll_while_waiting()
            self._polled_s = time.perf_counter()
        awaited = []
        for worker in () if self._gossip.is_stopped else self._positions.laggards(0):
            step, part, _ = self._positions.peers[worker]
            step_s = max(expected_step_s(part), part.first_s)
            if worker != first_local_worker() and self._stalls.has_stalled(worker, step, step_s):
                self._say_once(STALLED.format(worker=worker), warns=True)
            else:
                awaited.append(worker)
        self._count_wait(awaited)
        return awaited
