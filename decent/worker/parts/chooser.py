"""Choose a worker's part of each step, from its own times and the reports of its peers.

Workers begin with equal parts, and tell each other their pace. The first one that keeps up plans
the parts, and announces a change for a step that nobody has reached. If it is lost, the next one
takes over. A worker without a part still runs through the steps, on the smallest batches.
"""

from collections.abc import Mapping
from statistics import median
from typing import NamedTuple

from decent.worker.parts.announced import NOBODY, Announced
from decent.worker.parts.bounds import NOTHING, WHOLE, PartBounds, PartSizes
from decent.worker.parts.planner import Planner, Sizes, balance, equal_sizes, fits, usual_pace
from decent.worker.parts.positions import BEHIND_S, SLACK_S, PeerPosition, Positions
from decent.worker.parts.speedup import Speedup, StepTiming
from decent.worker.parts.times import StepTimes
from decent.worker.wire.messages import Claim, Offer, Part, PartStage, Tenure

UNPLANNED = 500
"""A training of unknown length is taken to go on for its steps so far, and so many more."""
EXPIRED = 2000
"""After so many steps without any work, a worker's times are outdated, and it is tried again."""
RARELY = 8
"""steps between two comparisons, once the parts have settled"""
DISTURBED = 0.1
"""A time says little about the machine if a core was lacking for this share of it."""
FEW = 4
SLOWER = 2.5
"""Among more workers, a first step of so many times their median is not just a longer warm-up."""
LISTED_SIZES = 12


class TimedStep(NamedTuple):
    """A step that has computed on this `share` of the batch; 0 if it was left out.

    It `is_usual` if its batch was neither short, nor the first one of a pass. Its time
    `is_own` unless a part of it belongs to the step before, as it may on a GPU. It includes the
    time `without_core_s`, and `growing_s` for memory that later steps will already have. See
    `speedup` for the `width`.
    """

    share: float
    took_s: float
    is_usual: bool = True
    is_own: bool = True
    without_core_s: float = 0.0
    width: int = 1
    growing_s: float = 0.0

    @property
    def undisturbed_s(self) -> float:
        return max(1e-6, self.took_s - self.without_core_s - self.growing_s)


