"""Spread a site's steps over the ticks that all sites count (see `worker.lockstep`)."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from decent.files.worker_log import say
from decent.runtime.shared.waiting import Reminder, format_duration, name_workers
from decent.runtime.training_process.checkpointer import Checkpointer
from decent.runtime.training_process.progress import PAUSE_S, RunProgress
from decent.runtime.training_process.session import PeerSession
from decent.runtime.world import World
from decent.worker.wire import messages as m

MISSING = (
    "{names} is missing, so all sites wait for it, for at most {time}. If it stays away, the run "
    "fails, and can be resumed from here"
)
ENDED_BEFORE = (
    "another site has ended its training when this one had made {step} steps. Its further steps "
    "had no effect, because the model would forget the other sites. Give all the same number of "
    "epochs, and no early stopping of their own"
)


@dataclass
class Spread:
    """Places a site's `steps` on as many or more `ticks`, again and again.

    If they are a pass, its last step is in the last tick. Otherwise only larger sites would train
    just before the scripts test and save the model, and it would forget the small site's classes.
    A script makes the first step of a pass at once, so the longest gap follows that one.
    """

    steps: int = 1
    ticks: int = 1
    is_pass: bool = False
    first_step: int = 0
    first_tick: int = 0

    def tick_of(self, step: int) -> int:
        """Return the tick in which the site makes the step that follows so many others."""
        made = step - self.first_step
        if self.is_pass and made % self.steps:
            return self.first_tick + (made + 1) * self.ticks // self.steps - 1
        return self.first_tick + made * self.ticks // self.steps

    def step_at(self, tick: int) -> int:
        """Return how many steps the site makes before `tick`."""
        most = self.first_step + math.ceil((tick - self.first_tick) * self.steps / self.ticks)
        return most if self.tick_of(most - 1) < tick else most - 1

    def restart_after(self, step: int) -> None:
        """Begin again after `step`, at the nearest tick that ends a pass of all sites."""
        if step > self.first_step:
            passes = max(1, round((step - self.first_step) / self.steps))
            self.first_step = step
            self.first_tick += passes * self.ticks


class SiteSteps:
    """The steps and the idle ticks of a worker with private data.

    `meanwhile` is called repeatedly while it waits.
    """

    def __init__(
        self,
        world: World,
        session: PeerSession,
        progress: RunProgress,
        checkpointer: Checkpointer,
        meanwhile: Callable[[], None],
    ) -> None:
        self.has_warned = False
        """that its steps go on after another site's end"""
        self._world = world
        self._session = session
        self._progress = progress
        self._ticks = progress.ticks
        self._checkpointer = checkpointer
        self._meanwhile = meanwhile
        self._spread = Spread()
        self._missing: list[int] = []
        self._polled_s = 0.0
        self._reminder = Reminder(world.me, world.report)
        session.step_end.keeps_waiting = self._keeps_waiting

    @property
    def has_begun(self) -> bool:
        return self._progress.site is not None

    def begin(self, planned: int | None, in_pass: int, samples: int) -> None:
        """Tell the other sites how much data this one has, and wait for theirs.

        It makes so many steps as `planned`, and so many `in_pass`; 0 if that is not known.
        """
        progress = self._progress
        length = planned or in_pass
        progress.site = m.Site(length, samples, self._ticks.longest)
        progress.send_progress(at_once=True, always=True)
        progress.ask_for_peers(wait_s=None)
        with Reminder(self._world.me, self._world.report) as reminder:
            while (awaited := self._not_begun()) and not progress.is_over:
                reminder.remind(f"waiting for the first step of {name_workers(awaited)}")
                progress.wait_for_peers()
        reports = [each.progress for each in progress.neighbours.values() if each.progress]
        sites = [progress.site, *(each.training.site for each in reports if each.training.site)]
        lengths = [each.length for each in sites]
        agreed = max(each.ticks for each in sites)
        longest = self._ticks.longest = agreed or (max(lengths) if all(lengths) else 1)
        spread = self._spread = Spread(min(length, longest) or longest, longest, not planned)
        if all(each.samples for each in sites):
            assert self._session.sites is not None
            self._session.sites.share = samples / sum(each.samples for each in sites)
        if progress.joined_after and not (progress.planned or self._world.is_attached):
            # A peer's ticks are all that it knows.
            spread.first_step, spread.first_tick = progress.step, self.tick
        progress.site = m.Site(spread.steps, samples, longest)
        progress.send_progress(at_once=True, always=True)

    def _not_begun(self) -> list[int]:
        unknown = [site for site, report in self._living().items() if not report.training.site]
        return unknown + ([] if self._ticks.longest else self._missing_sites())

    def _missing_sites(self) -> list[int]:
        dead = [site for site, each in self._progress.neighbours.items() if each.dead]
        return dead if self._session.shared.missing_sites else []

    def _living(self) -> dict[int, m.Progress]:
        """Return the latest reports of the other sites that are neither dead nor finished."""
        return {
            site: report or m.Progress(m.Training())
            for site, (is_dead, _, report) in self._progress.neighbours.items()
            if not (is_dead or (report and report.ended))
        }

    # steps and ticks

    @property
    def tick(self) -> int:
        return self._progress.own_steps + self._ticks.ahead

    @property
    def pace(self) -> float:
        """The share of the ticks in which this site makes a step."""
        return self._spread.steps / self._spread.ticks

    @property
    def lead_step(self) -> int:
        """The step at which this site is level with the others; 0 unless it is far behind."""
        lead = self._session.shared.lead_tick
        return self.step_at(lead) if lead > self.tick else 0

    def step_at(self, tick: int) -> int:
        """Return how many steps this site makes up to `tick`."""
        return self._spread.step_at(tick)

    @property
    def is_past_end(self) -> bool:
        """True if another site has ended, and this one has further steps than it."""
        return self.tick > self._session.shared.last_tick

    @property
    def is_out_of_step(self) -> bool:
        """True if no other site would match the next step, which must then have no effect."""
        shared = self._session.shared
        return shared.lead_tick > self.tick or self.tick >= shared.last_tick

    def lagging(self) -> list[int]:
        """Return the living sites that have yet to reach this site's tick."""
        self._progress.ask_for_peers(wait_s=None)
        return [site for site, report in self._living().items() if report.step < self.tick]

    def step(self, thorough: bool) -> None:
        """End the step that was counted last, and the idle ticks that follow it."""
        progress = self._progress
        self._jump_to(self._spread.tick_of(progress.step - 1) + 1)
        self._end_tick(thorough)
        self._idle_until(self._spread.tick_of(progress.step))

    def skip_to(self, step: int) -> None:
        """Go on after `step`, without the ticks before it."""
        self._jump_to(self._spread.tick_of(step))

    def end_pass(self, step: int, has_trained: bool) -> None:
        """Go on to the tick at which all sites end the pass that ends here with `step`.

        A pass may have fewer steps than were expected, if the script leaves out some batches.
        """
        self._spread.restart_after(step)
        if has_trained:
            self._idle_until(self._spread.tick_of(step))

    def _jump_to(self, tick: int) -> None:
        if tick > self.tick:
            self._ticks.ahead += tick - self.tick
            self._progress.send_progress()

    def _idle_until(self, tick: int) -> None:
        while self.tick < tick and not (self._progress.is_over or self.is_past_end):
            self._progress.own_steps += 1
            self._ticks.idle += 1
            self._end_tick(thorough=False)
            self._checkpointer.check(self._progress.own_steps)

    # waiting

    def _end_tick(self, thorough: bool) -> None:
        with Reminder(self._world.me, self._world.report) as self._reminder:
            self._session.step(thorough)

    def _keeps_waiting(self, waited_s: float) -> bool:
        """Say what a tick waits for, and return False if the run is over."""
        progress = self._progress
        self._checkpointer.check(progress.own_steps)  # the peers' messages may wait for it
        now_s = time.perf_counter()
        if waited_s > PAUSE_S and now_s > self._polled_s + 5 * PAUSE_S:
            self._polled_s = now_s
            self._meanwhile()
            progress.poll_end_of_run()
            lagging = self.lagging()
            self._notice_missing_sites()
            self._reminder.remind(f"waiting for {name_workers(self._missing or lagging)}")
        return not progress.is_over

    def _notice_missing_sites(self) -> None:
        """Take a checkpoint when a site is lost, so that the run can be resumed from here."""
        missing = self._missing_sites()
        if missing and not self._missing:
            self._checkpointer.take(self._progress.own_steps)
            limit = format_duration(self._world.config.work.missing_s)
            text = MISSING.format(names=name_workers(missing), time=limit)
            say(f"worker {self._world.me}: {text}")
        self._missing = missing