class PartChooser:
    """The parts of worker `me`, from `step` on. That step took `first_s`.

    `main` is the first worker of its machine. A worker that `is_late` has no part at first.
    """

    def __init__(
        self, me: int, main: int, step: int, first_s: float, offer: Offer, is_late: bool = False
    ) -> None:
        self.positions = Positions(step)
        self.offer = offer
        self.grid = PartSizes()
        self.skips_to = step + is_late
        """the step before which this worker does not train"""
        self.tenure = Tenure(since=step + 1 if is_late else 0)
        self.ahead = 1
        """the steps for which a loader may have chosen the samples already"""
        self.planned = 0
        """the steps of the training; 0 if that is not known"""
        self.steps_in_pass = 0
        self.times = StepTimes(1, 1)
        self.speedup = Speedup(self.times, 0.0)
        self._me = me
        self._main = main
        self._first_s = first_s
        self._is_late = is_late
        self._stage = PartStage.OBSERVING
        self._announced = Announced(step, {})
        self._planner = Planner(step)
        self._trial = range(0)  # the steps of the latest
        self._trial_steps = 1
        self._timed_step = step

    # the states

    @property
    def stage(self) -> PartStage:
        is_skipping = self.positions.step < self.skips_to and self._stage is not PartStage.ENDED
        return PartStage.CATCHING_UP if is_skipping else self._stage

    def divide(self, grid: PartSizes, now_s: float, among: int = 0) -> None:
        """Begin with equal parts. They stay equal if it is given `among` how many workers."""
        self._begin(PartStage.DIVIDING, grid, now_s)
        offers = {k: each.part.offer for k, each in self.positions.peers.items() if each.trains}
        offers[self._me] = self.offer
        self._coarsen_grid(offers)
        sizes = {} if self._is_late else self._first_sizes(offers)
        if among:  # nobody would take the place of a spare, so each has a part
            sizes = dict.fromkeys(range(among), self.grid.least)
            sizes |= equal_sizes(self.grid, dict.fromkeys(sizes, Offer()))
        author = NOBODY if self._is_late or among else self._me
        self._announced = Announced(
            self._announced.divisions[0].step, sizes, author, is_final=bool(among)
        )

    def _first_sizes(self, offers: Mapping[int, Offer]) -> Sizes:
        """Return equal parts, but smaller ones for workers whose first step stood out."""
        untimed = {worker: Offer(most=each.most) for worker, each in offers.items()}
        return balance(self.grid, self._with_guessed_paces(untimed))

    def _with_guessed_paces(self, offers: Mapping[int, Offer]) -> dict[int, Offer]:
        """Give untimed workers the usual pace, or a slower one if their first step stood out."""
        firsts_s = {k: each.part.first_s for k, each in self.positions.peers.items() if k in offers}
        firsts_s[self._me] = self._first_s
        usual_s = median(firsts_s.values())
        limit_s = max(SLOWER * usual_s, SLACK_S * len(offers))  # below that, trying costs little
        usual = usual_pace(offers)
        guessed = {}
        for worker, offer in offers.items():
            pace = usual
            if len(offers) > FEW and usual_s and firsts_s[worker] > limit_s:
                pace = usual._replace(varying=round(usual.varying * firsts_s[worker] / usual_s))
            guessed[worker] = offer._replace(pace=offer.pace or pace)
        return guessed

    def take_whole(self, now_s: float) -> None:
        """Take whole batches from now on, because steps cannot be divided."""
        self._begin(PartStage.WHOLE, PartSizes(), now_s)

    def limit(self, most: int, now_s: float) -> None:
        """Take at `most` so many items from now on. Forget the times, if larger parts were slow."""
        is_lower = most < (self.offer.most or self.grid.items)
        self.offer = self.offer._replace(most=most)
        if is_lower:
            self._begin(self._stage, self.grid, now_s)

    def expect_overlap(self) -> None:
        """Note that steps overlap from now on. So they are shorter, and a trial needs two."""
        if self._trial_steps == 1:
            self._trial_steps = 2
            self.times.forget_times()
            self.speedup.forget_times()

    def end(self) -> None:
        if self.stage is PartStage.DIVIDING:
            self._stage = PartStage.ENDED

    def _begin(self, stage: PartStage, grid: PartSizes, now_s: float) -> None:
        self._stage = stage
        self.grid = grid
        self.times = StepTimes(grid.items, self.offer.most or grid.items)
        self.speedup = Speedup(self.times, now_s)
        self.offer = self.offer._replace(items=grid.items, sizes=self.times.sizes, pace=None)

    # this worker's part

    @property
    def latest_sizes(self) -> Sizes:
        return {
            worker: size for worker, size in enumerate(self._announced.divisions[-1].sizes) if size
        }

    def sizes_at(self, step: int) -> tuple[int, ...]:
        """Return the sizes of all parts at `step`, which is counted from 0."""
        for division in reversed(self._announced.divisions):
            if division.step <= step:
                break
        return division.sizes

    def _holders(self, step: int) -> set[int]:
        return {worker for worker, size in enumerate(self.sizes_at(step)) if size}

    def share_at(self, step: int) -> float:
        """Return this worker's weight in the mean over the workers, at `step`."""
        if step < self.skips_to or (self._is_late and self._stage is PartStage.OBSERVING):
            return 0.0
        if self._stage in (PartStage.OBSERVING, PartStage.WHOLE):
            return 1.0
        sizes = self.sizes_at(step)
        return sizes[self._me] / (sum(sizes) or 1) if self._me < len(sizes) else 0.0

    def bounds_at(self, step: int) -> PartBounds:
        share = self.share_at(step)
        grid = self.grid
        if self._stage in (PartStage.OBSERVING, PartStage.WHOLE):
            return WHOLE if share else NOTHING
        if not share:
            return grid.cut(0, 0, step)
        sizes = self.sizes_at(step)
        size = sizes[self._me]
        start = sum(sizes[: self._me]) % grid.items
        if step in self._trial:
            size = max(size, self.times.sizes[0])
            start = min(start, grid.items - size)
        return grid.cut(start, min(size, self.offer.most or size), step)

    def on_step(self, timed: TimedStep, now_s: float) -> None:
        step = self.positions.step
        self.positions.step += 1
        if self._stage is PartStage.OBSERVING:
            return
        size = round(timed.share * self.grid.items)
        share = self.share_at(step)
        is_trial = size == self.times.sizes[0] and 0 < share < timed.share - 1e-9
        is_calm = timed.is_usual and timed.without_core_s <= DISTURBED * timed.took_s
        paused_s = self.times.paused_s
        if size and timed.is_own and (is_calm or not is_trial):
            self._timed_step = step
            if self.times.add(size, max(1e-6, timed.took_s), is_part=share > 0 and not is_trial):
                self._update_offer()
        elif size:
            self.times.add_untimed(size, timed.took_s)
        elif step > self._timed_step + EXPIRED:
            self.offer = self.offer._replace(pace=None)
        if not share and self.offer.pace is None:  # its training has not begun
            self.speedup = Speedup(self.times, now_s)
        elif self._stage is PartStage.DIVIDING:
            is_whole = size == self.grid.items
            is_timed = timed.is_usual and timed.is_own and self.times.paused_s == paused_s
            is_timed &= is_whole or size in self.times.bases  # which a new size is not
            timing = StepTiming(size, timed.width, timed.undisturbed_s)
            self.speedup.on_step(is_whole, timing if is_timed else None)
            self._plan_trial(share, now_s)

    def _update_offer(self) -> None:
        pace = self.times.pace() or self.offer.pace  # which stays while times are learned again
        main = self.positions.peers.get(self._main)
        if pace and main and main.part.offer.pace:  # the script ends no sooner than that worker
            pace = pace._replace(pause=max(pace.pause, main.part.offer.pace.pause))
        first, *later = self.times.sizes
        self.offer = self.offer._replace(sizes=(first, *later[-LISTED_SIZES:]), pace=pace)

    def _plan_trial(self, share: float, now_s: float) -> None:
        """Now and then, take a batch of the first size again: that shows the fixed cost."""
        pace = self.offer.pace
        step = self.positions.step
        whole = self.times.sizes[0] / self.grid.items
        if (
            pace
            and 0 < share < whole
            and step >= max(self._trial.stop, self._announced.divisions[-1].step)
        ):
            cost_s = max(pace.step_s(whole) - pace.step_s(share), pace.step_s(share) / 2)
            cost_s *= 1 + max(0, len(self.latest_sizes) - FEW)  # each one's trial delays them all
            if self.speedup.is_trial_due(self._trial_steps * cost_s, now_s):
                self.speedup.trials += 1
                self._trial = range(step + self.ahead, step + self.ahead + self._trial_steps)

    # the other workers

    def report(self) -> Part:
        step = self.positions.step
        share = self.share_at(step)
        claims = [Claim(self._announced.divisions[0].step, share)]
        changes_at = self._announced.divisions[-1].step
        if changes_at > step:
            claims.append(Claim(changes_at, self.share_at(changes_at)))
        return Part(
            share,
            tuple(claims),
            first_s=self._first_s,
            is_whole=self._stage is PartStage.WHOLE,
            stage=self.stage,
            behind=self.positions.lead - step,
            offer=self.offer,
            version=self._announced.version,
            divisions=tuple(self._announced.divisions[-2:])
            if self._announced.author == self._me
            else (),
            last_step=step if self._stage is PartStage.ENDED else 0,
            tenure=self.tenure,
        )

    def hear(self, peers: Mapping[int, PeerPosition], now_s: float) -> None:
        """Take the latest reports of the living `peers`, and change the parts if that is due."""
        positions = self.positions
        share = self.share_at(positions.step)
        returned = positions.returned_among(peers)
        positions.update(peers, Part(share, first_s=self._first_s, offer=self.offer), now_s)
        if self._stage is not PartStage.DIVIDING or self._announced.is_final:
            return
        offers = {self._me: self.offer}
        front = max(positions.step, positions.lead)
        for worker, (step, part, has_ended) in peers.items():
            if part.offer.items not in (0, self.grid.items):
                continue
            if part.divisions:
                lead = step - positions.step
                if abs(lead) <= positions.tolerance:
                    lead = sum(map(bool, part.divisions[-1].sizes)) - len(self.latest_sizes)
                self._announced.hear(worker, part, lead if worker in returned else 0)
            is_ready = part.stage in (PartStage.OBSERVING, PartStage.DIVIDING)
            if part.stage is PartStage.CATCHING_UP and front - step <= positions.tolerance:
                # Workers that resume together arrive together, but their reports are late.
                is_ready = worker in self.latest_sizes and step < self.skips_to
            if is_ready and not has_ended and front - step <= positions.far:
                offers[worker] = part.offer
        self._coarsen_grid(offers)
        has_part = share or self.share_at(max(positions.step, self._announced.divisions[-1].step))
        if positions.lead - positions.step > (positions.far if has_part else positions.tolerance):
            self.skips_to = max(self.skips_to, positions.lead)
        is_planner = self._me == min(offers)
        if self.stage is PartStage.DIVIDING and is_planner and not self._is_near_end:
            self._plan(offers)

    @property
    def _is_near_end(self) -> bool:
        """True if a peer has ended, and this worker only has to make its own last parts."""
        return any(
            (each.has_ended or each.part.stage is PartStage.ENDED)
            and each.step >= self.positions.step
            for each in self.positions.peers.values()
        )

    def _coarsen_grid(self, offers: Mapping[int, Offer]) -> None:
        for offer in offers.values():
            if offer.multiple > 1 and self.grid.scale == 1:
                self.grid = self.grid.in_multiples_of(offer.multiple)

    def _plan(self, offers: dict[int, Offer]) -> None:
        """Announce other parts if the present ones do not fit the `offers`, or if others pay."""
        step = self.positions.step
        latest = self._announced.divisions[-1]
        compared_at, compared = self._planner.compared
        sizes = self.latest_sizes
        is_valid = sum(latest.sizes) == self.grid.items and fits(self.grid, offers, sizes)
        is_valid &= self._holders(step) <= offers.keys()  # before the latest parts begin
        age = step - latest.step
        has_newcomer = bool(offers.keys() - compared.keys())
        is_due = age > 0 and (has_newcomer or step >= compared_at + min(RARELY, age // RARELY))
        if is_valid and (offers == compared or not is_due):
            return
        self._planner.compared = step, offers
        horizon = max(UNPLANNED + step, self.steps_in_pass - step)
        horizon = max(1, self.planned - step if self.planned else horizon)
        start = self.positions.first_unreached_step + self.ahead
        if not is_valid:
            chosen = self._planner.choose(self.grid, self._with_guessed_paces(offers), horizon)
            start = step  # each further step would leave out samples
        else:
            chosen = self._find_better_sizes(offers, step - compared_at, horizon)
        if chosen != sizes or self._holders(start) - offers.keys():
            self._announced.replace_from(start, chosen, self._me)

    def _find_better_sizes(self, offers: dict[int, Offer], steps: int, horizon: int) -> Sizes:
        """Give a newcomer a part at once. Other changes wait until all parts were timed."""
        sizes = self.latest_sizes
        timed = {worker: each for worker, each in offers.items() if each.pace}
        if newcomers := offers.keys() - timed.keys() - sizes.keys():
            chosen = self._planner.choose(self.grid, self._with_guessed_paces(offers), horizon)
            if newcomers & chosen.keys():
                return chosen
        if sizes.keys() <= timed.keys():
            return self._planner.improve(self.grid, timed, sizes, steps, horizon)
        return sizes

    def must_wait(self, now_s: float) -> bool:
        """Return whether this worker is so far ahead of its peers that it has to wait.

        It also waits during pauses of its machine's main process, which writes the files.
        """
        positions = self.positions
        if self.stage is not PartStage.DIVIDING:
            return False
        if not self.share_at(positions.step):
            return positions.is_ahead_of_all or self._awaits_new_parts
        return self._needs_memory_of_laggard or any(
            worker == self._main or positions.is_worth_waiting_for(worker, now_s)
            for worker in positions.laggards(positions.tolerance)
        )

    @property
    def _awaits_new_parts(self) -> bool:
        """True if all who have a part of this step are lost, so that nobody would make it."""
        positions = self.positions
        holders = self._holders(positions.step)
        is_orphan = bool(holders) and not holders & positions.peers.keys()
        is_planned = not (self._announced.is_final or self._is_near_end)
        return is_orphan and is_planned and positions.step >= positions.lead

    @property
    def _needs_memory_of_laggard(self) -> bool:
        """True if a peer lags, and the other workers have no room for the batch without it."""
        positions = self.positions
        peers = [
            each
            for each in positions.peers.values()
            if not each.has_ended or each.step >= positions.step
        ]
        in_step = [
            part.offer
            for step, part, has_ended in peers
            if (has_ended or part.stage is not PartStage.CATCHING_UP)
            and positions.step - step <= 2 * positions.tolerance
        ]
        room = sum(each.most or self.grid.items for each in [self.offer, *in_step])
        return len(in_step) < len(peers) and room < self.grid.items

    @property
    def is_too_late(self) -> bool:
        """True if the others have ended, and would wait long for this worker."""
        if not self.positions.have_all_ended:
            return False
        if self.stage is PartStage.DIVIDING and self.share_at(self.positions.step):
            return False  # it is in step, and nobody else has its samples
        lag = self.positions.lead - self.positions.step
        return lag * self.times.usual_s(self.grid.least) > BEHIND_S
